"""What a target should have: the chunks that files use in its groups, read in runs. Pure.

Nearly all runs equal the target's inventory, and are compared as a whole, at a fraction of the cost of each chunk.
"""

import re
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import islice, repeat
from typing import Final, NamedTuple

from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import TargetReport
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn
from shoalfs.transport.base.ids import CHUNK_SEQUENCE_BITS, ChunkId, PgId

_RUN_CHUNKS_MAX: Final = 128
_HASH_BYTES: Final = 16
_HASH: Final = re.compile(b".{%d}" % _HASH_BYTES, re.DOTALL)  # the quickest way to cut bytes into pieces


class Run(NamedTuple):
    """Chunks of one group in rising order, with length and hash of the target's copy or fragment. Not empty."""

    group: PgId
    chunks: Sequence[ChunkId]
    lengths: Sequence[int]
    hashes: Sequence[bytes]


class Inventory:
    """A part of an inventory, gone through along with the runs."""

    def __init__(self, report: TargetReport) -> None:
        self._chunks, self._hashes = report.inventory, report.inventory_hashes
        self._at = 0
        self._unused: list[ChunkId] = []

    def differing(self, run: Run) -> dict[ChunkId, bytes] | None:
        """None if the target has exactly the run. Else what it has within the run's range, with the hashes."""
        start = bisect_left(self._chunks, run.chunks[0], self._at)
        self._unused += self._chunks[self._at : start]
        self._at = bisect_right(self._chunks, run.chunks[-1], start)
        listed, hashes = self._chunks[start : self._at], self._hashes[_HASH_BYTES * start : _HASH_BYTES * self._at]
        if listed == run.chunks and hashes == b"".join(run.hashes):
            return None
        self._unused += sorted(set(listed).difference(run.chunks))
        return dict(zip(listed, _HASH.findall(hashes) if hashes else repeat(b""), strict=False))

    def unused(self, through: int) -> list[ChunkId]:
        """Those up to this id that were in no run."""
        return [chunk for chunk in (*self._unused, *self._chunks[self._at :]) if chunk <= through]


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
