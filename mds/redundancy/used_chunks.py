"""What a target should have: the chunks that files use in its groups, read in runs. Pure.

Nearly all runs equal the target's inventory, and are compared as a whole, at a fraction of the cost of each chunk.
"""

import struct
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import TargetReport
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn
from shoalfs.transport.base.ids import CHUNK_SEQUENCE_BITS, ChunkId, PgId

_RUN_CHUNKS_MAX: Final = 128


class Run(NamedTuple):
    """Chunks of one group in rising order, with length and hash of the target's copy or fragment. Not empty."""

    group: PgId
    chunks: Sequence[ChunkId]
    lengths: Sequence[int]
    hashes: Sequence[bytes]


def runs(txn: ReadTxn, index: MapIndex, report: TargetReport) -> Iterator[Run]:
    """Those within the range of the report's inventory, in rising order. Raises DamagedRecord."""
    groups = index.member_of(report.target)
    for group in groups[bisect_left(groups, report.inventory_after + 1 >> CHUNK_SEQUENCE_BITS) :]:
        first = max(group << CHUNK_SEQUENCE_BITS, report.inventory_after + 1)
        last = min((group + 1 << CHUNK_SEQUENCE_BITS) - 1, report.inventory_through)
        if first > last:
            return
        rows = txn.range(keys.chunk_use(ChunkId(first)), keys.chunk_use(ChunkId(last)) + b"\0")
        while some := list(islice(rows, _RUN_CHUNKS_MAX)):
            chunks = struct.unpack(">" + "xQ" * len(some), b"".join([key for key, _ in some]))
            uses = records.CHUNK_USE.decode_all(some)
            if index.pool_of(group).data == 1:
                yield Run(group, chunks, [use.chunk_bytes for use in uses], [use.chunk_hash for use in uses])
            else:
                pieces = [index.piece(report.target, chunk, use) for chunk, use in zip(chunks, uses, strict=True)]
                yield Run(group, chunks, [length for length, _ in pieces], [digest for _, digest in pieces])
