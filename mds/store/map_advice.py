"""MapAdvice: chooses how the kernel treats this process's maps of the store, by the size of the store.

In a store that does not fit into memory, the kernel's readahead would bring dozens of useless pages for each row, so
the maps are made with MADV_RANDOM. But since Linux 6.4 that also hides their accesses from reclaim (vma_has_recency),
which then evicts hot pages like cold ones. So a store that fits easily gets normal maps.
"""

import ctypes
import logging
import mmap
import os
from typing import Final

from shoalfs.base.libc import libc
from shoalfs.base.machine_memory import total_bytes

log = logging.getLogger("shoal.mds.store")

madvise: Final = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)(("madvise", libc))


class MapAdvice:
    def __init__(self, path: str) -> None:
        self._path = path
        self._small_bytes = total_bytes() // 4
        self.is_small = False

    def follow(self, size_bytes: int) -> None:
        """Call it when all maps exist, and again while the store ``is_small``."""
        if (is_small := size_bytes <= self._small_bytes) != self.is_small:
            try:
                advise(self._path, mmap.MADV_NORMAL if is_small else mmap.MADV_RANDOM)
            except OSError as error:
                log.warning("cannot set the readahead of %s: %s", self._path, error.strerror)
            else:
                self.is_small = is_small


def advise(path: str, advice: int) -> None:
    """Call madvise(2) for all maps of the file. LMDB does not give the address of its own. Raises OSError."""
    ending = b" %s\n" % os.fsencode(os.path.realpath(path))
    with open("/proc/self/maps", "rb") as maps:
        spans = [line.split()[0].split(b"-") for line in maps if line.endswith(ending)]
    for start, end in spans:
        madvise(int(start, 16), int(end, 16) - int(start, 16), advice)
