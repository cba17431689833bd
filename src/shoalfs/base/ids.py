"""The ids of the system. Each has its own type, so that a swapped argument is a type error.

Every id is an unsigned integer that fits 64 bits. The metadata service assigns each id once and never again. Pure.
"""

from typing import Final, NewType

InodeId = NewType("InodeId", int)
"""Inode number. Its top 16 bits are the shard (metadata group) of the inode; 0 until there are several groups."""

ChunkId = NewType("ChunkId", int)
"""The top 16 bits are the placement group. The low 48 bits are a sequence number that is unique in the whole
cluster."""

PgId = NewType("PgId", int)
"""Placement group number, unique over all pools, 1..65535."""

PoolId = NewType("PoolId", int)
TargetId = NewType("TargetId", int)
"""One disk or directory of one chunkserver, for life. 1..2^32-1."""

NodeId = NewType("NodeId", int)
"""A member of the metadata group, 1..255."""

SessionId = NewType("SessionId", int)
"""One mount or one SDK process, from its opening to its end."""

NO_SESSION: Final = SessionId(0)

ROOT_INODE: Final = InodeId(1)
"""The root directory. FUSE uses the same number for it, so that no translation is needed."""

CHUNK_SEQUENCE_BITS: Final = 48
CHUNK_SEQUENCE_MAX: Final = (1 << CHUNK_SEQUENCE_BITS) - 1
PG_MAX: Final = 0xFFFF


def chunk_id(pg: PgId, sequence: int) -> ChunkId:
    """The id of the chunk with this ``sequence`` (1..2^48-1) in placement group ``pg``."""
    assert 0 < pg <= PG_MAX, pg
    assert 0 < sequence <= CHUNK_SEQUENCE_MAX, sequence
    return ChunkId(pg << CHUNK_SEQUENCE_BITS | sequence)


def chunk_pg(chunk: ChunkId) -> PgId:
    return PgId(chunk >> CHUNK_SEQUENCE_BITS)


def chunk_sequence(chunk: ChunkId) -> int:
    return chunk & CHUNK_SEQUENCE_MAX
