"""Nothing keeps a mount from its end, and nobody waits for one that ends: not the kernel, which may hold pages locked
until a request is answered, not others that change what it knows, and not who has its filesystem still."""

import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import psutil
import pytest

from harness.cluster import COMMAND_S, Cluster, shoal
from harness.daemons.scraping import MOUNT_METRICS, value
from harness.faults.held import OLD_KERNEL, Held, needs_resend
from harness.mount_processes import kill_both
from harness.sessions import NewSessions
from harness.waits import wait_until, waits_for_a_mount
from shoalfs.base.limits import MIB
from shoalfs.host import mountinfo, processes

MANY = 45  # more than trio has threads for everything together
KNOWN = 60  # directories


@contextmanager
def halted(cluster: Cluster) -> Iterator[None]:
    """No chunkserver answers; if that takes some seconds they count as down, so the end waits until they are up."""
    servers = [record.process.pid for record in cluster.records() if record.kind == "chunkserver"]
    for pid in servers:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in servers:
            os.kill(pid, signal.SIGCONT)
        wait_until(lambda: cluster.status()["health"] == "healthy", "the chunkservers are up")


def waiting() -> int:
    """How many threads of ours wait in the kernel for an answer, or for a page that comes with one."""
    return sum(waits_for_a_mount(int(task)) for task in os.listdir("/proc/self/task"))


def all_waiting(pool: ThreadPoolExecutor, call: Callable[[Path], bytes], paths: list[Path]) -> list[Future[bytes]]:
    """These calls, all of which have begun and wait."""
    before = waiting()
    calls = [pool.submit(call, path) for path in paths]
    wait_until(lambda: waiting() >= before + len(paths), "every call waits")
    return calls


def made_files(directory: Path, count: int) -> bytes:
    """Fill the directory; returns what each file holds."""
    data = os.urandom(MIB)
    for number in range(count):
        (directory / str(number)).write_bytes(data)
    return data


def shorten_all(pool: ThreadPoolExecutor, directory: Path) -> None:
    list(pool.map(lambda path: os.truncate(path, MIB - 1), directory.iterdir()))


def test_reads_end_however_many_wait_for_the_pages_they_fill(cluster: Cluster, mnt: Path, there: Path):
    data = made_files(mnt, MANY)
    paths = sorted(there.iterdir())
    with ThreadPoolExecutor(2 * MANY) as pool, ExitStack() as opened:

        def lock(path: Path) -> bytes:
            """Whoever locks a file sees what others have written: its pages are dropped."""
            fcntl.flock(files[path], fcntl.LOCK_SH)
            return b""

        with halted(cluster):
            files = {path: opened.enter_context(path.open("rb")) for path in paths}
            reads = all_waiting(pool, Path.read_bytes, paths)
            shorten_all(pool, mnt)
            locks = all_waiting(pool, lock, paths)
        assert all(read.result() in (data, data[:-1]) for read in reads)
        assert not any(lock.result() for lock in locks)


