"""How the chunks of a stream grow, and which turns of the pool's schedule they take. Pure.

A **stream** is what a program has written to a file without a seek or an fsync. Its chunks double as it gets longer, so
that a file of any size has enough of them to be spread over the servers (docs/internals/data_path.md).
"""

from typing import Final

GROWTH_MAX: Final = 8  # a chunk grows to so many times the file's ``chunk_bytes``
CHUNKS_PER_SIZE: Final = 16  # a chunk is at most this part of the stream before it


def grown_bytes(base_bytes: int, streamed_bytes: int, limit_bytes: int) -> int:
    """The size of the chunk that follows ``streamed_bytes``: ``base_bytes`` times a power of two."""
    factor = min(streamed_bytes // CHUNKS_PER_SIZE, limit_bytes, GROWTH_MAX * base_bytes) // base_bytes
    return base_bytes << max(1, factor).bit_length() - 1


def turn_of(base_bytes: int, offset_bytes: int, size_bytes: int) -> int:
    """Neighbours of one size take consecutive turns. So do all chunks of a file that has grown without a limit."""
    doublings = (max(0, size_bytes - 1) // base_bytes).bit_length()
    return offset_bytes // (base_bytes << doublings) + doublings * CHUNKS_PER_SIZE
