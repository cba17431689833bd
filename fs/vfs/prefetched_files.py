"""PrefetchedFiles: the files that a client without the mount's extension has loaded, and not opened yet.

Their bytes or extents are in ``Core.fetched``, which needs no invalidation. Small chunks come along into the read
cache, as long as programs open the files that were loaded. At either bound, new files only replace those that are older
than a minute.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

import trio

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX, GET_MANY_CHUNK_BYTES_MAX, MIB
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.fetched_files import cost_bytes
from shoalfs.fs.meta.metadata_cache import FetchedFile
from shoalfs.fs.vfs.named_files import NamedFile
from shoalfs.fs.vfs.scan_misses import Directory
from shoalfs.mds import messages as m

SCAN_BYTES_MAX: Final = 64 * MIB  # the memory of inline bytes and extents, and one page more

_CHUNKS_PER_HIT: Final = 8
_CHUNKS_CREDIT_MAX: Final = 4_096
_OLD_S: Final = 60.0


class _Unread(NamedTuple):
    cost_bytes: int
    chunk_bytes: int  # the size of the file's chunks that were fetched too
    since_s: float


class PrefetchedFiles:
    """Prefetches files into Python's caches, and tracks which are still unread.

    ``has_all``: whether a file can be read without a request. ``chunk_bytes_max``: of unread chunks.
    """

    FIRST_MISSES: Final = 3
    PAGE_FILES: Final = 64
    MISS_FILES: Final = 32  # files that are prefetched for the cost of a miss
    MISS_ENTRIES: Final = 8  # the same for the entries of a tree; few, since each worker of a loader has a client

    def __init__(self, core: Core, has_all: Callable[[InodeId], bool], chunk_bytes_max: int) -> None:
        self._core = core
        self._has_all = has_all
        self._chunk_bytes_max = chunk_bytes_max
        self._unread: OrderedDict[InodeId, _Unread] = OrderedDict()  # the oldest first
        self._cost_bytes = self._chunk_bytes = 0  # Invariant: the sums over ``_unread``
        self._chunks_credit = self.PAGE_FILES  # files whose chunks may come along

    def use(self, ino: InodeId) -> bool:
        """A program opens the file. Returns whether it was prefetched."""
        if is_hit := self.forget(ino):
            self._chunks_credit = min(_CHUNKS_CREDIT_MAX, self._chunks_credit + _CHUNKS_PER_HIT)
        return is_hit

    def forget(self, ino: InodeId) -> bool:
        if (unread := self._unread.pop(ino, None)) is not None:
            self._cost_bytes -= unread.cost_bytes
            self._chunk_bytes -= unread.chunk_bytes
        return unread is not None

    async def make_room(self) -> bool:
        """Drop files that have stayed unread for long. Returns whether another page probably fits."""
        before_s = trio.current_time() - _OLD_S
        while self._unread and self._unread[ino := next(iter(self._unread))].since_s < before_s:
            self._core.fetched.drop(ino)
            self.forget(ino)
        has_room = self._cost_bytes < SCAN_BYTES_MAX * self._core.cache.share
        return has_room and self._chunk_bytes <= self._chunk_bytes_max * 3 // 4

    async def load_page(self, ino: InodeId, directory: Directory) -> bool:
        """Prefetch the next page of a directory's files. Returns whether more pages follow. Raises ShoalError."""
        page = await self._core.metadata.readdir(m.ReadDir(m.ROOT_CREDENTIALS, ino, directory.cookie, self.PAGE_FILES))
        await self._load(entry.inode.ino for entry in page.entries if entry.inode.is_file and not entry.damaged)
        directory.cookie = page.entries[-1].cookie if page.entries else 0
        return bool(page.entries) and not page.eof

    async def load_named(self, files: Sequence[NamedFile]) -> None:
        """Prefetch files of a tree. Raises ShoalError."""
        await self._load(file.ino for file in files)

    async def _load(self, listed: Iterable[InodeId]) -> None:
        metadata, files = self._core.metadata, self._core.files
        inos = [one for one in dict.fromkeys(listed) if one not in self._unread and not self._has_all(one)]
        chunks: list[m.Extent] = []
        while inos:
            fetched = await metadata.fetch_files(tuple(inos[:FETCH_BATCH_MAX]))
            files.counters.update(scanned_requests=1, scanned_files=len(fetched))
            for one, file in zip(inos, fetched, strict=False):
                if file.inode is not None and one not in self._unread:
                    chunks += self._add(one, file)
            del inos[: max(1, len(fetched))]
        if chunks:
            await files.fetch_many(chunks)

    def _add(self, ino: InodeId, file: FetchedFile) -> tuple[m.Extent, ...]:
        """Keep a prefetched file. Returns the chunks to fetch for it."""
        chunk_bytes = sum(extent.chunk_bytes for extent in file.extents)
        are_small = not any(one.fragments or one.chunk_bytes > GET_MANY_CHUNK_BYTES_MAX for one in file.extents)
        if not (are_small and self._chunks_credit and self._chunk_bytes + chunk_bytes <= self._chunk_bytes_max):
            chunk_bytes = 0
        self._chunks_credit -= bool(chunk_bytes)
        self._core.fetched.put(ino, file)
        self._unread[ino] = _Unread(cost_bytes(file), chunk_bytes, trio.current_time())
        self._cost_bytes += cost_bytes(file)
        self._chunk_bytes += chunk_bytes
        return file.extents if chunk_bytes else ()
