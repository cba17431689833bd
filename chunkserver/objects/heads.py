"""The format of a data object, and of the list of its records.

A data object holds records as a segment does (chunkserver/store/record.py), one after the other from its start; its
number stands for the segment's. So it describes itself completely.

Beside it lies the object with the heads of its records: what stands before the data in each of them. With that at hand,
a read fetches data only, and an index is rebuilt without reading any. Layout::

    8    magic
    8    xxh3-64 of the rest, little-endian
    rest the heads one after the other, compressed with zlib

If the data object is compressed (frames.py) the magic is another one, and the heads follow, inside of what zlib packs,
the number of borders between frames and these borders, 4 bytes each.
"""

import struct
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import xxhash

from shoalfs.base.checksum import damaged_block, hashes_fit
from shoalfs.base.errors import ChunkCorrupt
from shoalfs.base.fragments import Fragment
from shoalfs.base.limits import CHUNK_BYTES_MAX, MIB
from shoalfs.chunkserver.objects import frames
from shoalfs.chunkserver.store import record
from shoalfs.chunkserver.store.index import Row, row_of

OBJECT_BYTES_MAX: Final = 64 * MIB  # of data in an object with more than one record; the heads come on top
RECORDS_MAX: Final = 4_096  # in an object; each takes up to 8 KiB beside its data
WHOLE_BYTES_MAX: Final = 2 * OBJECT_BYTES_MAX  # more than any object has
_MAGIC: Final = b"SHOALHDS"
_MAGIC_COMPRESSED: Final = b"SHOALHDZ"
_FIELDS: Final = struct.Struct("<8sQ")
_HEADS_BYTES_MAX: Final = 2 * OBJECT_BYTES_MAX + record.data_offset(CHUNK_BYTES_MAX)
_OBJECTS_PER_FOLDER: Final = 4096


class Head(NamedTuple):
    """What is known of a record without its data. ``borders``: of its object's frames, if that is compressed."""

    header: record.Header
    hashes: bytes
    fragment: Fragment | None
    borders: Sequence[int] = ()

    @property
    def row(self) -> Row:
        return row_of(self.header)


def data_name(number: int) -> str:
    return f"data/{_place(number)}"


def heads_name(number: int) -> str:
    return f"heads/{_place(number)}"


def _place(number: int) -> str:
    """Return an object's place in the bucket: in folders, so that large buckets can be listed in parallel."""
    return f"{number // _OBJECTS_PER_FOLDER:05x}/{number:08x}"


def number_in(name: str) -> int | None:
    """The number of a data object or of its heads; None for any other name."""
    last = name.rpartition("/")[2]
    try:
        number = int(last, 16)
    except ValueError:
        return None
    return number if name in (data_name(number), heads_name(number)) else None


def encode(heads: Sequence[bytes], borders: Sequence[int] = ()) -> bytes:
    """Encode the list of an object's records. ``heads`` are from :func:`record.head`, in the order of the records."""
    table = struct.pack(f"<I{len(borders)}I", len(borders), *borders) if borders else b""
    packed = zlib.compress(b"".join([table, *heads]))
    return _FIELDS.pack(_MAGIC_COMPRESSED if borders else _MAGIC, xxhash.xxh3_64_intdigest(packed)) + packed


def decode(data: bytes, *, number: int, cluster_id: bytes) -> Mapping[int, Head]:
    """Decode an object's heads, by the position of their records.

    Raises ChunkCorrupt if it is anything but the heads of this object.
    """
    try:
        borders, rest = _unpacked(data)
    except (ValueError, struct.error, zlib.error) as error:
        raise ChunkCorrupt(f"{heads_name(number)} is damaged: {error}") from error
    found: dict[int, Head] = {}
    position = 0
    while rest:
        head = found[position] = _head(rest, number, position, cluster_id)._replace(borders=borders)
        rest = rest[head.header.data_offset :]
        position += head.header.record_bytes
    if borders and (len(borders) - 1 != -(-position // frames.FRAME_BYTES) or borders[-1] > position):
        raise ChunkCorrupt(f"{heads_name(number)} is damaged: its frames do not fit its records")
    return found


def _unpacked(data: bytes) -> tuple[Sequence[int], memoryview]:
    """The borders and the heads. Raises ValueError, struct.error, zlib.error."""
    (magic, checksum), packed = _FIELDS.unpack_from(data), data[_FIELDS.size :]
    if magic not in (_MAGIC, _MAGIC_COMPRESSED) or checksum != xxhash.xxh3_64_intdigest(packed):
        raise ValueError("it does not match its checksum")
    rest = memoryview(zlib.decompressobj().decompress(packed, _HEADS_BYTES_MAX))
    if magic == _MAGIC:
        return (), rest
    (count,) = struct.unpack_from("<I", rest)
    if count > WHOLE_BYTES_MAX // frames.FRAME_BYTES:
        raise ValueError("it has too many frames")
    borders = struct.unpack_from(f"<{count}I", rest, 4)
    if list(borders) != sorted(set(borders)):
        raise ValueError("its frames are not in order")
    return borders, rest[4 + 4 * count :]


def _head(data: memoryview, number: int, position: int, cluster_id: bytes) -> Head:
    """The head at the start of ``data``. Raises ChunkCorrupt."""
    header = record.decode(data, segment=number, position_bytes=position, cluster_id=cluster_id)
    hashes = record.block_hashes_in(data, header.chunk_bytes)
    if not hashes_fit(hashes, header.chunk_bytes, header.chunk_hash):
        raise ChunkCorrupt(f"the hashes of the record at {position} are damaged")
    return Head(header, hashes, record.fragment_in(data[: header.data_offset], header))


def records_in(stored: memoryview, *, number: int, cluster_id: bytes) -> Iterator[tuple[Head, memoryview]]:
    """The verified chunks of a whole data object, without its heads. Raises ChunkCorrupt where it is damaged."""
    is_compressed = bytes(stored[: len(frames.MAGIC)]) == frames.MAGIC
    plain = frames.plain_range(stored, 0, WHOLE_BYTES_MAX + 1) if is_compressed else stored
    position = 0
    while not position or position < len(plain):
        head = _head(plain[position:], number, position, cluster_id)
        data = plain[position + head.header.data_offset :][: head.header.chunk_bytes]
        if len(data) < head.header.chunk_bytes or damaged_block(data, head.hashes, 0) is not None:
            raise ChunkCorrupt(f"the data of the record at {position} is damaged")
        yield head, data
        position += head.header.record_bytes
