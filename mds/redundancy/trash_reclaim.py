"""Purges removed files before their time, because a pool is nearly full, or the metadata store is full. Pure.

Users do not expect a filesystem to refuse writes while it keeps removed files, so the trash keeps them only as long as
there is space (docs/internals/space.md). The space of purged files is free once their chunks are
deleted, so purging begins some percent before writes are refused. `mds/space/reclaim.py` decides how much has to go.

The user who has most in the trash loses first, the oldest files first. So one who replaces a checkpoint every hour does
not cost the others their few files.

Nothing is purged while deletion is suspended.
"""

import heapq
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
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
from shoalfs.mds.redundancy.trash_tally import Count, Tally
from shoalfs.mds.store import keys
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
    entries: tuple[m.TrashPosition, ...] = ()  # that keep no inode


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


def is_crowded_out(index: MapIndex, targets: TargetTable, pool: PoolId) -> bool:
    """Whether every group has a target that would refuse chunks even if it were empty, as other programs fill its disk.

    Then giving anything up would make no room.
    """
    blocked = {target for target, usage in _usages(index, targets) if not usage.capacity_bytes}
    groups = (group.targets for group in index.map.groups if group.pool == pool)
    return bool(blocked) and not any(map(blocked.isdisjoint, groups))


def _fuller(fill: dict[TargetId, int]) -> Iterator[tuple[int, set[TargetId]]]:
    """Each percentage, from the highest down, with the targets that are at least so full."""
    for least in sorted(set(fill.values()), reverse=True):
        yield least, {target for target, percent in fill.items() if percent >= least}


def for_full_store(txn: ReadTxn, count: Count) -> Step:
    """The oldest entries, of all kinds, of the user who has the most; as many as may go at a time. A directory
    stays while it leads to entries of others."""
    if not count.users:
        return Step()
    uid, user = max(count.users.items(), key=lambda one: one[1].entries)
    inos, others = list[InodeId](), list[m.TrashPosition]()
    for rows, position in enumerate(trash.positions(txn, user.after, keys.U64_MAX)):
        if rows >= _ROWS_MAX or len(inos) + len(others) >= TRASH_LIST_MAX:
            user.entries -= len(inos) + len(others)
            break
        user.after = position
        if (entry := trash.find(txn, *position)) is None or entry.inode.uid != uid or position[1] in count.shared:
            continue
        if entry.kind is m.TrashKind.INODE:
            inos.append(entry.inode.ino)
        else:
            others.append(position)
    else:
        user.entries = 0
    return Step(tuple(inos), entries=tuple(others))


class Search:
    """Goes through the trash for files whose purge frees space on the targets of a pool. One whose chunks a snapshot, a
    clone or a living client keeps is passed over, and no longer counts for its owner."""

    def __init__(self, txn: ReadTxn, pool: PoolId, history: History, tally: Tally) -> None:
        self._pool = pool
        self._snapshots = {one.generation for one in history.living}
        self._tally = tally
        self._count = tally.count
        self._is_open = tally.is_open
        newest = next(iter(txn.range(*keys.all_of(b"q"), reverse=True)), None)
        self._newest_ns = 0 if newest is None else keys.first_field(newest[0])
        self._freed = FreedSpace(_END_ROWS)
        self._sharing: set[PoolId] = set()
        self._seen_files, self._seen_bytes = Counter[int](), Counter[int]()  # by user
        self._opened: set[InodeId] = set()
        self._has_passed_over = False
        self._ended: tuple[int, int, int] | None = None  # when, and how many entries and bytes the trash had

    def is_spent(self, txn: ReadTxn, history: History) -> bool:
        """Whether it has found nothing at the end, and nothing is known to have changed that."""
        if self._ended is None or self._ended[1] != scans.counts(txn).trashed:
            return False
        return self._tally.bytes_in(self._sharing) <= self._ended[2] and not self._is_outdated(history)

    def _is_outdated(self, history: History) -> bool:
        living = {one.generation for one in history.living}
        return self._has_passed_over and not (self._snapshots <= living and all(map(self._is_open, self._opened)))

    def may_find(self, txn: ReadTxn, history: History, now_ms: int) -> bool:
        """Whether searching again may find something, also after changes that :meth:`is_spent` does not notice."""
        is_old = self._ended is not None and self._has_passed_over and now_ms >= self._ended[0] + _RETRY_MS
        return is_old or not self.is_spent(txn, history)

    def goes_on(self, history: History) -> bool:
        """Whether this search can continue. If not, a new one has to begin at the oldest files."""
        return self._ended is None and not self._is_outdated(history)

    def step(self, txn: ReadTxn, index: MapIndex, history: History, wanted_bytes: int, now_ms: int) -> Step:
        """The next files, as many as take ``wanted_bytes`` on the disks. None until it is known who has most."""
        is_counted = self._count.add(txn, index, _ROWS_MAX)
        if not is_counted and self._count.after[0] < self._newest_ns:
            return Step()
        self._sharing = pool_overlap.pools_on(index, pool_overlap.targets_of(index, [self._pool]))
        self._snapshots.update(one.generation for one in history.living)
        inos, freed_bytes, rows, files = dict[InodeId, None](), 0, 0, self._in_turn()
        while freed_bytes < wanted_bytes and len(inos) < TRASH_LIST_MAX and rows < _ROWS_MAX:
            if (ino := next(files, None)) is None:
                if is_counted:
                    self._ended = now_ms, scans.counts(txn).trashed - len(inos), self._tally.bytes_in(self._sharing)
                break
            rows += 1
            if ino in inos or (entry := trash.find(txn, 0, ino)) is None:
                continue
            if self._is_open(ino):
                self._has_passed_over = True
                if len(self._opened) < _OPENED_MAX:
                    self._opened.add(ino)
                continue
            freed = self._freed.of(txn, index, history, entry.inode, self._sharing)
            self._has_passed_over |= freed.is_shared
            rows += freed.rows
            if freed.size_bytes:
                inos.update(dict.fromkeys([*(one for one in freed.partners if trash.row_of(txn, one)), ino]))
                freed_bytes += freed.size_bytes
        return Step(tuple(inos), freed_bytes)

    def _in_turn(self) -> Iterator[InodeId]:
        """The files that were not seen yet: each time the oldest of the user who has most left in these pools."""
        users, sharing = self._count.users, self._sharing
        turns = [(self._seen_bytes[uid] - user.bytes_in(sharing), uid) for uid, user in users.items()]
        heapq.heapify(turns)
        while turns:
            minus_bytes, uid = heapq.heappop(turns)
            if (file := users[uid].file(self._seen_files[uid])) is not None:
                size_bytes = 0 if sharing.isdisjoint(file.pools) else file.size_bytes
                self._seen_files[uid] += 1
                self._seen_bytes[uid] += size_bytes
                heapq.heappush(turns, (minus_bytes + size_bytes, uid))
                yield file.ino


def _usages(index: MapIndex, targets: TargetTable) -> Iterator[tuple[TargetId, Usage]]:
    for target, known in index.targets.items():
        usage = targets.usage(target)
        if usage is not None and known.state is not m.TargetState.OUT:
            yield target, usage


def _percent(usage: Usage) -> int:
    """How full the target is, in percent. A target without capacity counts as full."""
    return usage.used_bytes * 100 // usage.capacity_bytes if usage.capacity_bytes else 100
