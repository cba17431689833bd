"""When a file was written. What stat has told does not move by itself: make, git and backups go by it."""

import os
import time
from pathlib import Path

import pytest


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
