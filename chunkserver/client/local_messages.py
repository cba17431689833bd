"""The requests of clients that read segments themselves (local_reads.py), and their answers. Pure: data only."""

from typing import Annotated, Final

from msgspec import Meta

from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.base.limits import BLOCK_BYTES, GET_MANY_CHUNKS_MAX
from shoalfs.base.method import Message, Method

_Number = Annotated[int, Meta(ge=0, le=1 << 62)]
_InHead = Annotated[int, Meta(ge=0, le=BLOCK_BYTES)]


class LocateChunks(Message, frozen=True):
    target: TargetId
    chunks: Annotated[tuple[ChunkId, ...], Meta(max_length=GET_MANY_CHUNKS_MAX)]


class Location(Message, frozen=True):
    """The record of a chunk lies at ``position_bytes`` of a segment; the offsets count from there. ``is_repeated``: a
    large chunk that was asked for not long ago."""

    segment: _Number
    position_bytes: _Number
    hashes_offset_bytes: _InHead
    data_offset_bytes: _InHead
    is_repeated: bool = False


class ChunksLocated(Message, frozen=True):
    locations: tuple[Location | None, ...]  # of the requested chunks, in their order; None: it is not there


class OpenSegment(Message, frozen=True):
    """Give a read-only descriptor of the segment to the process with this ticket (transport/carriers/descriptors.py).
    ``direct``: one that reads past the page cache, if the filesystem can."""

    target: TargetId
    segment: _Number
    direct: bool
    ticket: Annotated[bytes, Meta(min_length=32, max_length=32)]


class SegmentOpened(Message, frozen=True):
    refusal: str = ""  # why this client gets no segments of the target; ChunkMissing if this one is gone


_CLIENTS: Final = frozenset({"client", "admin"})

LOCATE: Final = Method(209, "chunk.locate", LocateChunks, ChunksLocated, roles=_CLIENTS)
OPEN_SEGMENT: Final = Method(210, "chunk.open_segment", OpenSegment, SegmentOpened, roles=_CLIENTS)
