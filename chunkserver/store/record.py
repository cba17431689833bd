"""The format of a record, which holds one chunk in a segment file. Pure: bytes in, values out.

::

    offset 0         header (fixed, below), then 8 bytes for each 64 KiB block, then zeros up to 4096
    data_offset      the chunk's bytes, then zeros up to 4096

The record of a fragment has a tail in place of the last zeros before ``data_offset``, if there is space. It has the
hashes of all fragments, then place, k, m and the length of the chunk, and a checksum over all this and the chunk's id.
Only a rescue without metadata uses it. Versions that do not know it ignore these bytes.

A record begins at a multiple of 4096 and describes itself completely, so that the index can be rebuilt from segments
alone. It also says where it lies: if a user stores a segment file in the filesystem, the records inside that chunk's
bytes are not taken for records. The header lies within one sector, so a crash leaves it whole or absent.

The header has a checksum, and the chunk's hash. The hash verifies the block hashes, and these verify the data. Zeros at
the end of a page are not verified, and have no meaning.
"""

import enum
import struct
from typing import Final

import msgspec
import xxhash
from msgspec.structs import astuple, replace

from shoalfs.base.buffers import Buffer
from shoalfs.base.checksum import BLOCK_HASH_BYTES, CHUNK_HASH_BYTES, block_count
from shoalfs.base.errors import ChunkCorrupt
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.base.limits import BLOCK_BYTES, CHUNK_BYTES_MAX, RECORD_ALIGN_BYTES

MAGIC: Final = b"SHOALCHK"
FORMAT: Final = 1
_FIELDS: Final = struct.Struct("<8sHBxIQ16sQQQI16sQ")
_CHECKSUM: Final = struct.Struct("<Q")
HEADER_BYTES: Final = _FIELDS.size + _CHECKSUM.size
_TAIL: Final = struct.Struct("<8sBBBxI")
_TAIL_MAGIC: Final = b"SHOALFRG"
_SECTOR_BYTES: Final = 512
_SHORT_HEAD_CHUNK_BYTES_MAX: Final = (RECORD_ALIGN_BYTES - HEADER_BYTES) // BLOCK_HASH_BYTES * BLOCK_BYTES

assert HEADER_BYTES <= _SECTOR_BYTES


class State(enum.IntEnum):
    LIVE = 1
    DEAD = 2  # deleted: its data may have been punched out


class Header(msgspec.Struct, frozen=True):
    """The header of a record.

    ``segment`` and ``position_bytes`` say where the record lies. ``ino`` and ``offset_bytes`` say where the file has
    the chunk; they are kept for a rescue without the metadata service. The fields are in their order on disk.
    """

    state: State
    segment: int
    position_bytes: int
    cluster_id: bytes
    chunk: ChunkId
    ino: InodeId
    offset_bytes: int
    chunk_bytes: int
    chunk_hash: bytes
    stored_ns: int

    @property
    def data_offset(self) -> int:
        return data_offset(self.chunk_bytes)

    @property
    def record_bytes(self) -> int:
        return record_bytes(self.chunk_bytes)

    def dead(self) -> Header:
        return replace(self, state=State.DEAD)


def aligned(size_bytes: int) -> int:
    return -(-size_bytes // RECORD_ALIGN_BYTES) * RECORD_ALIGN_BYTES


def data_offset(chunk_bytes: int) -> int:
    """Where a chunk's bytes begin in its record."""
    return aligned(HEADER_BYTES + block_count(chunk_bytes) * BLOCK_HASH_BYTES)


def record_bytes(chunk_bytes: int) -> int:
    """The whole record's length, a multiple of RECORD_ALIGN_BYTES."""
    head_bytes = RECORD_ALIGN_BYTES if chunk_bytes <= _SHORT_HEAD_CHUNK_BYTES_MAX else data_offset(chunk_bytes)
    return head_bytes + chunk_bytes + -chunk_bytes % RECORD_ALIGN_BYTES


def encode(header: Header) -> bytes:
    """HEADER_BYTES bytes. Written in place, those of :meth:`Header.dead` mark a record as deleted."""
    fields = _FIELDS.pack(MAGIC, FORMAT, *astuple(header))
    return fields + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(fields))


