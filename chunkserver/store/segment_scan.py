"""Scans a segment from an offset on, and returns what it finds, in order: records, damage, gaps.

It knows the record format, not the index: :mod:`~shoalfs.chunkserver.store.recovery` decides what to do with the
result.

A gap begins where a header should be and the sector was never written: the machine stopped while the record was
written, or the record was withdrawn. No receipt was given for anything in a gap, because an fdatasync that covered the
data would have covered the header, too. Damage begins where a header should be and something else is. Both end at the
next valid header. Inside a gap, a page that begins with the magic number but is no valid header begins damage.

Known limit: a record behind a gap whose first eight bytes have rotted is taken for part of the gap.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from shoalfs.base.checksum import damaged_block, hashes_fit
from shoalfs.base.errors import ChunkCorrupt
from shoalfs.base.limits import BLOCK_BYTES, MIB, RECORD_ALIGN_BYTES
from shoalfs.chunkserver.store import record
from shoalfs.chunkserver.store.disk import Disk

_SEARCH_BYTES: Final = 1 * MIB  # read at a time in the search for the next header
_VERIFY_BLOCKS: Final = 16  # read at a time while verifying: bounds memory


@dataclass(frozen=True, slots=True)
class Found:
    """A valid header. Its data is not verified; ``whole``: the file is long enough for it."""

    header: record.Header
    whole: bool


@dataclass(frozen=True, slots=True)
class Gap:
    position_bytes: int
    end_bytes: int


@dataclass(frozen=True, slots=True)
class Damage:
    position_bytes: int
    end_bytes: int
    reason: str


@dataclass(frozen=True, slots=True)
class Segment:
    """One segment file, open for reading."""

    disk: Disk
    fd: int
    number: int
    cluster_id: bytes
    size_bytes: int

    def header(self, position: int, page: bytes | memoryview) -> record.Header:
        """Decode the header of the record at this position. Raises ChunkCorrupt."""
        return record.decode(page, segment=self.number, position_bytes=position, cluster_id=self.cluster_id)

    def read(self, position: int, length: int) -> memoryview:
        buffer = bytearray(length)
        return memoryview(buffer)[: self.disk.preadv(self.fd, [buffer], position)]


def walk(segment: Segment, position: int) -> Iterator[Found | Gap | Damage]:
    """What is in the segment from ``position`` (where a record begins) to its end. Raises OSError."""
    while position < segment.size_bytes:
        item: Found | Gap | Damage
        page = segment.read(position, RECORD_ALIGN_BYTES)
        try:
            header = segment.header(position, page)
        except ChunkCorrupt as bad:
            in_gap = record.looks_unwritten(page)
            end = _next_start(segment, position + RECORD_ALIGN_BYTES, in_gap=in_gap)
            item = Gap(position, end) if in_gap else Damage(position, end, str(bad))
            position = end
        else:
            item = Found(header, position + header.record_bytes <= segment.size_bytes)
            position += header.record_bytes
        yield item


def _next_start(segment: Segment, position: int, *, in_gap: bool) -> int:
    """Where the next record begins, or after a gap also the next damaged header; else the end of the file."""
    while position < segment.size_bytes:
        window = segment.read(position, _SEARCH_BYTES)
        for at in range(0, len(window), RECORD_ALIGN_BYTES):
            page = window[at : at + RECORD_ALIGN_BYTES]
            if bytes(page[: len(record.MAGIC)]) == record.MAGIC and (
                in_gap or _is_header(segment, position + at, page)
            ):
                return position + at
        position += _SEARCH_BYTES
    return segment.size_bytes


def _is_header(segment: Segment, position: int, page: memoryview) -> bool:
    try:
        segment.header(position, page)
    except ChunkCorrupt:
        return False
    return True


def check_data(segment: Segment, header: record.Header) -> str:
    """Read the whole record and compare every hash. Returns what is wrong; empty if nothing is. Raises OSError."""
    head = segment.read(header.position_bytes, header.data_offset)
    hashes = record.block_hashes_in(head, header.chunk_bytes)
    if not hashes_fit(hashes, header.chunk_bytes, header.chunk_hash):
        return "the block hashes do not match the chunk's hash"
    start = header.position_bytes + header.data_offset
    step = _VERIFY_BLOCKS * BLOCK_BYTES
    for offset in range(0, header.chunk_bytes, step):
        length = min(step, header.chunk_bytes - offset)
        data = segment.read(start + offset, length)
        if len(data) < length:
            return "the file ends inside the data"
        block = damaged_block(data, hashes, offset // BLOCK_BYTES)
        if block is not None:
            return f"block {block} does not match its hash"
    return ""
