"""Every way to end a mount saves its changes, refuses, or reports their loss."""

import fcntl
import mmap
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from harness.cluster import Cluster, shoal
from harness.faults.held import Held, needs_resend
from harness.waits import wait_until
from shoalfs.base.errors import ShoalError
from shoalfs.cli import umount_helper
from shoalfs.cli.commands import down, mount
from shoalfs.csi import cluster as csi_cluster
from shoalfs.csi import messages, mounter
from shoalfs.csi.refusal import Refusal
from shoalfs.host import commit_check, mountpoint, processes, unmounting
from shoalfs.host.connection import ClusterChoice
from shoalfs.host.state_dir import StateDir

DATA = random.Random(1).randbytes(100_000)
IMPATIENT = """
import sys
from shoalfs.__main__ import main
from shoalfs.fs.fuse import mount
from shoalfs.fs.vfs import last_commit
mount._DRAIN_S = last_commit.STALL_S = 0.2
sys.exit(main(sys.argv[1:]))
"""
LIMITED = """
import sys
from shoalfs.__main__ import main
from shoalfs.host.wait_settings import WaitSettings
WaitSettings.abort_s = 6
sys.exit(main(sys.argv[1:]))
"""
WRITER = """
import os, sys
fd = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT)
data = sys.stdin.buffer.read(100_000)
os.write(fd, data[:1])
print(flush=True)
sys.stdin.buffer.read(1)
os.write(fd, data[1:])
os.close(fd)
"""
MAPPER = """
import mmap, os, sys
pages = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)
pages[:6] = b"stored"
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(commit_check, "TIMEOUT_S", 0)
    monkeypatch.setattr(mounter, "_COMMIT_S", 0)
    monkeypatch.setattr(unmounting, "_FORCED_S", 0)
    monkeypatch.setattr(unmounting, "STUCK_S", 0)
    monkeypatch.setattr(down, "STOP_S", 1)


def start(script: str, path: Path, given: bytes = b"") -> subprocess.Popen[bytes]:
    program = subprocess.Popen([sys.executable, "-c", script, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    program.stdin.write(given)
    program.stdin.flush()
    assert program.stdout.readline()
    return program


def leave_uncommitted(cluster: Cluster, *points: Path) -> None:
    """Each mount gets a file that it cannot store. Its writer is killed, in case its close waits."""
    for point in points:
        (cluster.point / point.name).mkdir()
    writers = [start(WRITER, point / point.name / "file", DATA) for point in points]
    cluster.kill("chunkserver")
    for writer in writers:
        writer.stdin.close()
    for point, writer in zip(points, writers, strict=True):
        session = StateDir(str(cluster.state)).session_file(str(point))
        wait_until(lambda session=session: unmounting.noted_loss(session), "the mount notes that it is stuck")
        with writer:
            writer.kill()


def test_commands_refuse_until_changes_are_committed(fresh: Cluster, capsys):
    fresh.up()
    point, state = str(fresh.point), str(fresh.state)
    leave_uncommitted(fresh, fresh.point)
    with pytest.raises(ShoalError, match=r"are not committed.*shoal down --force"):
        down.down(state)
    fresh.kill("mds")
    with pytest.raises(ShoalError, match=r"are not committed.*add --force"):
        mount.umount(point, state=state)
    assert (umount_helper.umount([point]), "are not committed" in capsys.readouterr().err) == (32, True)
    with pytest.raises(Refusal, match="stays mounted"):
        mounter.Mounter(csi_cluster.Cluster(ClusterChoice(state=state))).unmount(messages.Mount("/", point))
    fresh.up()
    fresh.down()
    fresh.up()
    assert (fresh.point / "mnt/file").read_bytes() == DATA
    fresh.kill("mds", "chunkserver")
    fresh.down()  # an outage alone is no reason to refuse


@needs_resend
def test_each_end_that_loses_changes_fails(fresh: Cluster):
    fresh.up()
    state, program = str(fresh.state), ("-c", IMPATIENT)
    signalled, killed = fresh.mount("signalled", program=program), fresh.mount("killed")
    with Held(fresh, program=program) as held:
        leave_uncommitted(fresh, fresh.point, signalled, killed, held.point)

        assert fresh.terminate("signalled") == 1
        assert "writes are lost" in (fresh.state / "log/signalled.log").read_text().splitlines()[-1]

        mountpoint.unmount(str(held.point), lazy=True)
        processes.send(held.holder, signal.SIGTERM)  # another test's namespace may have a copy of the mount
        assert fresh._mounts["held"].wait(60) == 1
        assert ("writes are lost" in held.log, "successor" in held.log) == (True, False)

    fresh.kill_mount("killed")
    done = shoal("umount", killed, "--state", state)
    assert (done.returncode, "writes may be lost" in done.stderr) == (1, True), done

    records = fresh.records()
    with pytest.raises(ShoalError, match="writes may be lost"):
        down.down(state, force=True)
    assert not any(processes.is_running(record.process) for record in records)
    assert "are not committed" in (fresh.state / "log/mount.log").read_text()


@pytest.mark.release
def test_down_refuses_while_a_detached_mount_is_stuck(fresh: Cluster):
    fresh.up()
    leave_uncommitted(fresh, fresh.point)
    mountpoint.unmount(str(fresh.point), lazy=True)
    with pytest.raises(ShoalError, match="its process has changes that are not committed"):
        down.down(str(fresh.state))
    fresh.up()
    assert (fresh.point / "mnt/file").read_bytes() == DATA


def test_sigterm_saves_stores_to_a_mapped_file(cluster: Cluster, mnt: Path):
    (mnt / "file").write_bytes(bytes(mmap.PAGESIZE))
    with start(MAPPER, cluster.mount("mapping") / mnt.name / "file"):
        assert cluster.terminate("mapping") == 0
    assert (mnt / "file").read_bytes()[:6] == b"stored"


def test_wait_fails_before_the_kernel_would_abort(cluster: Cluster, mnt: Path):
    (mnt / "lock").touch()
    there = cluster.mount("limited", program=("-c", LIMITED)) / mnt.name
    with open(there / "lock", "rb") as waiter:
        with open(mnt / "lock", "rb") as holder:
            fcntl.flock(holder, fcntl.LOCK_EX)
            with pytest.raises(OSError, match="No locks available"):
                fcntl.flock(waiter, fcntl.LOCK_EX)
            fcntl.flock(holder, fcntl.LOCK_UN)
        fcntl.flock(waiter, fcntl.LOCK_EX)
    cluster.umount("limited")
