"""Frees the blocks of a large file in steps.

Freeing gigabytes at once can occupy a disk for seconds, above all if its filesystem is mounted with `discard`. A
metadata node whose log or store is on that disk would be taken for dead.
"""

import ctypes
import fcntl
import os
import shutil
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from shoalfs.base.libc import libc
from shoalfs.base.limits import MIB

STEP_BYTES: Final = 16 * MIB

# statfs(2): ext2 to ext4, XFS, btrfs, ZFS, F2FS, bcachefs. A device number does not tell: Lustre has one, btrfs none.
_LOCAL_TYPES: Final = frozenset({0xEF53, 0x58465342, 0x9123683E, 0x2FC12FC1, 0xF2F52010, 0xCA451A4E})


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
    if status.st_size <= STEP_BYTES or status.st_nlink or not is_local(descriptor) or _is_open_elsewhere(descriptor):
        return
    for size_bytes in range(status.st_size - STEP_BYTES, 0, -STEP_BYTES):
        began_s = time.monotonic()
        os.ftruncate(descriptor, size_bytes)
        os.fsync(descriptor)
        time.sleep(time.monotonic() - began_s)
        after_step()


def is_local(descriptor: int) -> bool:
    """Whether the file is on a filesystem of this machine alone: readers on other machines cannot be seen."""
    return _type_of(descriptor) in _LOCAL_TYPES


def _type_of(descriptor: int) -> int | None:
    found = (ctypes.c_ulong * 32)()  # more than a struct statfs, which begins with the type
    return None if libc.fstatfs(descriptor, found) else int(found[0])


def _is_open_elsewhere(descriptor: int) -> bool:
    """Whether the file has another open. Linux grants a write lease only on the one open of a file (fcntl(2))."""
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError:
        return True
    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return False
