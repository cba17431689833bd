"""flock(2) and fcntl(2) between two mounts of one cluster, with real processes that hold, wait and die."""

import errno
import fcntl
import json
import mmap
import os
import signal
import sqlite3
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.daemons.scraping import MOUNT_METRICS, value
from harness.refusals import failing
from harness.routes import choice
from harness.waits import wait_until, waits_for_a_mount
from shoalfs.base.limits import LOCK_PARK_MS
from shoalfs.mds.messages import SET_LOCK

route, session_cluster = choice.route, choice.session_cluster

SOON_S = LOCK_PARK_MS / 1000 - 1  # less than a request waits at the leader before it is sent again

# A process that locks: <path> <"flock"|"fcntl"> <"sh"|"ex"> [start length]. Prints "asking" and "locked", then obeys
# stdin: any line ends it in order; closed stdin does too.
HOLDER = """
import fcntl, sys
path, world, kind, *where = sys.argv[1:]
file = open(path, "r+b", buffering=0)
flag = fcntl.LOCK_EX if kind == "ex" else fcntl.LOCK_SH
start, length = (int(n) for n in where) if where else (0, 0)
print("asking", flush=True)
if world == "flock":
    fcntl.flock(file, flag)
else:
    fcntl.lockf(file, flag, length, start)
print("locked", flush=True)
sys.stdin.readline()
"""


