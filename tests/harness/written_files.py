"""The ways in which an open file comes to have uncommitted changes, for tests of the times that it shows."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.faults.sides import CTIME_DRIFT_NS

SMALL, LARGE = 100, 300_000  # in the inode, and in a chunk

WAYS = {  # the old size (None: a new file), the flags of the open, and how much is written (negative: ftruncate)
    "new small": (None, 0, SMALL),
    "new large": (None, 0, LARGE),
    "new sparse": (None, 0, -LARGE),
    "empty": (0, 0, LARGE),
    "patched small": (SMALL, 0, 10),
    "patched large": (LARGE, 0, 10),
    "grown": (SMALL, 0, LARGE),
    "lengthened": (SMALL, 0, -LARGE),
    "appended small": (SMALL, os.O_APPEND, 10),
    "appended large": (LARGE, os.O_APPEND, 10),
    "replaced small": (SMALL, os.O_TRUNC, 10),
    "replaced by a large one": (SMALL, os.O_TRUNC, LARGE),
    "replaced large": (LARGE, os.O_TRUNC, LARGE),
    "replaced by a small one": (LARGE, os.O_TRUNC, 10),
    "emptied": (SMALL, os.O_TRUNC, 0),
}


@contextmanager
def just_written(path: Path, way: str) -> Iterator[int]:
    """Yields the descriptor."""
    old_bytes, flags, new_bytes = WAYS[way]
    if old_bytes is not None:
        with open(path, "xb", buffering=0) as old:
            old.write(bytes(old_bytes))
            os.fsync(old.fileno())
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | flags)
    try:
        if new_bytes < 0:
            os.ftruncate(fd, -new_bytes)
        elif new_bytes:
            os.write(fd, b"n" * new_bytes)
        yield fd
    finally:
        os.close(fd)


def moved_times(shown: os.stat_result, now: os.stat_result) -> list[str]:
    moved = {
        "mtime": now.st_mtime_ns != shown.st_mtime_ns,
        "ctime": abs(now.st_ctime_ns - shown.st_ctime_ns) > CTIME_DRIFT_NS,
    }
    return [name for name, has_moved in moved.items() if has_moved]
