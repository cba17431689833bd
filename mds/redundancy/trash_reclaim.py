"""Purges removed files before their time, because a pool is nearly full, or the metadata store is full. Pure.

Users do not expect a filesystem to refuse writes while it keeps removed files, so the trash keeps them only as long as
there is space (docs/decisions/0022-the-trash-yields.md). The space of purged files is free once their chunks are
deleted, so purging begins some percent before writes are refused. `mds/space/reclaim.py` decides how much has to go.

Nothing is purged while deletion is suspended.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from shoalfs.base.ids import InodeId, PoolId, TargetId
from shoalfs.base.limits import TRASH_LIST_MAX, TRASH_YIELDS_PERCENT
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.model import trash
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import deletion_guard, pool_overlap
from shoalfs.mds.redundancy.target_table import TargetTable, Usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_LOOKED_AT_MAX = 4 * TRASH_LIST_MAX  # inodes looked at in one step, including those without chunks


@dataclass(frozen=True)
class Step:
    """What to purge now. ``after``: where the next step continues; (0, 0): at the oldest."""

    inos: tuple[InodeId, ...]
    freed_bytes: int
    after: tuple[int, int]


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


def next_step(
    txn: ReadTxn,
    index: MapIndex,
    targets: TargetTable,
    after: tuple[int, int],
    pools: Collection[PoolId],
    wanted_bytes: int,
    *,
    is_store_full: bool = False,
) -> Step:
    """The oldest removed files after ``after`` that have chunks on the targets of ``pools``, as many as take
    ``wanted_bytes`` on the disks; if the metadata store is full, as many entries of all kinds as may go at a time.
    Empty while deletion is suspended."""
    if deletion_guard.is_held(txn) or not deletion_guard.all_heard(index, targets):
        return Step((), 0, (0, 0))
    sharing = pool_overlap.pools_on(index, pool_overlap.targets_of(index, pools))
    inos: list[InodeId] = []
    freed = looked_at = 0
    for looked_at, (place, inode) in enumerate(_from(txn, after), start=1):
        has_freed_enough = wanted_bytes <= freed and not is_store_full
        if has_freed_enough or len(inos) == TRASH_LIST_MAX or looked_at > _LOOKED_AT_MAX:
            break
        after = place
        if is_store_full or sharing & pool_overlap.pools_of_file(txn, index, inode):
            pool = index.pools[inode.pool]
            inos.append(inode.ino)
            freed += inode.used_bytes * pool.replicas // pool.data
    else:
        after = 0, 0
    return Step(tuple(inos), freed, after)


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
        """Of the files with chunks in any of these pools."""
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
