"""ExtentFetcher: fetches the inline bytes and extents of a file that `fs/data/committed_state.py` does not know yet."""

import errno
from typing import Final

from shoalfs.base.errors import LayoutConflict, PosixError
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import EXTENTS_CACHED_MAX, FILE_SIZE_BYTES_MAX
from shoalfs.fs.base.interfaces import Answer, Metadata
from shoalfs.fs.data import extent_map
from shoalfs.fs.data.committed_state import CommittedState
from shoalfs.fs.data.extent_map import Span, cut, first_data, first_hole
from shoalfs.mds.messages import GET_EXTENTS, ExtentMap, GetExtents, Storage
from shoalfs.transport.waiting import Lock

STALE_PAGES_MAX: Final = 16  # pages of extents that may become stale during one read; then it does without the cache

GONE: Final = frozenset({errno.ENOENT, errno.ESTALE})  # the inode no longer exists
_PAGE_EXTENTS = 1_000
_SEEK_WINDOW_BYTES = 1 << 30  # the range that is searched at a time; it doubles, so a hole of 16 TiB takes 14 steps
_PAGES_MAX = STALE_PAGES_MAX + EXTENTS_CACHED_MAX // _PAGE_EXTENTS


class ExtentFetcher:
    def __init__(self, metadata: Metadata, contents: CommittedState) -> None:
        self._metadata = metadata
        self._contents = contents
        self._lock = Lock()  # one page at a time: readers that need the same page wait for it

    async def committed(self, start: int, end: int) -> bytes | list[Span]:
        """The content of the file in [start, end): its inline bytes there (if fewer, zeros follow), or extents and
        holes, all of the version that is known when this returns. Raises LayoutConflict if the file changes faster than
        its extents can be fetched."""
        stale = 0
        for _ in range(_PAGES_MAX):
            found = self.known(start, end)
            if found is not None:
                return found
            async with self._lock:
                if self.known(start, end) is None:
                    stale += not await self._fetch(self._first_unknown(start, end))
            if stale > STALE_PAGES_MAX:
                break
        raise LayoutConflict(f"the extents of inode {self._contents.inode.ino} changed each time they were fetched")

    async def current(self, start: int, end: int) -> bytes | list[Span]:
        """As :meth:`committed`. Of a file that changes that fast, each page is as it was when it was requested."""
        try:
            return await self.committed(start, end)
        except LayoutConflict:
            return await self._uncached(start, end)

    async def _uncached(self, start: int, end: int) -> bytes | list[Span]:
        extents, offset = extent_map.ExtentMap(), start
        extents.know(start, end)
        while offset < end:
            reply = await self._ask(offset)
            if reply.body.inode.storage == Storage.INLINE:
                return bytes(reply.payload[start:end])
            for extent in reply.body.extents:
                extents.overlay(extent)
            offset = end if reply.body.eof else reply.body.extents[-1].end_bytes
        return extents.lookup(start, end - start)

    async def seek(self, offset_bytes: int, size_bytes: int, *, hole: bool) -> int:
        """The first offset from ``offset_bytes`` on, in a file of this size, that is in a hole, or that is in data. The
        end begins a hole. Raises PosixError(ENXIO) beyond the end, and if no data follows."""
        start, window = offset_bytes, _SEEK_WINDOW_BYTES
        while start < size_bytes:
            end = min(start + window, size_bytes)
            found = await self.current(start, end)
            at = first_hole(found, start, end) if hole else first_data(found, start)
            if at is not None:
                return at
            start, window = end, 2 * window
        if hole and offset_bytes < size_bytes:
            return size_bytes
        raise PosixError(errno.ENXIO)

    async def inline(self) -> bytes:
        """All inline bytes of the file; empty if it has extents."""
        found = await self.committed(0, FILE_SIZE_BYTES_MAX) if self._contents.is_inline else b""
        return found if isinstance(found, bytes) else b""

    async def refetch(self) -> None:
        """Invalidate the file's bytes, and fetch its inode and its first page."""
        self._contents.forget()
        async with self._lock:
            await self._fetch(0)

    async def linked_chunks(self) -> set[ChunkId]:
        """All chunks that the committed file uses now; none if it no longer exists. Not cached, as it is rarely needed:
        when a chunk cannot be synced, or when many may be unused."""
        try:
            return await self._linked_chunks()
        except PosixError as error:
            if error.errno not in GONE:
                raise
            return set()

    async def _linked_chunks(self) -> set[ChunkId]:
        chunks: set[ChunkId] = set()
        offset, eof = 0, False
        while not eof:
            page = (await self._ask(offset)).body
            chunks.update(extent.chunk for extent in page.extents if not extent.is_inline)
            eof = page.eof
            if not eof:
                assert page.extents[-1].end_bytes > offset
                offset = page.extents[-1].end_bytes
        return chunks

    def known(self, start: int, end: int) -> bytes | list[Span] | None:
        """As :meth:`committed`; None if that would have to fetch."""
        contents = self._contents
        if contents.is_inline:
            return None if contents.inline is None else contents.inline[start:end]
        extent = contents.extents.covering(start, end) if start < end else None
        if extent is not None:
            return [cut(extent, start, end)]
        if contents.extents.unknown(start, end):
            return None
        return contents.extents.lookup(start, end - start)

    def _first_unknown(self, start: int, end: int) -> int:
        return start if self._contents.is_inline else self._contents.extents.unknown(start, end)[0][0]

    async def _fetch(self, offset: int) -> bool:
        """Fetch one page. False: it did not add to what was known, because the file had changed."""
        before = self._contents.inode.data_version
        reply = await self._ask(offset)
        page = reply.body
        end = None if page.eof else page.extents[-1].end_bytes
        known = self._contents.learn_page(page.inode, page.extents, offset, end)
        self._contents.learn(page.inode, reply.payload)
        return known and before == self._contents.inode.data_version

    async def _ask(self, offset: int) -> Answer[ExtentMap]:
        request = GetExtents(self._contents.inode.ino, offset, FILE_SIZE_BYTES_MAX - offset, _PAGE_EXTENTS)
        reply = await self._metadata.read(GET_EXTENTS, request)
        if not reply.body.extents and not reply.body.eof:
            raise PosixError(errno.EIO, "an empty page of extents that is not the last")
        return reply
