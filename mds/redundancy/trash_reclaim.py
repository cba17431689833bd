"""Purges removed files before their time, because a pool is nearly full, or the metadata store is full. Pure.

Users do not expect a filesystem to refuse writes while it keeps removed files, so the trash keeps them only as long as
there is space (docs/internals/space.md). The space of purged files is free once their chunks are
deleted, so purging begins some percent before writes are refused. `mds/space/reclaim.py` decides how much has to go.

Nothing is purged while deletion is suspended.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from shoalfs.base.ids import InodeId, PoolId, TargetId
from shoalfs.base.limits import TRASH_LIST_MAX, TRASH_YIELDS_PERCENT
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.model import trash
from shoalfs.mds.model.history.coverage import History
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import pool_overlap
from shoalfs.mds.redundancy.freed_space import FreedSpace
from shoalfs.mds.redundancy.target_table import TargetTable, Usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_ROWS_MAX: Final = 4 * TRASH_LIST_MAX  # that are read in one step, about
_END_ROWS: Final = 128
_OPENED_MAX: Final = 1_000  # whose closing is noticed at once
_RETRY_MS: Final = 60_000  # a clone may have been overwritten by then


@dataclass(frozen=True)
class Step:
    """What to purge now."""

    inos: tuple[InodeId, ...] = ()
    freed_bytes: int = 0


def nearly_full(index: MapIndex, targets: TargetTable) -> tuple[m.NearlyFull, ...]:
    """Pools in which every group has a target that is nearly full, as far as targets have reported."""
    if not targets.has_filled(TRASH_YIELDS_PERCENT):
        return ()
    fill = {t: _percent(usage) for t, usage in _usages(index, targets)}
    found: list[m.NearlyFull] = []
    full = {target for target, percent in fill.items() if percent >= TRASH_YIELDS_PERCENT}
    for pool in index.map.pools if full else ():
        members = [group.targets for group in index.map.groups if group.pool == pool.id]
        if members and not any(map(full.isdisjoint, members)):
            least = next(percent for percent, fuller in _fuller(fill) if not any(map(fuller.isdisjoint, members)))
            found.append(m.NearlyFull(pool.id, least))
    return tuple(found)


def _fuller(fill: dict[TargetId, int]) -> Iterator[tuple[int, set[TargetId]]]:
    """Each percentage, from the highest down, with the targets that are at least so full."""
    for least in sorted(set(fill.values()), reverse=True):
        yield least, {target for target, percent in fill.items() if percent >= least}


def oldest(txn: ReadTxn) -> Step:
    """The oldest entries of all kinds, as many as may go at a time, for a full metadata store."""
    return Step(tuple(inode.ino for _, inode in islice(_from(txn, (0, 0)), TRASH_LIST_MAX)))


class Search:
    """Goes through the trash, oldest first, for files whose purge frees space on the targets of a pool. One whose
    chunks a snapshot, a clone or a living client keeps is passed over."""

    def __init__(self, pool: PoolId, history: History, is_open: Callable[[InodeId], bool]) -> None:
        self._pool = pool
        self._snapshots = {one.generation for one in history.living}
        self._is_open = is_open
        self._freed = FreedSpace(_END_ROWS)
        self._after = 0, 0
        self._opened: set[InodeId] = set()
        self._has_passed_over = False
        self._ended: tuple[int, int] | None = None  # when, and how many entries the trash had

    def is_spent(self, txn: ReadTxn, history: History) -> bool:
        """Whether it has found nothing at the end, and nothing is known to have changed that."""
        if self._ended is None or self._ended[1] != scans.counts(txn).trashed:
            return False
        return not self._is_outdated(history)

    def _is_outdated(self, history: History) -> bool:
        living = {one.generation for one in history.living}
        return self._has_passed_over and not (self._snapshots <= living and all(map(self._is_open, self._opened)))

    def may_find(self, txn: ReadTxn, history: History, now_ms: int) -> bool:
        """Whether searching again may find something, also after changes that :meth:`is_spent` does not notice."""
        is_old = self._ended is not None and self._has_passed_over and now_ms >= self._ended[0] + _RETRY_MS
        return is_old or not self.is_spent(txn, history)

    def goes_on(self, history: History) -> bool:
        """Whether this search can continue. If not, a new one has to begin at the oldest file."""
        return self._ended is None and not self._is_outdated(history)

    def step(self, txn: ReadTxn, index: MapIndex, history: History, wanted_bytes: int, now_ms: int) -> Step:
        """The next files, as many as take ``wanted_bytes`` on the disks."""
        sharing = pool_overlap.pools_on(index, pool_overlap.targets_of(index, [self._pool]))
        self._snapshots.update(one.generation for one in history.living)
        inos, freed_bytes, rows = dict[InodeId, None](), 0, 0
        for place, inode in _from(txn, self._after):
            if freed_bytes >= wanted_bytes or len(inos) >= TRASH_LIST_MAX or rows >= _ROWS_MAX:
                break
            self._after = place
            if inode.extents and self._is_open(inode.ino):
                self._has_passed_over, rows = True, rows + 1
                if len(self._opened) < _OPENED_MAX:
                    self._opened.add(inode.ino)
                continue
            freed = self._freed.of(txn, index, history, inode, sharing)
            self._has_passed_over |= freed.is_shared
            rows += freed.rows
            if freed.size_bytes:
                inos.update(dict.fromkeys([*(one for one in freed.partners if trash.row_of(txn, one)), inode.ino]))
                freed_bytes += freed.size_bytes
        else:
            self._ended = now_ms, scans.counts(txn).trashed - len(inos)
        return Step(tuple(inos), freed_bytes)


def _usages(index: MapIndex, targets: TargetTable) -> Iterator[tuple[TargetId, Usage]]:
    for target, known in index.targets.items():
        usage = targets.usage(target)
        if usage is not None and known.state is not m.TargetState.OUT:
            yield target, usage


def _percent(usage: Usage) -> int:
    """How full the target is, in percent. A target without capacity counts as full."""
    return usage.used_bytes * 100 // usage.capacity_bytes if usage.capacity_bytes else 100


def _from(txn: ReadTxn, after: tuple[int, int]) -> Iterator[tuple[tuple[int, int], m.Inode]]:
    """The inodes in the trash after ``after`` (time, inode), the oldest first."""
    first = keys.trash_by_time(after[0], InodeId(after[1])) + b"\0"
    for key, _ in txn.range(first, keys.all_of(b"q")[1]):
        place = keys.first_field(key), keys.second_field(key)
        inode = records.INODE.load(txn, keys.inode(InodeId(place[1])))
        if inode is not None and trash.row_of(txn, inode.ino) is not None:
            yield place, inode


class Tally:
    """The size of the trash, added up a few files at a time. No record has it, because removed files that are still
    open can grow."""

    def __init__(self) -> None:
        self.total_bytes: int | None = 0
        self._after = 0, 0
        self._totals, self._sums = Counter[frozenset[PoolId]](), Counter[frozenset[PoolId]]()  # bytes
        self._counted_files = 0  # as of the last total
        self._due_ms = 0

    def bytes_in(self, pools: set[PoolId]) -> int:
        """Return the size of the removed files with chunks in any of these pools."""
        return sum(size_bytes for there, size_bytes in self._totals.items() if there & pools)

    def look(self, txn: ReadTxn, index: MapIndex, now_ms: int, count: int, rest_ms: int) -> None:
        """Add up to ``count`` more inodes. A new total begins when the number of entries has changed, and after
        ``rest_ms``."""
        trashed = scans.counts(txn).trashed
        if self._after == (0, 0) and trashed == self._counted_files and now_ms < self._due_ms:
            return
        if not self._counted_files and trashed:
            self.total_bytes = None
        seen = 0
        for seen, (place, inode) in enumerate(_from(txn, self._after), start=1):
            if seen > count:
                return
            self._after = place
            self._sums[pool_overlap.pools_of_file(txn, index, inode)] += inode.used_bytes
        self.total_bytes, self._counted_files, self._due_ms = self._sums.total(), trashed, now_ms + rest_ms
        self._after, self._totals, self._sums = (0, 0), self._sums, Counter()