@pytest.mark.in_ci("rw")
@pytest.mark.parametrize("options", ["rw", "ro"])
def test_a_read_that_outlasts_a_truncation_gets_no_zeros(cluster: Cluster, mnt: Path, options: str):
    sizes = [0, 1, 4096, 70_000, MIB // 2, MIB - 4096, MIB - 1]
    data = made_files(mnt, 2 * len(sizes))
    for name in "abcd":
        (mnt / name).write_bytes(b"inline")
    point = cluster.mount("outlasts", f"{options},metrics={MOUNT_METRICS}")
    paths = [point / mnt.name / str(number) for number in range(2 * len(sizes))]
    for name in "abcd":  # so the extension loads the directory
        (point / mnt.name / name).read_bytes()
    with ThreadPoolExecutor(2 * len(paths)) as pool:
        with halted(cluster):
            reads = all_waiting(pool, Path.read_bytes, paths)
            list(pool.map(os.truncate, [mnt / path.name for path in paths], 2 * sizes))
            returned = partial(value, MOUNT_METRICS, "shoal_mount_events_total", event="native_reads_returned")
            wait_until(returned, "the extension has given up, and Python has the reads")
        wrong = [
            (size, len(got))
            for read, size in zip(reads, 2 * sizes, strict=True)
            if (got := read.result()) != data[: max(size, len(got))]
        ]
    cluster.umount("outlasts")
    assert not wrong


def is_mounted(point: Path) -> bool:
    return mountinfo.mounted_at(str(point), mountinfo.mounts()) is not None


def run(*command: object) -> None:
    subprocess.run([*map(str, command)], check=False, capture_output=True)


WAYS: dict[str, Callable[[Path, int], None]] = {
    "umount": lambda point, pid: run("umount", point),
    "fusermount3 -u": lambda point, pid: run("fusermount3", "-u", point),
    "fusermount3 -uz": lambda point, pid: run("fusermount3", "-uz", point),
    "umount -f": lambda point, pid: run("umount", "-f", point),
    "SIGTERM": lambda point, pid: os.kill(pid, signal.SIGTERM),
    "SIGINT": lambda point, pid: os.kill(pid, signal.SIGINT),
}


@pytest.mark.in_ci("umount", "SIGTERM")
@pytest.mark.parametrize("way", WAYS)
def test_nobody_waits_for_a_mount_that_ends(cluster: Cluster, mnt: Path, way: str):
    """It is told of changes in directories that it knows until the very last."""
    for number in range(KNOWN):
        (mnt / str(number)).mkdir()
    new = NewSessions(cluster)
    point = cluster.mount("ends")
    for directory in sorted((point / mnt.name).iterdir()):
        assert not os.listdir(directory)
    for number in range(KNOWN):
        (point / mnt.name / f"written-{number}").write_bytes(os.urandom(50_000))
    process = cluster.process_at(point)
    WAYS[way](point, process.pid)
    wait_until(lambda: not is_mounted(point), "it is unmounted")
    for number in range(KNOWN):
        (mnt / str(number) / "new").mkdir()
    assert processes.wait_end(process, COMMAND_S)
    assert cluster.terminate("ends") == 0
    assert not new.lapsed()
    assert not cluster.clients(point)


def test_who_unmounts_a_killed_mount_ends_its_session(cluster: Cluster, mnt: Path):
    new = NewSessions(cluster)
    point = cluster.mount("ends")
    with (point / mnt.name / "f").open("wb", buffering=0) as file:
        file.write(b"kept, for others have not asked")
        cluster.kill_mount("ends")
        cluster.run("umount", point, "--state", cluster.state)
        assert not cluster.clients(point)
        (mnt / "f").write_bytes(b"by others")
        assert not new.lapsed()
        with suppress(OSError):
            file.close()


def test_a_mount_whose_connection_was_aborted_leaves_nothing(cluster: Cluster, mnt: Path):
    """Which `umount -f` does first; then it finds the mount in use."""
    new = NewSessions(cluster)
    point = cluster.mount("ends")
    process = cluster.process_at(point)
    used = os.open(point / mnt.name, os.O_RDONLY)
    run("umount", "-f", point)
    assert processes.wait_end(process, COMMAND_S)
    assert not is_mounted(point)
    os.close(used)
    assert cluster._mounts.pop("ends").wait(60) == 1
    assert "the kernel has aborted the connection" in (cluster.state / "log/ends.log").read_text().splitlines()[-1]
    assert not cluster.clients(point)
    assert not new.lapsed()


def hide_and_terminate(point: Path, pid: int) -> None:
    run("umount", "-l", point)
    os.kill(pid, signal.SIGTERM)


WAYS_IN_USE = {
    "SIGTERM": WAYS["SIGTERM"],
    "umount -l, SIGTERM": hide_and_terminate,
    "SIGKILL": lambda point, pid: kill_both(psutil.Process(pid).ppid()),
}


@pytest.mark.parametrize("way", WAYS_IN_USE)
def test_a_mount_ends_while_pages_wait_for_chunkservers(cluster: Cluster, mnt: Path, way: str):
    """The kernel has them locked until the reads are answered, and others have changed the files."""
    data = made_files(mnt, 5)
    point = cluster.mount("ends")
    paths = sorted((point / mnt.name).iterdir())

    def read(path: Path) -> bytes:
        try:
            return path.read_bytes()
        except OSError as error:
            return os.strerror(error.errno).encode()

    process = cluster.process_at(point)
    with ThreadPoolExecutor(2 * len(paths)) as pool, halted(cluster):
        reads = all_waiting(pool, read, paths)
        shorten_all(pool, mnt)
        WAYS_IN_USE[way](point, process.pid)
        assert processes.wait_end(process, COMMAND_S)
        assert all(read.result(COMMAND_S) != data for read in reads)
    cluster.terminate("ends")
    if way == "SIGKILL":
        cluster.run("umount", point, "--state", cluster.state)  # ends the session that is left, which others wait for
    assert not is_mounted(point)


@pytest.mark.in_ci("mount", "holder first")
@pytest.mark.parametrize(
    "killed", ["mount", *(pytest.param(one, marks=needs_resend) for one in ("holder first", "holder last"))]
)
def test_killed_mount_ends_although_its_thread_waits_for_a_page(cluster: Cluster, mnt: Path, killed: str):
    """The write keeps its last page locked, and the recall sends a thread after that."""

    def waits_for_a_page() -> bool:
        waits = [path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/wchan")]
        return any("folio" in name or "page" in name for name in waits)

    (mnt / "f").write_bytes(bytes(MIB))
    if killed == "mount":
        point = cluster.mount("killed", program=(OLD_KERNEL,))
        pids = [pid := cluster.process_at(point).pid]
    else:
        held = Held(cluster, "killed")
        point, pid = held.point, held.status.server
        pids = [held.holder.pid, pid] if killed == "holder first" else [pid, held.holder.pid]
    os.stat(mnt / "f")  # so the other mount gets no write lease
    command = ["dd", "if=/dev/zero", f"of={point / mnt.name}/f", "bs=300001", "count=1", "conv=notrunc", "oflag=sync"]
    with ThreadPoolExecutor(1) as pool, halted(cluster):
        writer = subprocess.Popen(command)
        wait_until(lambda: hex(300_001) in Path(f"/proc/{writer.pid}/syscall").read_text(), "dd has its block")
        wait_until(lambda: waits_for_a_mount(writer.pid), "it writes")
        pool.submit((mnt / "f").chmod, 0o600)
        wait_until(waits_for_a_page, "a thread of the mount waits for the page")
        os.kill(pids[-1], signal.SIGSTOP if killed == "holder last" else 0)  # so that it starts no successor
        for one in pids:
            os.kill(one, signal.SIGKILL)
        try:
            assert writer.wait(COMMAND_S) == 1
        except subprocess.TimeoutExpired:
            subprocess.run(["umount", "-f", point], check=False)
            raise
        finally:
            cluster.terminate("killed")
            if is_mounted(point):  # a new mount may have replaced it, and has ended in order
                done = shoal("umount", point)  # on a slow machine the mount has noted by now that the write is stuck
                assert done.returncode == int("writes may be lost" in done.stderr), done


HELPER_AFTER_THE_MAIN_THREAD = """
import ctypes, os, subprocess, sys, threading, time
from shoalfs.fs.fuse import abort_helper

def outlive():
    while open("/proc/self/stat").read().rpartition(")")[2].split()[0] != "Z":
        time.sleep(0.01)
    os._exit(subprocess.run(abort_helper.command(sys.argv[1])).returncode)

threading.Thread(target=outlive).start()
ctypes.CDLL(None).pthread_exit(None)
"""


def test_a_helper_that_starts_after_the_kill_still_aborts_the_connection(cluster: Cluster):
    """On a busy machine a mount serves programs before its helper has asked for a signal at its parent's end."""
    point = cluster.mount("ends")
    process = cluster.process_at(point)
    device = mountinfo.mounted_at(str(point), mountinfo.mounts()).device
    subprocess.run([sys.executable, "-c", HELPER_AFTER_THE_MAIN_THREAD, device], check=True, timeout=COMMAND_S)
    assert processes.wait_end(process, COMMAND_S)
    cluster.terminate("ends")
