"""Compares a part of a target's inventory with the chunks that files use in its groups. Pure.

:func:`compare` needs the store and nothing of the leader's memory, so another process can run it
(:mod:`shoalfs.mds.leader.comparers`). The rows are read in runs. Nearly all runs equal the inventory, and are compared
as a whole, at a fraction of the cost of each chunk.
"""

import re
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import islice, repeat
from typing import Final, NamedTuple

import msgspec

from shoalfs.base.fragments import fragment_bytes, fragment_hash
from shoalfs.base.ids import CHUNK_SEQUENCE_BITS, ChunkId, PgId, TargetId, chunk_pg
from shoalfs.base.method import Message
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import ChunkClass
from shoalfs.mds.messages.heartbeat import decoded_ids, id_count
from shoalfs.mds.query import scans
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import BulkTxn, ReadTxn

HASH_BYTES: Final = 16
OTHERS_MAX: Final = 4_000  # in one difference; the next sweep finds the rest

_RUN_CHUNKS_MAX: Final = 128
_HASH: Final = re.compile(b".{%d}" % HASH_BYTES, re.DOTALL)  # the quickest way to cut bytes into pieces

Membership = tuple[PgId, int, int]
"""A group, the number of data fragments of its chunks (1: it has copies), and, if there are more, the target's
place in it."""


class InventoryPart(Message, frozen=True):
    """All ``chunks`` that a target has above ``after`` and up to ``through``, in rising order, with their hashes.
    ``groups``: those of the target in this range, in rising order. The comparison ends early after about
    ``missing_max`` missing copies."""

    after: int
    through: int
    chunks: msgspec.Raw  # see encoded_ids
    hashes: bytes
    groups: tuple[Membership, ...]
    missing_max: int


class Missing(Message, frozen=True):
    """A chunk in use that a target lacks.

    ``is_other``: the target has it with another hash. ``before_bytes``: the used bytes that precede it in its group, in
    this part of the inventory.
    """

    chunk: ChunkId
    chunk_bytes: int
    chunk_hash: bytes
    is_other: bool
    before_bytes: int


class Difference(Message, frozen=True):
    """The result of comparing a part of an inventory up to ``through``, which may be less than it covers. ``missing``:
    all, in rising order. ``used_bytes``: what the target should have of each group. ``others``: chunks that it has and
    that may have to go, because they are of other groups or nothing refers to them."""

    through: int
    missing: list[Missing]
    used_bytes: dict[PgId, int]
    others: dict[ChunkId, ChunkClass]


class _Run(NamedTuple):
    """Chunks of one group in rising order, with length and hash of the target's copy or fragment. Not empty."""

    group: PgId
    chunks: Sequence[ChunkId]
    lengths: Sequence[int]
    hashes: Sequence[bytes]


def memberships(index: MapIndex, target: TargetId, after: int, through: int) -> tuple[Membership, ...]:
    """The target's part in each group that can have chunks in this range, for :class:`InventoryPart`."""
    numbers = index.member_of(target)
    first = bisect_left(numbers, after + 1 >> CHUNK_SEQUENCE_BITS)
    numbers = numbers[first : bisect_right(numbers, through >> CHUNK_SEQUENCE_BITS)]
    if not any(pool.data > 1 and index.memberships_in(pool.id)[target] for pool in index.pools.values()):
        return tuple(zip(numbers, repeat(1), repeat(0)))  # without a look at each group, which is not in a cache
    groups = map(index.groups.__getitem__, numbers)
    return tuple([(group.id, index.pools[group.pool].data, group.targets.index(target)) for group in groups])


def compare(txn: BulkTxn, part: InventoryPart) -> Difference:
    """Find the chunks that a target lacks, and those that it has without need.

    Raises DamagedRecord, and BadMessage if the part lists what is no chunk.
    """
    inventory, through = _Inventory(part), part.through
    missing: list[Missing] = []
    used_bytes: dict[PgId, int] = {}
    last = part.after
    rows_left = id_count(part.chunks) + 2 * part.missing_max  # old rows without a hash are never missing
    for run in _runs(txn, part):
        if last > part.after and (rows_left <= 0 or len(missing) >= part.missing_max):
            through = last
            break
        before_bytes = used_bytes.get(run.group, 0)
        if (here := inventory.differing(run)) is not None:
            missing += _missing(run, here, before_bytes)
        used_bytes[run.group] = before_bytes + sum(run.lengths)
        last, rows_left = run.chunks[-1], rows_left - len(run.chunks)
    unused = scans.classified(txn, inventory.unused(through))
    return Difference(through, missing, used_bytes, _others(part, unused))


