"""Mounts that die, stand still and come back, beside one that works: what the dead had cached holds nobody up for
longer than its lease, what the living are told is true, and what comes back late is refused.

The lease is short where a test waits for its end (3 s instead of 20).
"""

import contextlib
import errno
import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.cluster import Cluster, require_fuse, shoal
from harness.daemons.parts import configuration, running
from harness.mount_processes import kill_both, server_of
from harness.refusals import failing
from harness.sessions import lapsed, sessions
from harness.waits import wait_until, waits_for_a_mount
from shoalfs.base.limits import SESSION_TTL_MS
from shoalfs.cli.commands import session
from shoalfs.host import mountinfo, processes
from shoalfs.host.connection import ClusterChoice
from shoalfs.mds.client.session import SESSION_RENEWALS_PER_TTL

TTL_S = 3.0
HUNG_S = 400.0
LONG_TTL_S = SESSION_TTL_MS / 1000
long_lease = pytest.mark.parametrize("cluster", [LONG_TTL_S], indirect=True, ids=["long lease"])


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """In the place of the folder's: one whose sessions end soon, or after the seconds in the parameter."""
    require_fuse()
    with Cluster() as cluster:
        cluster.up()
        cluster.kill("mds-1")
        tables = configuration(cluster, "mds-1")
        tables["mds"]["session_ttl_ms"] = int(getattr(request, "param", TTL_S) * 1000)
        with running(cluster, "mds-1", tables), cluster.unhung(HUNG_S):
            wait_until(lambda: keeps_what_is_written(cluster), "bytes are leased again")
            yield cluster
            if "mds-1" not in cluster.dead():  # a test that ends it has looked itself
                cluster.fsck()


def keeps_what_is_written(cluster: Cluster) -> bool:
    """Whether a mount keeps bytes to itself: under a new leader none does until all have told it what they have open,
    and what these tests call not committed would be."""
    path = cluster.point / "probe"
    with open(path, "wb", buffering=0) as file:
        file.write(b"1")
        before = cluster.counters()["mutations"]
        file.write(b"2")
        after = cluster.counters()["mutations"]
    path.unlink()
    return before == after


def session_at(cluster: Cluster, point: Path) -> int:
    (number,) = (number for number, one in sessions(cluster).items() if one.client.endswith(f":{point}"))
    return number


def assert_waited_for_lease(cluster: Cluster, number: int, *, may_have_ended: bool = False) -> None:
    """A call has just returned that needed what the mount with this session had cached."""
    if (found := sessions(cluster).get(number)) is None:
        assert may_have_ended, "a recall of caches waits for their lease, and not for the session's end"
        assert number in lapsed(cluster), "within its TTL it may come back"
    else:
        assert found.is_silent, "within its TTL it may come back"
        assert found.renewed_ms_ago >= 1000 * TTL_S


