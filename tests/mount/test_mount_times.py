"""When a file was written. What stat has told does not move by itself: make, git and backups go by it."""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.routes import choice
from harness.waits import wait_until, waits_for_a_mount
from harness.written_files import WAYS, just_written, moved_times
from mount.test_mount_outages import frozen

route, session_cluster = choice.route, choice.session_cluster


@pytest.mark.parametrize("is_looked_at", [True, False])
def test_a_log_is_as_old_as_its_last_line(mnt: Path, is_looked_at: bool):
    with open(mnt / "log", "xb", buffering=0) as log:
        log.write(b"step 1\n")
        if is_looked_at:
            os.stat(mnt / "log")
        time.sleep(0.5)
        (mnt / "stamp").touch()
        os.fsync(log.fileno())
        assert os.stat(mnt / "log").st_mtime < os.stat(mnt / "stamp").st_mtime - 0.3
    assert os.stat(mnt / "log").st_mtime < os.stat(mnt / "stamp").st_mtime - 0.3


def test_what_was_told_before_the_close_is_so_after_it(mnt: Path):
    """As git does it, from the first file of a directory on: small ones, and some that do not fit into their inodes."""

    def status(of: int | Path) -> tuple[int, int, int]:
        found = os.stat(of)
        return found.st_size, found.st_mtime_ns, found.st_ctime_ns

    told: dict[Path, tuple[int, int, int]] = {}
    for number in range(120):
        path = mnt / f"d{number // 40}" / f"{number}"
        path.parent.mkdir(exist_ok=True)
        with open(path, "xb", buffering=0) as file:
            file.write(bytes(number % 40 * 1000 + 1))
            told[path] = status(file.fileno())
    time.sleep(0.2)
    assert {path: status(path) for path in told} == told


@pytest.mark.parametrize("way", WAYS)
def test_times_that_are_first_seen_during_a_commit_stay(cluster: Cluster, mnt: Path, there: Path, way: str):
    with ThreadPoolExecutor(2) as pool:
        task = pool.submit(threading.get_native_id).result()
        with just_written(mnt / "f", way) as fd:
            with frozen(cluster, "mds"):
                synced = pool.submit(os.fsync, fd)
                wait_until(lambda: synced.done() or waits_for_a_mount(task), "the fsync has begun")
                time.sleep(0.05)  # makes it likely that the commit has left
                shown = pool.submit(os.fstat, fd)
                time.sleep(0.05)  # without a lease the stat waits, too
            synced.result()
            assert moved_times(shown.result(), os.stat(there / "f")) == []


@pytest.mark.parametrize("way", ["new small", "patched small", "patched large"])
def test_a_synced_append_moves_the_mtime_of_earlier_writes(mnt: Path, there: Path, way: str):
    with just_written(mnt / "f", way) as fd:
        log = os.open(mnt / "f", os.O_WRONLY | os.O_APPEND | os.O_SYNC)
        os.pwrite(fd, b"again", 0)
        time.sleep(0.2)
        before_ns = time.time_ns()
        os.write(log, b"line")
        os.close(log)
        assert os.stat(there / "f").st_mtime_ns >= before_ns


def test_what_is_being_written_takes_room(mnt: Path):
    with open(mnt / "part", "xb", buffering=0) as file:
        file.write(os.urandom(3_000_000))
        assert os.fstat(file.fileno()).st_blocks * 512 >= 2_900_000
    assert (mnt / "part").stat().st_blocks * 512 >= 2_900_000


LAST_CHANGES = {
    "a small file": lambda path: path.write_bytes(b"small"),
    "a large file": lambda path: path.write_bytes(bytes(100_000)),
    "a rename": lambda path: (path.parent / "open").rename(path),
    "a step": Path.mkdir,
    "a request": os.mkfifo,
}


@pytest.mark.parametrize("last", LAST_CHANGES)
def test_a_directory_keeps_its_times_when_its_new_files_are_committed(mnt: Path, there: Path, last: str):
    """tar compares them before and after it has read the directory, and fails if they differ."""

    def times(directory: Path) -> tuple[int, int]:
        found = os.stat(directory)
        return found.st_mtime_ns, found.st_ctime_ns

    for number in range(30):  # so the mount gets the lease
        (mnt / str(number)).write_bytes(b"x")
    with open(mnt / "open", "xb"):
        before = times(mnt)
        LAST_CHANGES[last](mnt / "last")
        told = times(mnt)
        assert "last" in os.listdir(there)
        assert before < told == times(there) == times(mnt)