def head(header: Header, hashes: bytes, fragment: Fragment | None = None) -> bytes:
    """All of the record before its data."""
    assert len(hashes) == block_count(header.chunk_bytes) * BLOCK_HASH_BYTES
    begun, size_bytes = encode(header) + hashes, aligned(HEADER_BYTES + len(hashes))
    tail = b"" if fragment is None else _tail(header.chunk, fragment)
    if len(begun) + len(tail) > size_bytes:
        tail = b""
    return begun.ljust(size_bytes - len(tail), b"\0") + tail


def _tail(chunk: ChunkId, fragment: Fragment) -> bytes:
    fields = _TAIL.pack(_TAIL_MAGIC, fragment.place, fragment.data, fragment.parity, fragment.chunk_bytes)
    return fragment.hashes + fields + _CHECKSUM.pack(_tail_checksum(chunk, fragment.hashes, fields))


def _tail_checksum(chunk: ChunkId, hashes: bytes, fields: bytes) -> int:
    return xxhash.xxh3_64_intdigest(chunk.to_bytes(8, "little") + hashes + fields)


def fragment_in(head_bytes: Buffer, header: Header) -> Fragment | None:
    """The fragment that a record's head describes; None if there is none, or its checksum is wrong."""
    end = len(head_bytes) - _TAIL.size - _CHECKSUM.size
    if len(head_bytes) != header.data_offset:
        return None
    fields = bytes(head_bytes[end : end + _TAIL.size])
    magic, place, data, parity, chunk_bytes = _TAIL.unpack(fields)
    hashes = bytes(head_bytes[max(0, end - (data + parity) * CHUNK_HASH_BYTES) : end])
    (checksum,) = _CHECKSUM.unpack_from(head_bytes, end + _TAIL.size)
    if magic != _TAIL_MAGIC or checksum != _tail_checksum(header.chunk, hashes, fields):
        return None
    found = Fragment(place, data, parity, chunk_bytes, hashes)
    return found if found.fits(header.chunk_bytes) and found.hash == header.chunk_hash else None


def block_hashes_in(head_bytes: bytes | memoryview, chunk_bytes: int) -> bytes:
    """The block hashes in a record's head."""
    return bytes(head_bytes[HEADER_BYTES : HEADER_BYTES + block_count(chunk_bytes) * BLOCK_HASH_BYTES])


def looks_unwritten(page: bytes | memoryview) -> bool:
    """Whether the sector of a header was never written."""
    return not any(page[:_SECTOR_BYTES])


def decode(data: Buffer, *, segment: int, position_bytes: int, cluster_id: bytes) -> Header:
    """The header at the start of ``data``, which was read at this place.

    Raises ChunkCorrupt: no header, damaged, of another place or cluster, or of an unknown format.
    """
    if len(data) < HEADER_BYTES:
        raise ChunkCorrupt("the file ends inside the header")
    fields = bytes(data[: _FIELDS.size])
    if fields[: len(MAGIC)] != MAGIC:
        raise ChunkCorrupt("no header")
    (checksum,) = _CHECKSUM.unpack_from(data, _FIELDS.size)
    if checksum != xxhash.xxh3_64_intdigest(fields):
        raise ChunkCorrupt("the header does not match its checksum")
    _, form, state, in_segment, position, cluster, chunk, ino, offset, length, digest, stored = _FIELDS.unpack(fields)
    if form != FORMAT:
        raise ChunkCorrupt(f"format {form} is unknown")
    if (in_segment, position) != (segment, position_bytes):
        raise ChunkCorrupt(f"the record belongs to segment {in_segment}, offset {position}")
    if cluster != cluster_id:
        raise ChunkCorrupt(f"the record belongs to cluster {cluster.hex()}")
    if state not in (State.LIVE, State.DEAD) or not 0 < length <= CHUNK_BYTES_MAX:
        raise ChunkCorrupt("a field is out of range")
    return Header(
        State(state),
        segment,
        position_bytes,
        cluster,
        ChunkId(chunk),
        InodeId(ino),
        offset,
        length,
        digest,
        stored,
    )
