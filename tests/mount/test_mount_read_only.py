"""A mount for reading a data set that belongs to somebody else."""

import errno
import fcntl
import os
import struct
import time
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.refusals import failing
from harness.users import NOBODY, run_as
from harness.waits import wait_until
from mount.test_mount_native_reads import mounted
from mount.test_mount_remote_reads import python_requests

ACL = "system.posix_acl_access"


def allowing(uid: int) -> bytes:
    """A list with which only the owner and this user may read."""
    entries = [(0x01, 7, -1), (0x02, 5, uid), (0x04, 0, -1), (0x10, 5, -1), (0x20, 0, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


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


@pytest.mark.in_ci("attributes")
@pytest.mark.skipif(os.geteuid() != 0, reason="NOT TESTED: needs root")
@pytest.mark.parametrize("having", ["nothing", "lists", "attributes"])
def test_later_epoch_of_another_user_needs_no_python(cluster: Cluster, mnt: Path, having: str):
    """The kernel drops the access control list of a file whose name has expired, and all but the owner need it."""
    names = [f"{number % 3}/{number}" for number in range(60)]
    for name in names:
        (mnt / name).parent.mkdir(exist_ok=True)
        (mnt / name).write_bytes(bytes(30_000))
    for path in (mnt, *mnt.rglob("*")):
        path.chmod(0o755)
        if having != "nothing":
            os.setxattr(path, *((ACL, allowing(NOBODY)) if having == "lists" else ("user.label", b"cat")))

    with mounted(cluster, "ro,nolock") as root:

        def needs_no_python() -> bool:
            time.sleep(0.3)  # the names expire
            before = python_requests("lookup", "getxattr", "open", "read")
            assert run_as(lambda: sum(len((root / mnt.name / name).read_bytes()) for name in names)) == 1_800_000
            return python_requests("lookup", "getxattr", "open", "read") == before

        wait_until(needs_no_python, "the extension answers all requests of an epoch")
        if having == "lists":
            os.setxattr(mnt / names[0], ACL, allowing(1234))
            os.chmod(mnt / names[3], 0o700)  # the mask of its list
            os.setxattr(mnt / "1", ACL, allowing(1234))
            readable = run_as(lambda: [os.access(root / mnt.name / name, os.R_OK) for name in names[:7]])
            assert readable == [False, False, True, False, False, True, True]


def test_list_that_the_extension_has_repeated_is_not_shown_after_a_change(mnt: Path):
    (mnt / "d").mkdir()
    (mnt / "f").write_bytes(b"bytes")
    for path in (mnt / "d", mnt / "f"):
        for uid in (1, 2, 3):
            os.setxattr(path, ACL, allowing(uid))
            assert [(path.stat().st_mode & 0o777, os.getxattr(path, ACL)) for _ in range(3)] == [
                (0o750, allowing(uid))
            ] * 3
        path.chmod(0o700)
        assert os.getxattr(path, ACL) != allowing(3)
        os.removexattr(path, ACL)
        assert failing(os.getxattr, path, ACL) == errno.ENODATA
