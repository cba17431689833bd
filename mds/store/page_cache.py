"""Has the kernel drop the cached pages of a file, and checks that it did.

This is needed after a failed sync. The kernel has cached not only the bytes that it could not write, but also their
place on the disk. On ext4 that is in extents which still count as unwritten. If the same pages are written again, they
go there, the next sync succeeds, and after a restart of the machine the file has zeros. Once the pages are dropped, new
ones request their place from the filesystem.

A filesystem in memory (tmpfs) cannot drop a page, because it has no other copy. But no sync fails there.
"""

import ctypes
import mmap
import os
import tempfile
import time
from typing import Final

from shoalfs.base.libc import last_error, libc

_WINDOW_BYTES: Final = 1 << 30
_TIMEOUT_S: Final = 5.0
_PROBE_S: Final = 1.0
_PAUSE_S: Final = 0.05


def forget(descriptor: int, directory: str) -> bool:
    """Drop all cached pages of the file, which is in ``directory``. False if another process has mapped some of them,
    or goes on writing. Raises OSError if written bytes cannot be synced."""
    with tempfile.TemporaryFile(dir=directory, buffering=0) as probe:
        probe.write(bytes(mmap.PAGESIZE))
        if not _forget(probe.fileno(), _PROBE_S):
            return True  # no other process has this file open, so it is the filesystem that keeps pages
    return _forget(descriptor, _TIMEOUT_S)


def _forget(descriptor: int, timeout_s: float) -> bool:
    give_up = time.monotonic() + timeout_s
    while True:
        os.fsync(descriptor)  # only clean pages can be dropped
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        if not remembers(descriptor):
            return True
        if time.monotonic() >= give_up:
            return False
        time.sleep(_PAUSE_S)


def remembers(descriptor: int) -> bool:
    """Whether any page of the file is in the page cache."""
    size_bytes = os.fstat(descriptor).st_size
    for start in range(0, size_bytes, _WINDOW_BYTES):
        length = min(_WINDOW_BYTES, size_bytes - start)
        # Private and writable, because ctypes gives no address of read-only memory. Nothing is written.
        with mmap.mmap(descriptor, length, mmap.MAP_PRIVATE, mmap.PROT_READ | mmap.PROT_WRITE, offset=start) as window:
            present = (ctypes.c_ubyte * -(-length // mmap.PAGESIZE))()
            first = ctypes.c_char.from_buffer(window)
            failed = libc.mincore(ctypes.c_void_p(ctypes.addressof(first)), ctypes.c_size_t(length), present)
            del first
            if failed:
                raise last_error()
            if any(page & 1 for page in bytes(present)):
                return True
    return False
