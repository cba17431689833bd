"""Writes new records and enters them in the index: steps 2 and 3 of a PUT (chunk_store.py), for one chunk or many.

The records of a batch lie side by side, and share one place in a segment, one write and one commit of the index.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final

import msgspec

from shoalfs.base.buffers import Buffer
from shoalfs.base.checksum import chunk_hash
from shoalfs.base.errors import BadMessage, ChunkConflict, ChunkCorrupt
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.base.limits import CHUNK_BYTES_MAX, RECORD_ALIGN_BYTES
from shoalfs.chunkserver.store import record
from shoalfs.chunkserver.store.direct_io import in_one_buffer, lie_in_pages
from shoalfs.chunkserver.store.index import Addition, Index, IndexDamaged, Row, pack_key, pack_row
from shoalfs.chunkserver.store.saved_rows import SavedRows
from shoalfs.chunkserver.store.segments import RecordSlot, Segments

_ZEROS: Final = memoryview(bytes(RECORD_ALIGN_BYTES))


class NewChunk(msgspec.Struct):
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
        """Check the chunk's length, and that the ``hashes`` of its blocks give its hash; then keep them.

        Raises BadMessage, and ChunkCorrupt if they do not.
        """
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
    """Appends chunks to segments, and enters them in the index.

    Thread-safe. ``withdraw`` frees the place of a record that is not stored.
    """

    cluster_id: bytes
    index: Index
    segments: Segments
    saved: SavedRows
    clock_ns: Callable[[], int]
    withdraw: Callable[[RecordSlot], None]

    def append(self, chunks: Sequence[NewChunk], *, large: bool = False, replaces: Row | None = None) -> set[int]:
        """Store verified chunks. Returns the segments that have them; another PUT may have been first.

        ``large``: write them past the page cache. ``replaces`` is for a single chunk. Raises ChunkConflict if other
        bytes were first. Raises OSError and IndexDamaged; then none is stored.
        """
        sizes_bytes = [new.record_bytes for new in chunks]
        place = self.segments.allocate(sum(sizes_bytes), large=large)
        try:
            rows = self._write(chunks, place)
            watermark = self.segments.watermarks()[place.segment]
            earlier = self.index.add(Addition(place.segment, rows, place.size_bytes, watermark, replaces))
        except OSError, IndexDamaged:
            self.withdraw(place)
            raise
        if not earlier:
            self._finish(place, rows)
            return {place.segment}
        for at, part in enumerate(self.segments.split(place, sizes_bytes)):
            if at in earlier:
                self.withdraw(part)
            else:
                self._finish(part, [rows[at]])
        for at, row in earlier.items():
            if row.chunk_hash != chunks[at].chunk_hash:
                raise ChunkConflict(f"chunk {chunks[at].chunk:#x} is here with other bytes")
        return {earlier.get(at, place).segment for at in range(len(chunks))}

    def _finish(self, place: RecordSlot, rows: Sequence[tuple[bytes, bytes]]) -> None:
        self.saved.add_packed(place.segment, b"".join(chain.from_iterable(rows)), place.size_bytes)
        self.segments.finish(place)

    def _write(self, chunks: Sequence[NewChunk], place: RecordSlot) -> list[tuple[bytes, bytes]]:
        """Write the records of these chunks. Returns their keys and values for the index."""
        rows = []
        buffers: list[Buffer] = []
        segment, position_bytes, stored_ns, live = (
            place.segment,
            place.position_bytes,
            self.clock_ns(),
            record.State.LIVE,
        )
        for new in chunks:
            header = record.Header(
                live,
                segment,
                position_bytes,
                self.cluster_id,
                new.chunk,
                new.ino,
                new.offset_bytes,
                new.chunk_bytes,
                new.chunk_hash,
                stored_ns,
            )
            head = (
                record.encode(header) + new.hashes
                if new.fragment is None
                else record.head(header, new.hashes, new.fragment)
            )
            buffers += head, _ZEROS[: -len(head) % RECORD_ALIGN_BYTES]
            buffers += new.data
            buffers.append(_ZEROS[: -new.chunk_bytes % RECORD_ALIGN_BYTES])
            rows.append(
                (pack_key(new.chunk), pack_row(segment, position_bytes, new.chunk_bytes, stored_ns, new.chunk_hash))
            )
            position_bytes += new.record_bytes
        is_copied = place.direct and len(chunks) > 1 and not lie_in_pages([new.chunk_bytes for new in chunks])
        self.segments.write(place, [in_one_buffer(buffers)] if is_copied else buffers)
        return rows
