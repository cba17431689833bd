"""CacheStore: writes and evicts the files of a cache. Readers verify them, so nothing is synced, and there is no index.

A full cache admits nothing until files have been unused for a long time. A shuffled epoch reads every chunk once: LRU
would evict each shortly before its next use, while a fixed half of a set gives hits for half of the reads.

Clients write files too, in room that they were granted, and report them afterwards. What is not known for sure counts
as used: the room of a client that has gone silent, or a file that was both found and reported. That ends when room is
short, because the folders are then counted again.
"""

import logging
import math
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from shoalfs.base.checksum import BLOCK_HASH_BYTES, block_count
from shoalfs.chunkserver.client.cache_messages import Room, WantRoom
from shoalfs.chunkserver.client.node_cache import CACHE_FOLDERS, CACHE_PART_BYTES, Blocks, CachePaths, Part, read_file

log: Final = logging.getLogger("shoal.cache.store")

_RECOUNT_S: Final = 60.0  # a folder is searched for room at most this often, and a failing disk is left alone this long
_SEARCH_S: Final = 0.1  # of one call; the next one goes on
_SILENT_S: Final = 60.0  # a client that holds room reports every second
_WRITERS_MAX: Final = 4096  # clients that hold room
_PAGE_BYTES: Final = 4096
_NEW: Final = ".new"


def _on_disk(size_bytes: int) -> int:
    return -(-size_bytes // _PAGE_BYTES) * _PAGE_BYTES


def _cost(part: Part) -> int:
    return _on_disk(part.stop - part.start + block_count(part.of.chunk_bytes) * BLOCK_HASH_BYTES)


class _Grant(NamedTuple):
    size_bytes: int
    at_s: float


class _Swept(NamedTuple):
    """What a sweep has found. Another would find the same while the folder has this mtime and no file is idle."""

    folder_mtime_ns: int
    oldest_s: float


class CacheStore:
    """Writes and evicts the files of one cache.

    All methods block, may run in several threads, and raise no OSError. Call :meth:`count` first.
    """

    def __init__(
        self, paths: CachePaths, limit_bytes: int, idle_s: float, clock_s: Callable[[], float] = time.time
    ) -> None:
        self.paths = paths
        self.limit_bytes = limit_bytes
        self._idle_s = idle_s
        self._clock_s = clock_s
        self._lock = threading.Lock()
        self._used = [0] * CACHE_FOLDERS
        self._reserved_bytes = 0
        self._searched_s = [-math.inf] * CACHE_FOLDERS
        self._swept: dict[int, _Swept] = {}
        self._grants: dict[int, _Grant] = {}
        self._next = 0
        self._failed_s = -math.inf
        self._is_counted = False

    @property
    def used_bytes(self) -> int:
        return sum(self._used)

    def count(self) -> None:
        """Learn what an earlier server left, and remove what exceeds the limit."""
        for folder in range(CACHE_FOLDERS):
            self._sweep(folder, math.inf)
            if self.used_bytes > self.limit_bytes:
                self._sweep(folder, -math.inf)
        self._is_counted = True

    def clear(self) -> None:
        for folder in range(CACHE_FOLDERS):
            with self._lock:
                self._sweep(folder, -math.inf)

    def reserve(self, part: Part, share: float) -> bool:
        """Whether the part fits into this share of the cache. If so, :meth:`settle` must follow."""
        with self._lock:
            if self._make_room(_cost(part), share) < _cost(part):
                return False
            self._reserved_bytes += _cost(part)
            return True

    def grant(self, request: WantRoom) -> Room:
        """Count the files that a client has written, and give it room for more."""
        with self._lock:
            for folder, size_bytes in request.written.folder_bytes.items():
                self._add(folder, size_bytes)
            if request.written.failure:
                self._disk_failed(request.written.failure)
            self._set_grant(request.writer, request.held_bytes)
            free_bytes = self._make_room(request.wanted_bytes, 1) if len(self._grants) < _WRITERS_MAX else 0
            granted_bytes = min(free_bytes, request.wanted_bytes)
            self._set_grant(request.writer, request.held_bytes + granted_bytes)
            return Room(granted_bytes, is_ample=free_bytes >= (request.wanted_bytes or CACHE_PART_BYTES))

    def _set_grant(self, writer: int, size_bytes: int) -> None:
        """Replace the room that is granted to a writer. ``_grants`` stays in the order of the last reports."""
        self._reserved_bytes += size_bytes - self._grants.pop(writer, _Grant(0, 0)).size_bytes
        if size_bytes:
            self._grants[writer] = _Grant(size_bytes, self._clock_s())

    def _end_silent_grants(self, now_s: float) -> None:
        while self._grants:
            writer, grant = next(iter(self._grants.items()))
            if abs(now_s - grant.at_s) < _SILENT_S:
                return
            self._set_grant(writer, 0)
            for folder in range(CACHE_FOLDERS):
                self._add(folder, grant.size_bytes // CACHE_FOLDERS)

    def _add(self, folder: int, size_bytes: int) -> None:
        self._used[folder] += size_bytes
        self._swept.pop(folder, None)

    def _make_room(self, size_bytes: int, share: float) -> int:
        """Evict idle files until so much fits into this share of the cache. Returns how much does."""
        now_s = self._clock_s()
        self._end_silent_grants(now_s)
        if not self._is_counted or abs(now_s - self._failed_s) < _RECOUNT_S:
            return 0
        while (free_bytes := int(share * self.limit_bytes) - self.used_bytes - self._reserved_bytes) < size_bytes:
            if abs(now_s - self._searched_s[self._next]) < _RECOUNT_S or self._clock_s() > now_s + _SEARCH_S:
                break
            self._search(now_s)
        return max(0, free_bytes)

    def _search(self, now_s: float) -> None:
        swept = self._swept.get(self._next)
        if not swept or now_s - swept.oldest_s > self._idle_s or swept.folder_mtime_ns != self._mtime_ns(self._next):
            self._sweep(self._next, self._idle_s)
        self._searched_s[self._next], self._next = now_s, (self._next + 1) % CACHE_FOLDERS

    def _mtime_ns(self, folder: int) -> int:
        try:
            return os.stat(f"{self.paths.chunks}/{folder:02x}").st_mtime_ns
        except OSError:
            return -1  # a sweep says why, unless the folder is missing

    def _disk_failed(self, why: str | None) -> None:
        log.warning("%s: %s: no chunks are added for %g s", self.paths.top, why, _RECOUNT_S)
        self._failed_s = self._clock_s()
        self._search(self._failed_s)  # the disk may be smaller than the limit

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
                    self._add(part.of.chunk_hash[0], _cost(part))
        except OSError as error:
            with self._lock, suppress(OSError):
                self._disk_failed(error.strerror)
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
                log.warning("%s was damaged or unfinished, and is fetched again", path)
        return blocks

    def _sweep(self, folder: int, idle_s: float) -> None:
        """Remove the files that were unused for this long, and count the others."""
        used_bytes, now_s, folder_mtime_ns = 0, self._clock_s(), self._mtime_ns(folder)
        oldest_s = now_s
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
                            oldest_s = min(oldest_s, file.stat().st_mtime)
        except OSError as error:
            log.warning("%s: %s: its files are not evicted", error.filename, error.strerror)
        else:
            self._used[folder], self._swept[folder] = used_bytes, _Swept(folder_mtime_ns, oldest_s)
