"""CommittedReads: reads the committed bytes of a file, from its inode or from chunks.

A read first finds the extents of its range (`fs/data/extent_fetcher.py`), then fetches their chunks in parallel
(`fs/chunks/chunk_reader.py`), and fills the holes with zeros. Chunks never change, but the file may get others
meanwhile, so a failed read looks its extents up again before it gives up.
"""

import errno
import logging
from collections import Counter
from functools import partial
from typing import Final, NamedTuple

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT
from shoalfs.fs.base.backoff import NoLongerWanted, while_wanted
from shoalfs.fs.base.gather import all_of, settle_all
from shoalfs.fs.base.interfaces import Metadata
from shoalfs.fs.chunks.chunk_reader import ChunkReader
from shoalfs.fs.data.committed_state import CommittedState
from shoalfs.fs.data.extent_fetcher import ExtentFetcher
from shoalfs.fs.data.extent_map import Span
from shoalfs.fs.data.read_merge import clear, extents_of, gaps_in, join, place
from shoalfs.mds.messages import Extent

log = logging.getLogger("shoal.fs.committed_reads")

REPLACED_S_MAX: Final = 120.0  # how long a read follows a range that keeps being replaced; a mount has no limit
_FILLS_MAX: Final = 128  # extents of one read at a time (fewer large ones), so that others do not wait behind a model

_Failures = dict[ChunkId, ShoalError]


class _Located(NamedTuple):
    """The inline bytes or the spans of a range, and the size of the file in the same version."""

    found: bytes | list[Span]
    size_bytes: int

    @property
    def chunks(self) -> set[ChunkId]:
        return set() if isinstance(self.found, bytes) else {one.chunk for one in extents_of(self.found)}