def _missing(run: _Run, here: dict[ChunkId, bytes], before_bytes: int) -> Iterator[Missing]:
    for chunk, length, digest in zip(run.chunks, run.lengths, run.hashes, strict=True):
        if digest and here.get(chunk) != digest:
            yield Missing(chunk, length, digest, chunk in here, before_bytes)
        before_bytes += length


def _others(part: InventoryPart, unused: dict[ChunkId, ChunkClass]) -> dict[ChunkId, ChunkClass]:
    """Garbage of the target's own groups is left out, and so is what is being written: both take their course."""
    own = {group for group, _, _ in part.groups}
    classes = unused.items()
    found = ((chunk, known) for chunk, known in classes if known is ChunkClass.UNKNOWN or chunk_pg(chunk) not in own)
    return dict(islice(found, OTHERS_MAX))


class _Inventory:
    """A part of an inventory, gone through along with the runs."""

    def __init__(self, part: InventoryPart) -> None:
        self._chunks, self._hashes = decoded_ids(part.chunks), part.hashes
        self._at = 0
        self._unused: list[ChunkId] = []

    def differing(self, run: _Run) -> dict[ChunkId, bytes] | None:
        """Compare the inventory with a run of used chunks.

        Returns None if the target has exactly the run; else what it has within the run's range, with the hashes.
        """
        start = bisect_left(self._chunks, run.chunks[0], self._at)
        self._unused += self._chunks[self._at : start]
        self._at = bisect_right(self._chunks, run.chunks[-1], start)
        listed, hashes = self._chunks[start : self._at], self._hashes[HASH_BYTES * start : HASH_BYTES * self._at]
        if listed == run.chunks and hashes == b"".join(run.hashes):
            return None
        self._unused += sorted(set(listed).difference(run.chunks))
        return dict(zip(listed, _HASH.findall(hashes) if hashes else repeat(b""), strict=False))

    def unused(self, through: int) -> list[ChunkId]:
        """Return the listed chunks up to this id that were in no run."""
        rest = self._chunks[self._at : bisect_right(self._chunks, through, self._at)]
        return [*self._unused, *rest]


def _runs(txn: BulkTxn, part: InventoryPart) -> Iterator[_Run]:
    """Yield the runs of used chunks within the range of the part, in rising order."""
    for group, data, place in part.groups:
        first = max(group << CHUNK_SEQUENCE_BITS, part.after + 1)
        last = min((group + 1 << CHUNK_SEQUENCE_BITS) - 1, part.through)
        start, end, count = keys.chunk_use(ChunkId(first)), keys.chunk_use(ChunkId(last)) + b"\0", _RUN_CHUNKS_MAX
        while count == _RUN_CHUNKS_MAX:
            found, values = txn.page(start, end, _RUN_CHUNKS_MAX)
            if not found:
                break
            start, count = found[-1] + b"\0", len(found)
            chunks = struct.unpack(">" + "xQ" * count, b"".join(found))
            uses = records.CHUNK_USE.decode_all(found, values)
            if data == 1:
                yield _Run(group, chunks, [use.chunk_bytes for use in uses], [use.chunk_hash for use in uses])
            else:
                lengths, hashes = zip(*[_fragment(use, data, place) for use in uses], strict=True)
                yield _Run(group, chunks, lengths, hashes)


def _fragment(use: records.ChunkUse, data: int, place: int) -> tuple[int, bytes]:
    if not use.fragments:
        return use.chunk_bytes, use.chunk_hash
    return fragment_bytes(use.chunk_bytes, data), fragment_hash(use.fragments, place)


def is_empty(txn: ReadTxn, group: PgId) -> bool:
    """Whether no file uses a chunk of the group. Raises DamagedRecord."""
    first, last = group << CHUNK_SEQUENCE_BITS, (group + 1 << CHUNK_SEQUENCE_BITS) - 1
    return next(txn.range(keys.chunk_use(ChunkId(first)), keys.chunk_use(ChunkId(last)) + b"\0"), None) is None
