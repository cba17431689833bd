"""What each target of a group stores of a chunk: the whole chunk, or a fragment of its own.

It is computed once for each chunk and kept until the chunk is stored, which may take attempts in several groups.
"""

import logging
from collections.abc import Sequence
from typing import Final, NamedTuple

import trio

from shoalfs.base import erasure
from shoalfs.base.checksum import chunk_hash
from shoalfs.base.errors import PosixError
from shoalfs.base.fragments import Fragment
from shoalfs.chunkserver.client.chunk_client import hash_chunk
from shoalfs.mds.messages import Pool
from shoalfs.transport.native.payloads import hash_blocks, hash_blocks_in_job
from shoalfs.transport.wire.link import size_of

_log: Final = logging.getLogger("shoal.fs.chunks.encoding")


class Pieces(NamedTuple):
    """One chunk, encoded for the targets of a group.

    ``chunk_hash`` and ``fragments`` are as in the extents. ``each`` has payload and hash by place; a single entry is
    for every place.
    """

    chunk_hash: bytes
    fragments: bytes
    each: tuple[tuple[Sequence[memoryview], bytes], ...]
    pool: Pool
    chunk_bytes: int

    def fragment(self, place: int) -> Fragment | None:
        """What the target at this place stores with its fragment; None: it has the whole chunk."""
        if not self.fragments:
            return None
        return Fragment(place, self.pool.data, self.pool.parity, self.chunk_bytes, self.fragments)

    def at(self, place: int) -> tuple[Sequence[memoryview], bytes]:
        """The payload for the target at this place of a group, and its hash."""
        return self.each[place] if self.fragments else self.each[0]


async def hash_chunks(payloads: Sequence[Sequence[memoryview]], *, natively: bool) -> list[bytes]:
    """The hash of each. ``natively``: a native thread may compute them."""
    if natively:
        return [*map(chunk_hash, await hash_blocks_in_job(payloads))]
    return [await hash_chunk(payload) for payload in payloads]


async def prepare(payload: Sequence[memoryview], pool: Pool, *, natively: bool = False) -> Pieces:
    """Compute the pieces of a chunk. Raises PosixError(EOPNOTSUPP) if the pool needs a library that is missing."""
    if pool.data == 1:
        (digest,) = await hash_chunks([payload], natively=natively)
        return Pieces(digest, b"", ((payload, digest),), pool, size_of(payload))
    try:
        return await trio.to_thread.run_sync(_encoded, payload, pool)
    except PosixError as error:
        _log.error("pool %s: %s", pool.name, error)
        raise


def _encoded(payload: Sequence[memoryview], pool: Pool) -> Pieces:
    encoded = erasure.encode(payload, pool.data, pool.parity)
    payloads = [(fragment,) for fragment in encoded]
    each = tuple(zip(payloads, map(chunk_hash, hash_blocks(payloads)), strict=True))
    fragments = b"".join(digest for _, digest in each)
    return Pieces(chunk_hash(fragments), fragments, each, pool, size_of(payload))
