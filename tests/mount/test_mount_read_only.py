"""A mount for reading a data set that belongs to somebody else."""

import errno
import fcntl
import os
import time
from pathlib import Path

import pytest

from harness.cluster import Cluster, wait_until
from harness.refusals import failing
from harness.users import run_as
from mount.test_mount_native_reads import mounted
from mount.test_mount_remote_reads import python_requests


def test_nolock_keeps_locks_on_the_machine(cluster: Cluster, mnt: Path):
    (mnt / "f").write_bytes(b"bytes")
    with mounted(cluster, "ro,nolock") as root:
        path = root / mnt.name / "f"
        with open(path, "rb") as file, open(path, "rb") as other, open(mnt / "f", "r+b") as writer:
            fcntl.flock(file, fcntl.LOCK_EX)
            assert failing(fcntl.flock, other, fcntl.LOCK_SH | fcntl.LOCK_NB) == errno.EAGAIN
            fcntl.flock(writer, fcntl.LOCK_EX | fcntl.LOCK_NB)
            fcntl.lockf(file, fcntl.LOCK_SH)
            fcntl.lockf(writer, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert failing(lambda: path.open("r+b")) == errno.EROFS


@pytest.mark.skipif(os.geteuid() != 0, reason="NOT TESTED: needs root")
def test_later_epoch_of_another_user_needs_no_python(cluster: Cluster, mnt: Path):
    """The kernel drops the access control list of a file whose name has expired, and all but the owner need it."""
    names = [f"{number % 3}/{number}" for number in range(60)]
    for name in names:
        (mnt / name).parent.mkdir(exist_ok=True)
        (mnt / name).write_bytes(bytes(30_000))
    for path in (mnt, *mnt.rglob("*")):
        path.chmod(0o755)

    with mounted(cluster, "ro,nolock") as root:

        def needs_no_python() -> bool:
            time.sleep(0.3)  # the names expire
            before = python_requests("lookup", "getxattr", "open", "read")
            assert run_as(lambda: sum(len((root / mnt.name / name).read_bytes()) for name in names)) == 1_800_000
            return python_requests("lookup", "getxattr", "open", "read") == before

        wait_until(needs_no_python, "the extension answers all requests of an epoch")
