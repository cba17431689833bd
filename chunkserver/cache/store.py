"""CacheStore: writes and evicts the files of a cache. Readers verify them, so nothing is synced, and there is no index.

A full cache admits nothing until files have been unused for a long time. A shuffled epoch reads every chunk once: LRU
would evict each shortly before its next use, while a fixed half of a set gives hits for half of the reads.
"""

import logging
import math
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from shoalfs.base.checksum import BLOCK_HASH_BYTES, block_count
from shoalfs.chunkserver.client.node_cache import Blocks, CachePaths, Part, read_file

log: Final = logging.getLogger("shoal.cache.store")

_FOLDERS: Final = 256
_RECOUNT_S: Final = 60.0  # a folder is searched for room at most this often, and a failing disk is left alone this long
_SEARCH_S: Final = 0.1  # of one call; the next one goes on
_PAGE_BYTES: Final = 4096
_NEW: Final = ".new"


def _on_disk(size_bytes: int) -> int:
    return -(-size_bytes // _PAGE_BYTES) * _PAGE_BYTES


def _cost(part: Part) -> int:
    return _on_disk(part.stop - part.start + block_count(part.of.chunk_bytes) * BLOCK_HASH_BYTES)


class CacheStore:
    """All methods block, may run in several threads, and raise no OSError. Call :meth:`count` first."""

    def __init__(
        self, paths: CachePaths, limit_bytes: int, idle_s: float, clock_s: Callable[[], float] = time.time
    ) -> None:
        self.paths = paths
        self.limit_bytes = limit_bytes
        self._idle_s = idle_s
        self._clock_s = clock_s
        self._lock = threading.Lock()
        self._used = [0] * _FOLDERS
        self._reserved_bytes = 0
        self._searched_s = [-math.inf] * _FOLDERS
        self._next = 0
        self._failed_s = -math.inf
        self._is_counted = False

    @property
    def used_bytes(self) -> int:
        return sum(self._used)

    def count(self) -> None:
        """Learn what an earlier server left, and remove what exceeds the limit."""
        for folder in range(_FOLDERS):
            self._sweep(folder, math.inf)
            if self.used_bytes > self.limit_bytes:
                self._sweep(folder, -math.inf)
        self._is_counted = True

    def clear(self) -> None:
        for folder in range(_FOLDERS):
            with self._lock:
                self._sweep(folder, -math.inf)

    def reserve(self, part: Part, share: float) -> bool:
        """Whether the part fits into this share of the cache. If so, :meth:`settle` must follow."""
        with self._lock:
            now_s = self._clock_s()
            if not self._is_counted or abs(now_s - self._failed_s) < _RECOUNT_S:
                return False
            while self.used_bytes + self._reserved_bytes + _cost(part) > share * self.limit_bytes:
                if abs(now_s - self._searched_s[self._next]) < _RECOUNT_S or self._clock_s() > now_s + _SEARCH_S:
                    return False
                self._search(now_s)
            self._reserved_bytes += _cost(part)
            return True

    def _search(self, now_s: float) -> None:
        self._sweep(self._next, self._idle_s)
        self._searched_s[self._next], self._next = now_s, (self._next + 1) % _FOLDERS

    def settle(self, part: Part, whole: Blocks | None) -> None:
        """Store the part for which room was reserved; None: it did not come."""
        path = self.paths.file_of(part)
        new = f"{path}-{threading.get_ident()}{_NEW}"
        try:
            if whole is not None:
                if not os.path.isdir(os.path.dirname(path)):
                    os.makedirs(self.paths.top, 0o700, exist_ok=True)
                    os.makedirs(os.path.dirname(path), 0o700, exist_ok=True)
                with open(new, "wb") as file:
                    file.writelines(whole)
                with self._lock:
                    os.rename(new, path)
                    self._used[part.of.chunk_hash[0]] += _cost(part)
        except OSError as error:
            log.warning("%s: %s: no chunks are added for %g s", self.paths.top, error.strerror, _RECOUNT_S)
            with self._lock, suppress(OSError):
                self._failed_s = self._clock_s()
                self._search(self._failed_s)  # the disk may be smaller than the limit
                os.unlink(new)
        finally:
            with self._lock:
                self._reserved_bytes -= _cost(part)

    def read(self, part: Part, start: int, stop: int) -> Blocks | None:
        """A damaged file is removed."""
        path = self.paths.file_of(part)
        if not os.path.exists(path):
            return None
        blocks = read_file(self.paths, part, start, stop)
        if blocks is None:
            with self._lock, suppress(OSError):
                os.unlink(path)
                self._used[part.of.chunk_hash[0]] = max(0, self._used[part.of.chunk_hash[0]] - _cost(part))
                log.warning("%s was damaged, and is fetched again", path)
        return blocks

    def _sweep(self, folder: int, idle_s: float) -> None:
        """Remove the files that were unused for this long, and count the others."""
        used_bytes, now_s = 0, self._clock_s()
        try:
            with suppress(FileNotFoundError), os.scandir(f"{self.paths.chunks}/{folder:02x}") as files:
                for file in files:
                    is_unfinished = file.name.endswith(_NEW)
                    if is_unfinished and self._is_counted:
                        continue  # a thread is writing it
                    with suppress(FileNotFoundError):
                        if is_unfinished or now_s - file.stat().st_mtime > idle_s:
                            os.unlink(file)
                        else:
                            used_bytes += _on_disk(file.stat().st_size)
        except OSError as error:
            log.warning("%s: %s: its files are not evicted", error.filename, error.strerror)
        else:
            self._used[folder] = used_bytes
