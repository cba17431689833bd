"""How a mount ends: by a signal, in use or not, or out of sight with another one in its place."""

import errno
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from harness.cluster import COMMAND_S, Cluster
from harness.refusals import failing
from harness.sessions import NewSessions
from shoalfs.host import mountinfo

DEAD = (errno.ENOTCONN, errno.ECONNABORTED)  # what calls into a mount without a process get


@contextmanager
def opened(path: Path) -> Iterator[int]:
    """A descriptor, whose file's mount may be gone at the end."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT)
    try:
        yield fd
    finally:
        with suppress(OSError):
            os.close(fd)


def test_a_signal_unmounts(cluster: Cluster, mnt: Path):
    point = cluster.mount("ends")
    (point / mnt.name / "f").write_bytes(b"data")
    assert cluster.terminate("ends") == 0
    assert mountinfo.mounted_at(str(point), mountinfo.mounts()) is None
    assert not cluster.clients(point)
    assert (mnt / "f").read_bytes() == b"data"


@pytest.mark.parametrize("size", [6, 3_000_000])
def test_signal_to_a_busy_mount_commits_and_ends_its_session(cluster: Cluster, mnt: Path, size: int):
    """As systemd and Kubernetes end one whose users they did not end before."""
    new = NewSessions(cluster)
    point, data = cluster.mount("ends"), os.urandom(size)
    with opened(point / mnt.name / "f") as fd:
        os.write(fd, data)
        assert cluster.terminate("ends") == 0
        assert not cluster.clients(point)
        assert (mnt / "f").read_bytes() == data
        assert not new.lapsed()
        assert failing(os.write, fd, b"more") in DEAD
    assert mountinfo.mounted_at(str(point), mountinfo.mounts()) is None


@pytest.mark.parametrize("its_end", ["its last user closes", "SIGTERM"])
def test_hidden_mount_and_the_one_over_it_leave_each_other_alone(cluster: Cluster, mnt: Path, its_end: str):
    new = NewSessions(cluster)
    point = cluster.mount("ends")
    with opened(point / mnt.name / "f") as fd:
        os.write(fd, b"before")
        hidden = cluster.hide("ends")
        assert cluster.mount("ends") == point
        assert len(cluster.clients(point)) == 2, "it was not taken for dead"
        os.write(fd, b" and after")
        os.fsync(fd)
        os.write(fd, b" that")
        if its_end == "SIGTERM":
            hidden.terminate()
            assert hidden.wait(COMMAND_S) == 0
    assert hidden.wait(COMMAND_S) == 0
    assert len(cluster.clients(point)) == 1
    assert not new.lapsed()
    assert (point / mnt.name / "f").read_bytes() == b"before and after that"
    cluster.umount("ends")


def test_a_signal_ends_one_that_waits_for_a_metadata_service(tmp_path: Path):
    process = subprocess.Popen(
        [sys.executable, "-m", "shoalfs", "mount", f"unix:{tmp_path}/nobody", tmp_path, "--state", tmp_path / "state"],
        cwd="/",
        stderr=subprocess.PIPE,
    )
    try:
        assert any(b"trying for" in line for line in process.stderr), "it waits"
        process.send_signal(signal.SIGTERM)
        process.communicate(timeout=COMMAND_S)
    finally:
        process.kill()
        process.communicate()
    assert mountinfo.mounted_at(str(tmp_path), mountinfo.mounts()) is None