@contextmanager
def stopped(process: subprocess.Popen[bytes]) -> Iterator[None]:
    os.kill(server := server_of(process.pid), signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(server, signal.SIGCONT)


class Asker:
    """A program that asks something of a mount when it is told to. It is started before: a process that is started
    while the mount stands still would hang in closing the files that this one has open there."""

    def __init__(self, code: str, path: Path) -> None:
        program = f"import os, sys; path = sys.argv[1]; sys.stdin.readline(); print({code})"
        self._process = subprocess.Popen(
            [sys.executable, "-c", program, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )

    def ask(self) -> str | None:
        """What it is told; None if it hangs, until the mount goes on."""
        process = self._process
        os.write(process.stdin.fileno(), b"\n")
        wait_until(lambda: process.poll() is not None or waits_for_a_mount(process.pid), "it has asked")
        return None if process.poll() is None else self.told()

    def told(self) -> str:
        """What a question that hung is answered with when the mount goes on."""
        return self._process.communicate(timeout=60.0)[0].decode().strip()

    def end(self) -> None:
        self._process.kill()
        self._process.communicate()


WAITER = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+b'), fcntl.LOCK_EX)"


def test_what_a_killed_mount_held_is_free_after_its_lease(cluster: Cluster):
    other = cluster.mount("other")
    (cluster.point / "f").write_text("committed")
    theirs = os.open(other / "f", os.O_RDWR)
    fcntl.flock(theirs, fcntl.LOCK_EX)
    fcntl.lockf(theirs, fcntl.LOCK_EX)
    with open(cluster.point / "f", "r+b") as mine:
        os.write(theirs, b"never committed")  # after our open, which would have it committed
        assert failing(fcntl.flock, mine, fcntl.LOCK_EX | fcntl.LOCK_NB) == errno.EAGAIN
        assert failing(fcntl.lockf, mine, fcntl.LOCK_EX | fcntl.LOCK_NB) == errno.EAGAIN
        killed = session_at(cluster, other)
        cluster.kill_mount("other")
        waiting = subprocess.Popen([sys.executable, "-c", WAITER, cluster.point / "f"])
        (cluster.point / "f").chmod(0o600)  # the dead one had its attributes
        assert_waited_for_lease(cluster, killed, may_have_ended=True)
        wait_until(lambda: _locked(mine), "the lock is free")
        assert waiting.wait(30.0) == 0, "who waited for its range has it"
        assert mine.read() == b"committed"
    assert len(sessions(cluster)) == 1
    _close(theirs)
    subprocess.run(["umount", "-l", other], check=True)


def _close(descriptor: int) -> None:
    """The error of what was not committed may be told here too."""
    with contextlib.suppress(OSError):
        os.close(descriptor)


def _locked(file: object) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # type: ignore[arg-type]
    except BlockingIOError:
        return False
    return True


def test_mount_stopped_past_its_lease_serves_and_commits_nothing(cluster: Cluster):
    other = cluster.mount("other")
    (cluster.point / "f").write_text("first")
    (cluster.point / "dirty").write_text("committed")
    mode_of = Asker("oct(os.stat(path).st_mode & 0o777)", other / "f")
    text_of = Asker("open(path).read()", other / "f")
    presence_of = Asker("os.path.exists(path)", other / "absent")
    theirs = os.open(other / "dirty", os.O_RDWR)
    assert (other / "f").read_text() == "first"
    assert not (other / "absent").exists()
    mode = (other / "f").stat().st_mode & 0o777
    os.pwrite(theirs, b"stale", 0)
    number = session_at(cluster, other)
    with stopped(cluster._mounts["other"]):
        (cluster.point / "f").chmod(0o600)
        assert_waited_for_lease(cluster, number)
        (cluster.point / "absent").touch()
        (cluster.point / "f").write_text("second")
        assert (cluster.point / "dirty").read_text() == "committed"  # this ends its session
        assert mode_of.ask() in (None, "0o600"), f"not the old {mode:o}"
        assert text_of.ask() in (None, "second")
        assert presence_of.ask() in (None, "True")
    for asker in (mode_of, text_of, presence_of):
        asker.end()
    assert (other / "f").stat().st_mode & 0o777 == 0o600
    assert (other / "f").read_text() == "second"
    assert (other / "absent").exists()
    assert failing(os.fsync, theirs) == errno.EIO
    _close(theirs)
    assert (cluster.point / "dirty").read_text() == "committed"
    assert (other / "dirty").read_text() == "committed", "under its new session it goes on"
    cluster.umount("other", may_have_lost=True)


@pytest.mark.release
def test_read_only_mount_stopped_past_its_lease_is_not_stale(cluster: Cluster):
    other = cluster.mount("other", "ro")
    (cluster.point / "f").write_bytes(b"first")
    assert (other / "f").read_bytes() == b"first"
    reader = Asker("open(path).read()", other / "f")
    with open(other / "f", "rb", buffering=0) as held:
        before = os.fstat(held.fileno())
        number = session_at(cluster, other)
        with stopped(cluster._mounts["other"]):
            (cluster.point / "f").write_bytes(b"other")  # waits until the session is silent
            os.utime(cluster.point / "f", ns=(before.st_atime_ns, before.st_mtime_ns))
            assert_waited_for_lease(cluster, number)
            assert reader.ask() is None, "nothing is answered from memory"
        assert reader.told() == "other"
        assert os.pread(held.fileno(), 100, 0) == b"other"
    cluster.umount("other")


@pytest.mark.parametrize("cluster", [10.0], indirect=True, ids=["10 s"])
def test_mount_stopped_for_less_than_its_lease_loses_nothing(cluster: Cluster):
    other = cluster.mount("other")
    theirs = os.open(other / "f", os.O_RDWR | os.O_CREAT)
    os.pwrite(theirs, b"kept", 0)
    number, period_ms = session_at(cluster, other), 10_000 / SESSION_RENEWALS_PER_TTL
    with stopped(cluster._mounts["other"]):
        wait_until(lambda: sessions(cluster)[number].renewed_ms_ago > 1.5 * period_ms, "it has missed a renewal")
    os.fsync(theirs)
    os.close(theirs)
    assert (cluster.point / "f").read_text() == "kept"
    cluster.umount("other")


def test_evicted_mount_continues_without_its_uncommitted_writes(cluster: Cluster):
    other = cluster.mount("other", "after_loss=continue")
    theirs = os.open(other / "f", os.O_RDWR | os.O_CREAT)
    os.fsync(theirs)
    pid = cluster.process_at(other).pid
    listed = cluster.run("session", "list", "--state", cluster.state).splitlines()
    (line,) = [line for line in listed if f":{pid}:" in line]
    os.pwrite(theirs, b"lost", 0)  # it would be committed after five seconds
    # Not in a process of its own: that would close our file there, which commits.
    session.evict(ClusterChoice(state=str(cluster.state)), int(line.split()[0]))
    assert failing(os.fsync, theirs) == errno.EIO
    _close(theirs)
    assert (other / "f").read_text() == ""
    (other / "g").write_text("goes on")
    assert (cluster.point / "g").read_text() == "goes on"
    wait_until(lambda: any("has lost 1 changes" in note for note in cluster.status()["notes"]), "status names the loss")
    process = cluster._mounts.pop("other")
    unmounted = shoal("umount", other, "--state", cluster.state)
    assert (unmounted.returncode, "were lost earlier" in unmounted.stderr) == (1, True), unmounted
    process.wait(30)


@long_lease
def test_mounts_agree_at_once_after_the_metadata_service_died(cluster: Cluster):
    other = cluster.mount("other")
    (cluster.point / "f").write_text("before")
    assert (other / "f").read_text() == "before"
    cluster.kill("mds-1")
    tables = configuration(cluster, "mds-1")
    with running(cluster, "mds-1", tables):
        (cluster.point / "f").write_text("after")
        assert (other / "f").read_text() == "after"
        assert not lapsed(cluster), "both have reported: nobody waits for a lease to end"
        cluster.umount("other")
        cluster.fsck()


@pytest.mark.release
def test_mount_that_ends_without_answers_can_be_killed(cluster: Cluster):
    """A thread of it that waits for an answer of the mount itself waits for ever, and SIGKILL does not end it."""
    other = cluster.mount("other")
    mount = cluster._mounts.pop("other")
    (node,) = [record.process.pid for record in cluster.records() if record.name == "mds-1"]
    log = cluster.state / "log/other.log"
    (other / "f").exists()  # it has leases
    known = len(log.read_text())
    os.kill(node, signal.SIGSTOP)
    try:
        wait_until(lambda: "leases expired" in log.read_text()[known:], "the kernel has dropped what it was told")
        mount.terminate()
        wait_until(lambda: not mountinfo.mounted_at(str(other), mountinfo.mounts()), "it has begun to end")
        server = processes.identity(server_of(mount.pid))
        kill_both(mount.pid)
        assert server is None or processes.wait_end(server, 10)
        mount.wait(10)
    finally:
        os.kill(node, signal.SIGCONT)
        subprocess.run(["umount", "-l", str(other)], check=False, timeout=10)
