"""Chooses garbage that is deleted before its grace period is over, because space is short. Pure; leader memory.

The grace period serves three purposes, and none of them is given up:

* A reader with old extents finds its chunks. If it does not, it fetches the new extents.
* A mount compares mapped pages with the chunks that they were read from. So all clients are asked first, and the chunks
  that they name stay until they no longer do.
* A commit that is repeated must not link a deleted chunk. The chunk's row refuses that, so only the data go early. The
  row stays for the whole period, and its removal orders the deletion once more.
"""

from collections.abc import Callable, Collection, Iterator
from itertools import islice
from typing import Final, NamedTuple

from shoalfs.base.ids import ChunkId, TargetId, chunk_pg
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy.target_table import GarbageWindow
from shoalfs.mds.store import keys
from shoalfs.mds.store.txn import ReadTxn

NEEDED_MAX: Final = 100_000  # that are offered again; further ones wait for their grace period
_LOOKED_AT_MAX: Final = 200


class Batch(NamedTuple):
    chunks: list[ChunkId]
    through: tuple[int, int]  # time and chunk of the last row that was read


class EarlyDeletion:
    """``answers``: whether a target takes orders now."""

    def __init__(self, window: GarbageWindow, answers: Callable[[TargetId], bool]) -> None:
        self._window = window
        self._answers = answers
        self._through = 0, 0
        self._needed: dict[ChunkId, None] = {}  # by clients, when they were last asked
        self._absent: set[TargetId] = set()  # have missed orders
        self._spared: set[TargetId] = set()
        self._passed_over: set[TargetId] = set()  # have kept garbage because they were spared

    def spare(self, targets: set[TargetId]) -> None:
        """From now on, garbage that only these targets have keeps its grace period."""
        self._spared = targets
        if not self._passed_over <= targets:
            self._through, self._passed_over = (0, 0), set()

    def next_batch(self, txn: ReadTxn, before_ns: int, count: int) -> Batch:
        """Up to ``count`` chunks that became garbage before this time, about which clients are to be asked."""
        if any(map(self._answers, self._absent)):
            self._through, self._absent = (0, 0), set()
        count = min(count, self._window.room_ahead())
        again = list(islice(self._needed, count // 2))
        rows = scans.garbage_before(txn, before_ns, count - len(again), self._through)
        return Batch([*again, *(chunk for _, chunk in rows)], rows[-1] if rows else self._through)

    def order(self, txn: ReadTxn, index: MapIndex, batch: Batch, needed: Collection[ChunkId]) -> None:
        """All clients have answered, and still need these chunks of the batch."""
        self._through = batch.through
        for chunk in batch.chunks:
            self._needed.pop(chunk, None)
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

    def will_free(self, txn: ReadTxn, index: MapIndex, targets: set[TargetId]) -> bool:
        """Whether these targets, which answer, have garbage left to delete. With much garbage that is assumed."""
        rows = scans.garbage_before(txn, keys.U64_MAX, _LOOKED_AT_MAX, self._through)
        left = [*islice(self._needed, _LOOKED_AT_MAX), *(chunk for _, chunk in rows)]
        if len(left) >= _LOOKED_AT_MAX or targets & self._passed_over or any(map(self._window.orders, targets)):
            return True
        return any(not targets.isdisjoint(_holders(index, chunk)) for chunk in left)


def _holders(index: MapIndex, chunk: ChunkId) -> Collection[TargetId]:
    group = index.groups.get(chunk_pg(chunk))
    return group.holders if group else ()
