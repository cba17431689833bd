"""Frees the blocks of a large file in steps.

Freeing gigabytes at once can occupy a disk for seconds, above all if its filesystem is mounted with `discard`. A
metadata node whose log or store is on that disk would be taken for dead.
"""

import fcntl
import os
import shutil
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from shoalfs.base.limits import MIB

STEP_BYTES: Final = 16 * MIB


def remove(path: Path) -> None:
    """Remove the name, if it exists. A thread then frees the blocks. Raises OSError."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        path.unlink(missing_ok=True)
        return
    try:
        path.unlink(missing_ok=True)
    finally:
        threading.Thread(target=_shrink_and_close, args=(descriptor,), name="shrink", daemon=True).start()


def remove_scratch(directory: Path) -> None:
    """Remove a directory with its files, as far as possible."""
    with suppress(OSError):
        for path in directory.iterdir():
            if path.stat().st_size > STEP_BYTES:
                remove(path)
    shutil.rmtree(directory, ignore_errors=True)


def _shrink_and_close(descriptor: int) -> None:
    with suppress(OSError):  # the close frees the rest
        shrink(descriptor)
    os.close(descriptor)


def shrink(descriptor: int, after_step: Callable[[], None] = lambda: None) -> None:
    """Leave at most one step of a file to its close, unless anybody else could still read it. The disk is idle for
    half of the time. Raises OSError."""
    status = os.fstat(descriptor)
    is_local = os.major(status.st_dev) != 0  # readers on other machines cannot be seen
    if status.st_size <= STEP_BYTES or status.st_nlink or not is_local or _is_open_elsewhere(descriptor):
        return
    for size_bytes in range(status.st_size - STEP_BYTES, 0, -STEP_BYTES):
        began_s = time.monotonic()
        os.ftruncate(descriptor, size_bytes)
        os.fsync(descriptor)
        time.sleep(time.monotonic() - began_s)
        after_step()


def _is_open_elsewhere(descriptor: int) -> bool:
    """Linux grants a write lease only on the one open of a file (fcntl(2))."""
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError:
        return True
    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return False
