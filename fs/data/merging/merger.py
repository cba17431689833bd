"""Merger: decides which writes to one file become inline extents, and stores these as chunks later.

It rewrites no chunk: the leader decides that (`mds/space/compaction.py`).

Order of a merge: the bytes of the extents are stored as one chunk, durably; MERGE_EXTENTS
replaces the extents with it, if they are still current. After a crash before the last step the new chunk is garbage.
No lock is held: programs go on writing.
"""

from collections.abc import Callable, Sequence

from shoalfs.base.errors import ShoalError
from shoalfs.base.limits import INLINE_BYTES_MAX, MERGED_BYTES_MAX
from shoalfs.fs.base.interfaces import Metadata
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.fs.data.committed_state import CommittedState
from shoalfs.fs.data.extent_fetcher import ExtentFetcher
from shoalfs.fs.data.extent_map import Span
from shoalfs.fs.data.merging import tail
from shoalfs.fs.data.pending_writes import Unit
from shoalfs.mds.messages import Committed, Extent, MergeExtents, Op


class Merger:
    """Chooses and merges the inline extents of one file.

    ``watch_tail`` asks for :attr:`tail` to be merged in a while; False: too many files wait for that.
    """

    def __init__(
        self,
        metadata: Metadata,
        writer: ChunkWriter,
        contents: CommittedState,
        fetcher: ExtentFetcher,
        watch_tail: Callable[[], bool],
    ) -> None:
        self.tail = tail.Tail()
        self._metadata = metadata
        self._writer = writer
        self._contents = contents
        self._fetcher = fetcher
        self._watch_tail = watch_tail
        self._ragged: tuple[int, int] | None = None

    def as_inline(self, units: Sequence[Unit], *, append: bool) -> Extent | None:
        """The inline extent that can be committed in the place of these units, if they are one small write that makes
        the file longer and leaves no gap. Writes elsewhere would find no neighbours to be merged with."""
        inode = self._contents.inode
        if len(units) != 1 or self._contents.is_inline or not self._metadata.voters:
            return None
        (unit,) = units
        is_small = unit.payload_bytes <= min(inode.inline_bytes_max, INLINE_BYTES_MAX)
        if not is_small or len(unit.parts) != 1 or unit.stored is not None:
            return None
        (part,) = unit.parts
        if not append and not part.offset_bytes <= inode.size_bytes < part.end_bytes:
            return None
        pool = next((pool for pool in self._metadata.map.pools if pool.id == inode.pool), None)
        if pool is None or not tail.is_as_durable(self._metadata.voters, pool):
            return None
        return tail.inline_extent(part.offset_bytes, part.data) if self._watch_tail() and self.tail.has_room else None

    def linked(self, last: Extent) -> None:
        """A commit of this client has ended with this extent."""
        if last.is_inline:
            self.tail.add(last)
            self._watch_tail()
            if tail.is_due(self._contents.inode, last):
                self._ragged = max(0, last.offset_bytes - MERGED_BYTES_MAX), last.end_bytes + MERGED_BYTES_MAX

    def ragged(self) -> tuple[int, int] | None:
        """The range to check for inline extents, if commits since the last call have made many more."""
        around, self._ragged = self._ragged, None
        return around

    async def merge(self, start: int, end: int) -> int:
        """As :meth:`shoalfs.fs.data.file_flushes.FileFlushes.merge`."""
        own, count = self.tail.within(start, end), 0
        for run in tail.runs(await self._spans(start, end)):
            count += await self._replace(run, [memoryview(b"".join(piece.data for piece in run))])
        self.tail.remove(own)
        return count

    async def _spans(self, start: int, end: int) -> Sequence[Span]:
        found = await self._fetcher.committed(start, min(end, self._contents.inode.size_bytes))
        return () if isinstance(found, bytes) else found

    async def _replace(self, pieces: Sequence[Extent], payload: Sequence[memoryview]) -> int:
        """Replace adjacent extents with one chunk that has their bytes, and return their number. Raises LayoutConflict
        if they are no longer current."""
        inode, offset = self._contents.inode, pieces[0].offset_bytes
        length = sum(map(len, payload))
        assert length == pieces[-1].end_bytes - offset, pieces
        stored = None
        try:
            stored = await self._writer.store(inode, offset, payload, durable=True)
            extent = Extent(offset, length, stored.chunk, 0, length, stored.chunk_hash, stored.fragments)
            request = MergeExtents(inode.ino, tuple(piece.without_data() for piece in pieces), extent, stored.receipts)
            reply = await self._metadata.mutate(Op.MERGE_EXTENTS, request, Committed)
        except ShoalError:
            self._contents.forget()
            self._writer.discards.add([stored.chunk] if stored else ())
            raise
        self._writer.committed(stored)
        self._contents.merged(reply, pieces, extent)
        return len(pieces)
