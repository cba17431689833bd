"""Writes new records and enters them in the index: steps 2 and 3 of a PUT (chunk_store.py), for one chunk or many.

The records of a batch lie side by side, and share one place in a segment, one write and one commit of the index.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from shoalfs.base.buffers import Buffer
from shoalfs.base.checksum import chunk_hash
from shoalfs.base.errors import BadMessage, ChunkCorrupt
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.base.limits import CHUNK_BYTES_MAX
from shoalfs.chunkserver.store import record
from shoalfs.chunkserver.store.direct_io import in_one_buffer
from shoalfs.chunkserver.store.index import Addition, Index, IndexDamaged, Row, row_of
from shoalfs.chunkserver.store.saved_rows import SavedRows
from shoalfs.chunkserver.store.segments import RecordSlot, Segments


@dataclass(slots=True)
class NewChunk:
    """A chunk to store. :meth:`verify` sets the last three fields."""

    chunk: ChunkId
    ino: InodeId
    offset_bytes: int
    data: Sequence[Buffer]
    chunk_hash: bytes
    fragment: Fragment | None = None
    hashes: bytes = b""
    chunk_bytes: int = 0
    record_bytes: int = 0

    def verify(self, hashes: bytes) -> None:
        """``hashes``: of the blocks of ``data``. Raises BadMessage, and ChunkCorrupt if they do not match the hash."""
        length, fragment = sum(map(len, self.data)), self.fragment
        if not 0 < length <= CHUNK_BYTES_MAX:
            raise BadMessage(f"a chunk has 1 to {CHUNK_BYTES_MAX} bytes, not {length}")
        if fragment is not None and (not fragment.fits(length) or fragment.hash != self.chunk_hash):
            raise BadMessage(f"chunk {self.chunk:#x} is not the fragment that it is said to be")
        self.hashes, self.chunk_bytes, self.record_bytes = hashes, length, record.record_bytes(length)
        if chunk_hash(self.hashes) != self.chunk_hash:
            raise ChunkCorrupt(f"the bytes that arrived for chunk {self.chunk:#x} do not match their hash")


@dataclass(frozen=True)
class Appender:
    """Thread-safe. ``withdraw`` frees the place of a record that is not stored."""

    cluster_id: bytes
    index: Index
    segments: Segments
    saved: SavedRows
    clock_ns: Callable[[], int]
    withdraw: Callable[[RecordSlot], None]

    def append(self, chunks: Sequence[NewChunk], *, large: bool = False, replaces: Row | None = None) -> list[Row]:
        """Store verified chunks. Returns the row of each in the index: its own, or that of a PUT that was first.

        ``large``: write them past the page cache. ``replaces`` is for a single chunk. Raises OSError and IndexDamaged;
        then none is stored.
        """
        sizes_bytes = [new.record_bytes for new in chunks]
        place = self.segments.allocate(sum(sizes_bytes), large=large)
        try:
            rows = self._write(chunks, place)
            watermark = self.segments.watermarks()[place.segment]
            pairs = [(new.chunk, row) for new, row in zip(chunks, rows, strict=True)]
            winners = self.index.add([Addition(chunk, row, watermark, replaces) for chunk, row in pairs])
        except (OSError, IndexDamaged):
            self.withdraw(place)
            raise
        if winners == rows:
            self.saved.add_all(place.segment, pairs, place.size_bytes)
            self.segments.finish(place)
            return winners
        for (chunk, row), part, winner in zip(pairs, self.segments.split(place, sizes_bytes), winners, strict=True):
            if winner == row:
                self.saved.add(chunk, row)
                self.segments.finish(part)
            else:
                self.withdraw(part)
        return winners

    def _write(self, chunks: Sequence[NewChunk], place: RecordSlot) -> list[Row]:
        rows: list[Row] = []
        buffers: list[Buffer] = []
        position_bytes, stored_ns = place.position_bytes, self.clock_ns()
        for new in chunks:
            header = record.Header(
                record.State.LIVE,
                place.segment,
                position_bytes,
                self.cluster_id,
                new.chunk,
                new.ino,
                new.offset_bytes,
                new.chunk_bytes,
                new.chunk_hash,
                stored_ns,
            )
            head = record.head(header, new.hashes, new.fragment)
            buffers += [head, *new.data, bytes(new.record_bytes - len(head) - new.chunk_bytes)]
            position_bytes += new.record_bytes
            rows.append(row_of(header))
        self.segments.write(place, [in_one_buffer(buffers)] if place.direct and len(chunks) > 1 else buffers)
        return rows