@contextmanager
def holder(
    path: Path, world: str = "fcntl", kind: str = "ex", *where: int, wait: bool = True
) -> Iterator[subprocess.Popen]:
    process = subprocess.Popen(
        [sys.executable, "-c", HOLDER, str(path), world, kind, *map(str, where)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout.readline() == "asking\n"
        if wait:
            assert process.stdout.readline() == "locked\n"
        else:
            wait_until(lambda: waits_for_a_mount(process.pid), "it waits for the lock")
        yield process
    finally:
        process.kill()
        process.wait()
        process.stdin.close()
        process.stdout.close()


def let_go(process: subprocess.Popen) -> None:
    process.stdin.write("\n")
    process.stdin.flush()
    assert process.wait(20) == 0


def lock(world: str, file: object, flags: int) -> None:
    (fcntl.flock if world == "flock" else fcntl.lockf)(file, flags)


def refused(world: str, path: Path, kind: str) -> bool:
    """Whether a lock cannot be had now."""
    flag = fcntl.LOCK_EX if kind == "ex" else fcntl.LOCK_SH
    with open(path, "r+b", buffering=0) as file:
        try:
            lock(world, file, flag | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        lock(world, file, fcntl.LOCK_UN)
        return False


def wait_free(world: str, path: Path) -> None:
    """The kernel ends a flock after close(2) has returned, so another mount may find it a moment longer."""
    if world == "flock":
        wait_until(lambda: not refused(world, path, "ex"), "the other mount hears of the last close")
    assert not refused(world, path, "ex")


def getlk(file: object, kind: int, start: int, length: int) -> tuple[int, int, int, int]:
    """F_GETLK: (kind, start, length, pid)."""
    flock = struct.Struct("hhqqi4x")
    answer = fcntl.fcntl(file, fcntl.F_GETLK, flock.pack(kind, os.SEEK_SET, start, length, 0))
    found, _, start, length, pid = flock.unpack(answer)
    return found, start, length, pid


@pytest.fixture
def file(mnt: Path) -> Path:
    path = mnt / "f"
    path.write_bytes(bytes(1000))
    return path


@pytest.fixture
def same(there: Path, file: Path) -> Path:
    """The file as the other mount sees it."""
    return there / file.name


BOTH = pytest.mark.parametrize("world", ["flock", "fcntl"])


@BOTH
def test_exclusive_here_keeps_out_there_until_it_is_given_back(file: Path, same: Path, world: str):
    with holder(file, world) as process:
        assert refused(world, same, "ex")
        assert refused(world, same, "sh")
        let_go(process)
    wait_free(world, same)


@BOTH
def test_shared_here_is_shared_there(file: Path, same: Path, world: str):
    with holder(file, world, "sh"), holder(same, world, "sh"):
        assert not refused(world, same, "sh")
        assert refused(world, same, "ex")
        assert refused(world, file, "ex")
    wait_free(world, same)


@BOTH
def test_who_waits_there_is_woken_by_the_unlock_here(cluster: Cluster, file: Path, world: str, request):
    """Its request is granted. One that is not woken is sent back after some seconds, and then repeated."""
    same = cluster.mount("waiter", f"metrics={MOUNT_METRICS}") / file.relative_to(cluster.point)
    request.addfinalizer(lambda: cluster.umount("waiter"))
    answered = partial(value, MOUNT_METRICS, "shoal_rpc_called_seconds_count", method=SET_LOCK.name)
    with holder(file, world) as first, holder(same, world, wait=False) as second:
        assert refused(world, same, "sh")  # its mount has passed on what was asked before
        before = answered()
        let_go(first)
        assert second.stdout.readline() == "locked\n"
        assert answered() == before + 1
        assert refused(world, file, "sh")


def test_the_two_kinds_do_not_see_each_other(file: Path, same: Path):
    with holder(file, "fcntl"):
        assert not refused("flock", same, "ex")
    with holder(file, "flock"):
        assert not refused("fcntl", same, "ex")


def test_ranges(file: Path, same: Path):
    with holder(file, "fcntl", "ex", 100, 50), open(same, "r+b", buffering=0) as other:
        for start, length, free in [(0, 100, True), (99, 2, False), (149, 1, False), (150, 0, True), (120, 0, False)]:
            attempt = lambda: fcntl.lockf(other, fcntl.LOCK_EX | fcntl.LOCK_NB, length, start)  # noqa: B023, E731
            if free:
                attempt()
            else:
                assert failing(attempt) in (errno.EAGAIN, errno.EACCES)
        fcntl.lockf(other, fcntl.LOCK_UN, 0, 0)


def test_getlk_tells_what_is_in_the_way(file: Path, same: Path):
    with open(same, "r+b", buffering=0) as other:
        assert getlk(other, fcntl.F_WRLCK, 0, 0)[0] == fcntl.F_UNLCK
        with holder(file, "fcntl", "sh", 10, 20) as process:
            assert getlk(other, fcntl.F_WRLCK, 0, 0) == (fcntl.F_RDLCK, 10, 20, 0)  # a pid of elsewhere means nothing
            assert getlk(other, fcntl.F_RDLCK, 0, 0)[0] == fcntl.F_UNLCK
            with open(file, "r+b", buffering=0) as neighbour:
                assert getlk(neighbour, fcntl.F_WRLCK, 0, 0) == (fcntl.F_RDLCK, 10, 20, process.pid)


def test_closing_any_descriptor_gives_fcntl_locks_back(file: Path, same: Path):
    first = os.open(file, os.O_RDWR)
    fcntl.lockf(first, fcntl.LOCK_EX)
    assert refused("fcntl", same, "ex")
    os.close(os.open(file, os.O_RDONLY))
    assert not refused("fcntl", same, "ex")
    os.close(first)


def test_flock_stays_until_the_last_duplicate_is_closed(file: Path, same: Path):
    first = os.open(file, os.O_RDWR)
    fcntl.flock(first, fcntl.LOCK_EX)
    second = os.dup(first)
    os.close(first)
    assert refused("flock", same, "ex")
    os.close(second)
    wait_until(lambda: not refused("flock", same, "ex"), "the kernel releases the file")


def test_a_lock_of_an_open_file_ends_with_it(file: Path, same: Path):
    f_ofd_setlk = 37
    first = os.open(file, os.O_RDWR)
    fcntl.fcntl(first, f_ofd_setlk, struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    assert refused("fcntl", same, "ex")
    os.close(os.open(file, os.O_RDONLY))
    assert refused("fcntl", same, "ex")
    os.close(first)
    wait_until(lambda: not refused("fcntl", same, "ex"), "the kernel releases the file")


@pytest.mark.parametrize("kind", ["flock", "ofd"])
def test_the_last_close_gives_a_lock_back_before_it_returns(file: Path, kind: str):
    """On this mount: the kernel does not wait until a filesystem in user space has heard of a last close, so whoever
    asks next has to."""

    def lock(descriptor: int) -> None:
        if kind == "flock":
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        else:
            fcntl.fcntl(descriptor, 37, struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))

    for number in range(20):
        first, second = os.open(file, os.O_RDWR), os.open(file, os.O_RDWR)
        try:
            lock(first)
            os.pwrite(first, b"%d" % number, 0)
        finally:
            os.close(first)
        lock(second)
        os.close(second)


@BOTH
def test_a_killed_process_gives_its_locks_back(file: Path, same: Path, world: str):
    with holder(file, world) as process:
        assert refused(world, same, "ex")
        process.send_signal(signal.SIGKILL)
        wait_until(lambda: not refused(world, same, "ex"), "the lock of the dead is free")


@BOTH
def test_a_signal_ends_the_waiting_and_leaves_nothing_behind(file: Path, same: Path, world: str):
    class Alarm(Exception):
        pass

    def ring(*_: object) -> None:
        raise Alarm

    def interrupt(waiter: threading.Thread) -> None:
        wait_until(lambda: waits_for_a_mount(waiter.native_id), "it waits for the lock")
        signal.pthread_kill(waiter.ident, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, ring)
    try:
        with holder(same, world) as process:
            with open(file, "r+b", buffering=0) as mine:
                interrupter = threading.Thread(target=interrupt, args=(threading.current_thread(),))
                interrupter.start()
                with pytest.raises(Alarm):
                    lock(world, mine, fcntl.LOCK_EX)
                interrupter.join()
                let_go(process)
                wait_until(lambda: not refused(world, same, "ex"), "the other mount hears of the last close")
            with holder(same, world), holder(file, world, wait=False) as waiting:
                waiting.send_signal(signal.SIGKILL)
                waiting.wait(SOON_S)
            wait_until(lambda: not refused(world, file, "ex"), "the other mount hears of the last close")
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_a_circle_of_waiting_is_refused(file: Path, same: Path):
    """Each has a byte and wants that of the other. Whoever asks last is refused and ends, and the other gets it."""
    script = """
import errno, fcntl, sys
file, own = open(sys.argv[1], "r+b", buffering=0), int(sys.argv[2])
fcntl.lockf(file, fcntl.LOCK_EX, 1, own)
print(flush=True)
sys.stdin.readline()
try:
    fcntl.lockf(file, fcntl.LOCK_EX, 1, 1 - own)
    print("locked")
except OSError as error:
    print(errno.errorcode[error.errno])
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    both = [
        subprocess.Popen([sys.executable, "-c", script, path, str(own)], **pipes)
        for own, path in enumerate((file, same))
    ]
    try:
        for process in both:
            process.stdout.readline()
        for process in both:
            print(file=process.stdin, flush=True)
        outcomes = sorted(process.communicate(timeout=60)[0] for process in both)
        assert outcomes == [f"{errno.errorcode[errno.EDEADLK]}\n", "locked\n"]
    finally:
        for process in both:
            process.kill()
            process.wait()


def test_more_processes_wait_than_the_mount_has_workers(file: Path, same: Path):
    with holder(same, "flock") as first:
        waiting = [subprocess.Popen(["flock", str(file), "true"], stdin=subprocess.DEVNULL) for _ in range(80)]
        try:
            wait_until(lambda: all(waits_for_a_mount(process.pid) for process in waiting), "all of them wait")
            assert file.read_bytes() == bytes(1000), "others are served meanwhile"
            let_go(first)
            assert [process.wait(60) for process in waiting] == [0] * len(waiting)
        finally:
            for process in waiting:
                process.kill()
                process.wait()


@pytest.mark.in_ci("paced-8")
@pytest.mark.parametrize("size", [8, 100_000])
def test_a_counter_under_a_lock_loses_nothing(mnt: Path, there: Path, size: int):
    """Read, add one, write back, on both mounts: each holder sees what the last one wrote, cached pages or not."""
    (mnt / "count").write_bytes(b"0".zfill(8) + bytes(size - 8))
    script = """
import fcntl, sys
for _ in range(60):
    with open(sys.argv[1], "r+b", buffering=0) as file:
        for _ in range(2):
            fcntl.lockf(file, fcntl.LOCK_EX)
            file.seek(0)
            value = int(file.read(8))
            file.seek(0)
            file.write(b"%08d" % (value + 1))
            fcntl.lockf(file, fcntl.LOCK_UN)
"""
    processes = [
        subprocess.Popen([sys.executable, "-c", script, str(directory / "count")])
        for directory in (mnt, there, mnt, there)
    ]
    assert [process.wait() for process in processes] == [0] * 4
    assert int((there / "count").read_bytes()[:8]) == 4 * 120


@pytest.mark.in_ci("paced-delete")
@pytest.mark.parametrize("journal", ["delete", "persist"])
def test_sqlite_from_two_mounts_at_once(mnt: Path, there: Path, journal: str):
    with sqlite3.connect(mnt / "db") as db:
        db.execute(f"pragma journal_mode = {journal}")
        db.execute("create table t (who text, n integer)")
    db.close()
    script = """
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], timeout=60)
db.execute(f"pragma journal_mode = {sys.argv[3]}")
for n in range(40):
    with db:
        db.execute("insert into t select ?, count(*) from t", (sys.argv[2],))
db.close()
"""
    processes = [
        subprocess.Popen([sys.executable, "-c", script, str(directory / "db"), name, journal])
        for directory, name in ((mnt, "a"), (there, "b"), (there, "c"))
    ]
    assert [process.wait() for process in processes] == [0] * 3
    for directory in (mnt, there):
        db = sqlite3.connect(directory / "db")
        assert db.execute("pragma integrity_check").fetchone() == ("ok",)
        assert sorted(row[0] for row in db.execute("select n from t")) == list(range(120))
        db.close()


ADD_ROW = """
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.execute("pragma journal_mode = wal")
db.execute("pragma synchronous = normal")
db.execute("insert into t values (?)", sys.argv[2:])
db.close()
"""


@pytest.mark.long
def test_sqlite_with_wal_is_refused_to_a_second_mount_until_the_first_has_closed_it(cluster, mnt: Path, there: Path):
    def add(directory: Path, row: str) -> str:
        command = [sys.executable, "-c", ADD_ROW, directory / "cache.db", row]
        return subprocess.run(command, capture_output=True, text=True, check=False).stderr

    with closing(sqlite3.connect(mnt / "cache.db", isolation_level=None)) as db:
        db.execute("pragma journal_mode = wal")
        db.execute("create table t (row text)")
        assert "disk I/O error" in add(there, "refused")
        assert add(mnt, "beside") == ""
        db.execute("insert into t values ('first')")
    (first,) = cluster.clients(cluster.point)
    (line,) = (one for one in (cluster.state / "log/other.log").read_text().splitlines() if "cache.db-shm" in one)
    assert first in line
    assert add(there, "later") == ""
    with closing(sqlite3.connect(mnt / "cache.db")) as db:
        assert db.execute("select row from t").fetchall() == [("beside",), ("first",), ("later",)]


@pytest.mark.parametrize("name", ["raced.db-shm", "slots"])
def test_byte_128_is_shared_between_mounts_except_in_an_index_of_sqlite(mnt: Path, there: Path, name: str):
    with open(mnt / name, "w+b") as first, open(there / name, "r+b") as second:
        fcntl.lockf(first, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 128)
        if name == "slots":
            fcntl.lockf(second, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 128)
        else:
            assert failing(fcntl.lockf, second, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 128) == errno.ENOLCK
            fcntl.lockf(first, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 128)  # the second has kept no lock


def test_a_restarted_leader_is_told_the_locks(cluster: Cluster, file: Path, same: Path):
    with holder(file, "fcntl", "ex"), holder(same, "flock", "ex"), holder(same, "fcntl", wait=False) as waiting:
        assert refused("fcntl", same, "ex")  # its mount has passed on what was asked before
        cluster.kill("mds")
        cluster.up()
        assert refused("fcntl", same, "ex")
        assert refused("flock", file, "sh")
        assert waiting.poll() is None
    assert not refused("fcntl", same, "ex")


def evict(cluster: Cluster, point: Path, locked: int) -> None:
    sessions = json.loads(cluster.run("session", "list", "--state", cluster.state, "-o", "json"))
    (session,) = [row["id"] for row in sessions if row["client"].endswith(str(point))]
    cluster.run("session", "evict", session, "--state", cluster.state)
    wait_until(lambda: reads_fail(locked), "the mount knows that its lock is gone")


@pytest.fixture
def evicted(cluster: Cluster, mnt: Path) -> Iterator[Path]:
    """``mnt`` on a mount of its own, with two files."""
    (mnt / "f").write_bytes(b"x" * 100)
    (mnt / "g").write_bytes(b"y" * 100)
    yield cluster.mount("evicted", "after_loss=continue") / mnt.name
    cluster.umount("evicted", may_have_lost=True)


def test_lost_lock_fails_its_file_and_all_writers(cluster: Cluster, mnt: Path, evicted: Path):
    locked, writer = os.open(evicted / "f", os.O_RDWR), os.open(evicted / "g", os.O_WRONLY)
    with open(evicted / "g", "rb", buffering=0) as reader:
        fcntl.lockf(locked, fcntl.LOCK_EX)
        assert refused("fcntl", mnt / "f", "ex")
        new = os.open(evicted / "new", os.O_WRONLY | os.O_CREAT)
        evict(cluster, evicted.parent, locked)
        assert not refused("fcntl", mnt / "f", "ex")
        for fd in (locked, writer, new):
            assert failing(os.pwrite, fd, b"z", 0) == errno.EIO
            assert failing(fcntl.lockf, fd, fcntl.LOCK_EX) == errno.EIO
            assert failing(os.ftruncate, fd, 0) == failing(os.posix_fallocate, fd, 0, 200) == errno.EIO
            assert failing(os.fsync, fd) == failing(os.close, fd) == errno.EIO
        assert reader.read() == b"y" * 100
    with open(evicted / "f", "r+b", buffering=0) as again:
        fcntl.lockf(again, fcntl.LOCK_EX)
        assert again.read(1) == b"x"
    wait_until(lambda: f"on /{mnt.name}/f" in str(cluster.status()["notes"]), "the status names the lock")


# Maps a file, and stores after a line of input. A fault of a fenced mapping may end it with SIGBUS.
MAPPER = """
import mmap, os, sys
pages = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)
print(flush=True)
sys.stdin.readline()
pages[:3] = b"old"
"""


def test_fenced_stores_do_not_land_through_a_newer_mapping(cluster: Cluster, mnt: Path, evicted: Path):
    def store() -> bool:
        pages[50:53] = b"new"
        with suppress(OSError):
            pages.flush()
            return True
        return False

    command, pipe = [sys.executable, "-c", MAPPER, evicted / "g"], subprocess.PIPE
    with open(evicted / "f", "rb") as locked, subprocess.Popen(command, stdin=pipe, stdout=pipe) as old:
        fcntl.flock(locked, fcntl.LOCK_EX)
        old.stdout.readline()
        evict(cluster, evicted.parent, locked.fileno())
        with open(evicted / "g", "r+b") as new, mmap.mmap(new.fileno(), 0) as pages:
            assert pages[:3] == b"yyy"
            old.communicate(b"\n")
            wait_until(store, "the fenced handle is released")
    assert (mnt / "g").read_bytes() == b"y" * 50 + b"new" + b"y" * 47


def reads_fail(fd: int) -> bool:
    """Past the pages that the kernel has."""
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    try:
        os.pread(fd, 1, 0)
    except OSError as error:
        return error.errno == errno.EIO
    return False