class CommittedReads:
    """Reads the committed bytes of one file.

    ``contents`` is what the mount knows of the file; ``fetcher`` requests the rest.
    """

    def __init__(
        self,
        metadata: Metadata,
        reader: ChunkReader,
        counters: Counter[str],
        contents: CommittedState,
        fetcher: ExtentFetcher,
    ) -> None:
        self._metadata = metadata
        self._reader = reader
        self._counters = counters
        self._contents = contents
        self._fetcher = fetcher
        self.known = fetcher.known

    async def read(self, start: int, end: int, into: memoryview | None = None) -> Buffer:
        """Return the bytes [start, end), with zeros for holes; fewer if the version that was read ends before.

        If ``into`` is given, they are its beginning. Raises PosixError(EIO).

        If a chunk cannot be read, the known extents may be outdated (the chunk was replaced and deleted), or the
        cluster map may be. Both are fetched again. The read fails only for a chunk that the range still has then.
        """
        read = self._read if into is None else partial(self._read_into, into)
        located = await self._locate(start, end)
        data = await read(start, end, located)
        deadline_s = None  # there is no deadline until the first repetition
        while isinstance(data, dict):
            self._contents.forget()
            before, located = located, await self._locate(start, end)
            if deadline_s is None:
                deadline_s = trio.current_time() + REPLACED_S_MAX
            elif (error := self._final_error(data, located, deadline_s)) is not None:
                log.error("inode %d, bytes %d to %d cannot be read: %s", self._contents.inode.ino, start, end, error)
                raise PosixError(errno.EIO, str(error))
            self._counters["reads_repeated"] += 1
            await self._metadata.refresh_map()
            if located.size_bytes < min(end, before.size_bytes):
                # The kernel fills a short reply with zeros if the file was recalled meanwhile. This read began before
                # the truncation, and the chunks stay for a while.
                data = await read(start, end, before)
            if isinstance(data, dict):
                data = await read(start, end, located)
        return data

    def _final_error(self, failures: _Failures, present: _Located, deadline_s: float) -> ShoalError | None:
        """Return the error with which the read fails, or None if another attempt may succeed."""
        is_late = trio.current_time() > deadline_s and not self._metadata.outages.is_hard
        linked = present.chunks
        errors = (error for chunk, error in failures.items() if is_late or chunk in linked)
        return next((error for error in errors if not isinstance(error, NoLongerWanted)), None)

    async def _locate(self, start: int, end: int) -> _Located:
        """Find the inline bytes or the extents of a range, asking the leader if they are not cached."""
        found = await self._fetcher.current(start, end)
        return _Located(found, self._contents.inode.size_bytes)

    async def _read(self, start: int, end: int, located: _Located) -> Buffer | _Failures:
        """Fetch the located bytes and join them, or return the error of each chunk that failed."""
        end = max(start, min(end, located.size_bytes))
        if isinstance(located.found, bytes):
            return join(start, end, [(start, located.found)])
        extents = extents_of(located.found)
        with while_wanted(partial(self._are_linked, start, end, extents)):
            read = await settle_all([partial(self._reader.read, extent) for extent in extents])
        failures = {one.chunk: got for one, got in zip(extents, read, strict=True) if isinstance(got, ShoalError)}
        return failures or join(start, end, list(place(extents, read)))

    async def _read_into(self, into: memoryview, start: int, end: int, located: _Located) -> Buffer | _Failures:
        """Fetch the located bytes into a buffer, or return the error of each chunk that failed."""
        end = max(start, min(end, located.size_bytes))
        if isinstance(located.found, bytes):
            into[: len(located.found)] = located.found
            clear(into[len(located.found) : end - start])
            return into[: end - start]
        extents = extents_of(located.found)
        parts = [(one.offset_bytes, into[one.offset_bytes - start :][: one.length_bytes]) for one in extents]
        for low, high in gaps_in(parts, start, end):
            clear(into[low - start : high - start])
        each_bytes = max([CHUNK_BYTES_DEFAULT, *(one.length_bytes for one in extents)])
        fill = partial(self._reader.read_into, bypasses_cache=self.fills_window(end - start))
        calls = [partial(fill, one, part) for one, (_, part) in zip(extents, parts, strict=True)]
        with while_wanted(partial(self._are_linked, start, end, extents)):
            read = await settle_all(calls, _FILLS_MAX * CHUNK_BYTES_DEFAULT // each_bytes or 1)
        failures = {one.chunk: got for one, got in zip(extents, read, strict=True) if isinstance(got, ShoalError)}
        return failures or into[: end - start]

    async def read_extent(self, extent: Extent) -> list[memoryview]:
        """The bytes of an extent, also of one that the file no longer has. Raises ShoalError."""
        return await self._reader.read(extent)

    def fills_window(self, size_bytes: int) -> bool:
        """As :meth:`ChunkReader.fills_window`. Such a read into a buffer bypasses the cache."""
        return self._reader.fills_window(size_bytes)

    def wide_bytes(self, offset_bytes: int) -> int:
        """As :meth:`ReadEngine.wide_bytes` for the chunk with this byte; 0 if that is not known."""
        extent = self._contents.extents.covering(offset_bytes, offset_bytes + 1)
        return 0 if extent is None or extent.chunk_bytes <= CHUNK_BYTES_DEFAULT else self._reader.wide_bytes(extent)

    async def _are_linked(self, start: int, end: int, extents: list[Extent]) -> bool:
        """Whether this range of the file still has their chunks. A merge replaces chunks without any recall."""
        self._contents.forget()
        linked = (await self._locate(start, end)).chunks
        return all(one.chunk in linked for one in extents)

    async def extents(self, start: int, end: int) -> list[Extent]:
        """The extents in this range, cut to it; all are of the version that is known when this returns. Raises
        ShoalError."""
        found = await self._fetcher.committed(start, end)
        return [] if isinstance(found, bytes) else extents_of(found)

    async def cold_window_bytes(self, start: int, end: int) -> int:
        """How far to read ahead of this read, if it is from an object store; else 0. Waits only if the cluster has one,
        and the extents are not known yet."""
        inode = self._contents.inode
        if not self._reader.has_cold or self._contents.is_inline or start >= inode.size_bytes:
            return 0
        found = await self._fetcher.current(start, start + 1)
        extent = None if isinstance(found, bytes) else next(iter(extents_of(found)), None)
        if extent is None or not self._reader.is_cold(extent.chunk):
            return 0
        return self._reader.cold.window_bytes(inode.ino, is_last=end >= inode.size_bytes)

    async def prefetch(self, start: int, end: int) -> None:
        """Fetch committed bytes into the cache. This is a hint: if it fails, the next read fetches them."""
        if start >= self._contents.inode.size_bytes:
            return
        try:
            extents = await self.extents(start, end := min(end, self._contents.inode.size_bytes))
            with while_wanted(partial(self._are_linked, start, end, extents)):
                await all_of([partial(self._reader.fetch, extent, is_ahead=True) for extent in extents])
        except ShoalError as error:
            self._counters["prefetches_failed"] += 1
            log.debug("readahead of inode %d failed: %s", self._contents.inode.ino, error)
