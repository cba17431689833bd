"""Writes new records and enters them in the index: steps 2 and 3 of a PUT (chunk_store.py), for one chunk or many.

Records that lie side by side share one write, and all share one commit of the index.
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

        ``large`` and ``replaces`` are for a single chunk. Raises OSError and IndexDamaged; then none is stored.
        """
        places: list[RecordSlot] = []
        try:
            for new in chunks:
                places.append(self.segments.allocate(new.record_bytes, large=large))
            rows = self._write(chunks, places)
            watermarks = {number: self.segments.watermark(number) for number in {row.segment for row in rows}}
            pairs = zip(chunks, rows, strict=True)
            winners = self.index.add(
                [Addition(new.chunk, row, watermarks[row.segment], replaces) for new, row in pairs]
            )
        except (OSError, IndexDamaged):
            for place in reversed(places):  # so that the segment ends where it did
                self.withdraw(place)
            raise
        for new, place, row, winner in zip(chunks, places, rows, winners, strict=True):
            if winner == row:
                self.saved.add(new.chunk, row)
                self.segments.finish(place)
            else:
                self.withdraw(place)
        return winners

    def _write(self, chunks: Sequence[NewChunk], places: Sequence[RecordSlot]) -> list[Row]:
        rows: list[Row] = []
        buffers: list[Buffer] = []
        first, size_bytes = places[0], 0
        for new, place in zip(chunks, places, strict=True):
            if place.segment != first.segment or place.position_bytes != first.position_bytes + size_bytes:
                self.segments.write(first._replace(size_bytes=size_bytes), buffers)
                first, size_bytes, buffers = place, 0, []
            header = record.Header(
                record.State.LIVE,
                place.segment,
                place.position_bytes,
                self.cluster_id,
                new.chunk,
                new.ino,
                new.offset_bytes,
                new.chunk_bytes,
                new.chunk_hash,
                self.clock_ns(),
            )
            head = record.head(header, new.hashes, new.fragment)
            buffers += [head, *new.data, bytes(place.size_bytes - len(head) - new.chunk_bytes)]
            size_bytes += place.size_bytes
            rows.append(row_of(header))
        self.segments.write(first._replace(size_bytes=size_bytes), buffers)
        return rows
