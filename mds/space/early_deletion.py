"""Chooses garbage that is deleted before its grace period is over, because space is short. Pure; leader memory.

The grace period serves three purposes, and none of them is given up:

* A reader with old extents finds its chunks. If it does not, it fetches the new extents.
* A mount compares mapped pages with the chunks that they were read from. So all clients are asked first, and the chunks
  that they name stay until they no longer do.
* A commit that is repeated must not link a deleted chunk. The chunk's row refuses that, so only the data go early. The
  row stays for the whole period, and its removal orders the deletion once more.

Protected garbage (`mds/redundancy/protected_garbage.py`) is passed over, unless it is given up.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from shoalfs.base.ids import ChunkId, PoolId, TargetId, chunk_pg
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import protected_garbage
from shoalfs.mds.redundancy.protected_garbage import Kind, kind_of, row_of
from shoalfs.mds.redundancy.target_table import GARBAGE_WINDOW_MAX, GarbageWindow
from shoalfs.mds.space.file_layout import taken_bytes
from shoalfs.mds.store import keys
from shoalfs.mds.store.txn import ReadTxn

NEEDED_MAX: Final = 100_000  # that are offered again; further ones wait for their grace period
MUCH_BYTES: Final = 1 << 62  # stands for more garbage than was looked at
_LOOKED_AT_MAX: Final = 200
_STEP_ROWS: Final = 1_000  # that are read at a time


class Batch(NamedTuple):
    chunks: list[ChunkId]
    through: tuple[int, int]  # time and chunk of the last row that was read
    is_last: bool


class EarlyDeletion:
    """Picks the garbage to delete early when targets are short of space.

    ``answers``: whether a target takes orders now. All sizes are those on the disks of the targets in question.
    """

    def __init__(self, window: GarbageWindow, answers: Callable[[TargetId], bool], now_ns: Callable[[], int]) -> None:
        self._window = window
        self._answers = answers
        self._now_ns = now_ns
        self._through = 0, 0
        self._given_up: dict[ChunkId, None] = {}  # protected ones, about which clients have yet to be asked
        self._given_through: dict[tuple[PoolId, Kind], tuple[int, int]] = {}
        self._needed: dict[ChunkId, None] = {}  # by clients, when they were last asked
        self._absent: set[TargetId] = set()  # have missed orders
        self._spared: set[TargetId] = set()
        self._passed_over: set[TargetId] = set()  # have kept garbage because they were spared

    def spare(self, targets: set[TargetId]) -> None:
        """Let garbage that only these targets have keep its grace period, from now on."""
        self._spared = targets
        if not self._passed_over <= targets:
            self._through, self._passed_over = (0, 0), set()

    def next_batch(self, txn: ReadTxn, before_ns: int, count: int) -> Batch:
        """Up to ``count`` chunks that became garbage before this time, about which clients are to be asked."""
        if any(map(self._answers, self._absent)):
            self._through, self._absent = (0, 0), set()
        count = min(count, self._window.room_ahead())
        again = list(islice(self._needed, count // 2))
        again += islice(self._given_up, (count - len(again) + 1) // 2)
        rows = scans.garbage_before(txn, before_ns, count - len(again), self._through)
        chunks = [*again, *self._unprotected(txn, rows)]
        return Batch(chunks, rows[-1] if rows else self._through, is_last=not count or len(again) + len(rows) < count)

    def _unprotected(self, txn: ReadTxn, rows: Sequence[tuple[int, ChunkId]]) -> list[ChunkId]:
        """Return the chunks of these rows that are not protected, and those that a target has missed."""
        kept = protected_garbage.kept_after(txn, self._window, self._now_ns()) | {Kind.REMOVED: 0}
        return [
            chunk
            for since_ns, chunk in rows
            if chunk in self._window.freed
            or (kind := kind_of(row_of(txn, chunk))) is None
            or since_ns <= kept.get(kind, since_ns)
        ]

    def order(self, txn: ReadTxn, index: MapIndex, batch: Batch, needed: Collection[ChunkId]) -> None:
        """All clients have answered, and still need these chunks of the batch."""
        self._through = batch.through
        for chunk in batch.chunks:
            self._needed.pop(chunk, None)
            self._given_up.pop(chunk, None)
            if txn.get(keys.garbage(chunk)) is None:
                continue
            if self._spared and self._spared.issuperset(holders := _holders(index, chunk)):
                self._passed_over.update(holders)
            elif chunk not in needed:
                self._window.add_ahead(chunk, self._present_holders(index, chunk))
            elif len(self._needed) < NEEDED_MAX:
                self._needed[chunk] = None

    def drop_absent(self) -> None:
        """Orders for a target that has gone down must not take the place of others."""
        self._absent.update(self._window.cancel_ahead(lambda target: not self._answers(target)))

    def _present_holders(self, index: MapIndex, chunk: ChunkId) -> Iterator[TargetId]:
        for target in _holders(index, chunk):
            if self._answers(target):
                yield target
            else:
                self._absent.add(target)

    def give_up(self, txn: ReadTxn, index: MapIndex, pool: PoolId, targets: set[TargetId], wanted_bytes: int) -> int:
        """End the protection of the oldest chunks of the first kind that is left on these targets, which are those of
        the pool. Returns their bytes: less than wanted, if there are further rows to read."""
        given_bytes = 0
        for kind in Kind:
            rows = self._not_given_up(txn, pool, kind, _STEP_ROWS)
            for place in rows:
                if given_bytes >= wanted_bytes:
                    break
                self._given_through[pool, kind], chunk = place, place[1]
                if self._may_give_up(txn, index, targets, chunk, kind):
                    given_bytes += _size_bytes(txn, index, targets, [chunk])
                    if place <= self._window.due_through:  # its grace period is over
                        self._window.add([chunk], index)
                    else:
                        self._given_up[chunk] = None
            if len(rows) == _STEP_ROWS:
                break
        return given_bytes

    def has_protected(self, txn: ReadTxn, index: MapIndex, pool: PoolId, targets: set[TargetId]) -> bool:
        """Whether :meth:`give_up` may find more. With much garbage that is assumed."""
        for kind in Kind:
            rows = self._not_given_up(txn, pool, kind, _LOOKED_AT_MAX)
            if any(self._may_give_up(txn, index, targets, chunk, kind) for _, chunk in rows):
                return True
            if rows:
                self._given_through[pool, kind] = rows[-1]
            if len(rows) == _LOOKED_AT_MAX:
                return True
        return False

    def _not_given_up(self, txn: ReadTxn, pool: PoolId, kind: Kind, count: int) -> list[tuple[int, ChunkId]]:
        return scans.garbage_before(txn, keys.U64_MAX, count, self._given_through.get((pool, kind), (0, 0)))

    def _may_give_up(self, txn: ReadTxn, index: MapIndex, targets: set[TargetId], chunk: ChunkId, kind: Kind) -> bool:
        if self._is_decided(chunk):
            return False
        return kind_of(row_of(txn, chunk)) is kind and not targets.isdisjoint(_holders(index, chunk))

    def _is_decided(self, chunk: ChunkId) -> bool:
        window = self._window
        return chunk in window.freed or chunk in self._given_up or chunk in self._needed or window.knows(chunk)

    def coming_bytes(self, txn: ReadTxn, index: MapIndex, targets: set[TargetId]) -> int:
        """About what these targets, which answer, will delete without a further decision, while space is short. Chunks
        that a client needs do not count: it may itself be waiting for space."""
        rows, window = scans.garbage_before(txn, keys.U64_MAX, _STEP_ROWS, self._through), self._window
        if len(rows) == _STEP_ROWS or len(self._given_up) >= GARBAGE_WINDOW_MAX or targets & self._passed_over:
            return MUCH_BYTES
        left = [chunk for chunk in self._unprotected(txn, rows) if not self._is_decided(chunk)]
        given = list(islice(self._given_up, _LOOKED_AT_MAX))
        waiting = [chunk for chunk in given if txn.get(keys.garbage(chunk)) is not None and not window.knows(chunk)]
        given_bytes = _size_bytes(txn, index, targets, waiting) * len(self._given_up) // max(1, len(given))
        count, ordered = window.ordered(targets, _LOOKED_AT_MAX)
        ordered_bytes = sum(_size_bytes(txn, index, {target}, [chunk]) for target, chunk in ordered)
        return _size_bytes(txn, index, targets, left) + given_bytes + ordered_bytes * count // max(1, len(ordered))

    def garbage_bytes(self, txn: ReadTxn, index: MapIndex, targets: set[TargetId]) -> int:
        """About what all garbage takes on these targets. The newest chunks stand for the others."""
        newest = islice(txn.range(*keys.all_of(b"z"), reverse=True), _STEP_ROWS)
        sample = [chunk for key, _ in newest if (chunk := ChunkId(keys.second_field(key))) not in self._window.freed]
        count = max(0, scans.counts(txn).garbage_chunks - len(self._window.freed))
        return (
            _size_bytes(txn, index, targets, sample) * count // len(sample) if sample else count * CHUNK_BYTES_DEFAULT
        )


def _size_bytes(txn: ReadTxn, index: MapIndex, targets: set[TargetId], chunks: Collection[ChunkId]) -> int:
    """A chunk whose size is not recorded counts with the usual one."""
    total_bytes = 0
    for chunk in chunks:
        if (group := index.groups.get(chunk_pg(chunk))) is not None:
            size_bytes = (row_of(txn, chunk).size_bytes or CHUNK_BYTES_DEFAULT) // index.pools[group.pool].data
            total_bytes += taken_bytes(size_bytes) * len(targets.intersection(group.holders))
    return total_bytes


def _holders(index: MapIndex, chunk: ChunkId) -> Collection[TargetId]:
    group = index.groups.get(chunk_pg(chunk))
    return group.holders if group else ()
