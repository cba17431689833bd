"""What a pool that is nearly full gives up, and whether a writer's wait can still succeed. Leader memory.

ENOSPC for one writer is better than a loss for anybody else. Ordinary garbage costs nobody anything, and goes as soon
as space is short. All else yields only when the targets report that the pool is nearly full, and only by as much as it
lacks once all that is already being freed is counted. The order is: removed files that silent clients keep, protected
garbage, the trash. No session ends for space. Snapshots, open files of living clients, and all that a suspension keeps,
are never touched.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from shoalfs.base.ids import InodeId, PoolId, TargetId
from shoalfs.base.limits import CHUNK_BYTES_MAX, SESSION_TTL_MS, TRASH_YIELDED_PERCENT, fill_bytes_max
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import TRASH_YIELD_MS, Clock
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.space import MakeRoom, RoomOutlook
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import deletion_guard, pool_overlap, trash_reclaim
from shoalfs.mds.redundancy.space_pressure import PRESSED_MS
from shoalfs.mds.space import removed_files
from shoalfs.mds.space.early_deletion import MUCH_BYTES, EarlyDeletion
from shoalfs.mds.store.txn import BulkTxn, ReadTxn

log = logging.getLogger("shoal.mds.space")

SHORT_GRACE_MS: Final = 2 * SESSION_TTL_MS  # while a target is filling up, and no writer waits yet
_LOOK_MS: Final = 100  # writers of similar chunks get the same answer for so long
_LAST_RESORT_MS: Final = 2_000  # compaction has begun by then, if it finds anything
_NEW_LEADER_MS: Final = 5_000  # until it has begun its census, and found chunks that no file uses


@dataclass(frozen=True)
class _Wait:
    """The last request of a writer that has found no room in a pool, and its answer."""

    asked_ms: int
    size_bytes: int
    is_freeing: bool
    removed: tuple[int, int, int]  # the numbers of trashed files, orphans and garbage chunks at that time


@dataclass
class _Lack:
    """What a pool has lacked at least, on its disks, at every look since then."""

    since_ms: int
    size_bytes: int


class Reclaim:
    """Frees space in the pools that are nearly full, during one leadership."""

    def __init__(self, state: LeaderState, clock: Clock) -> None:
        self._state = state
        self._now_ms: Callable[[], int] = clock.now_ms
        self.early = EarlyDeletion(
            state.garbage, lambda target: state.targets.answers(target, clock.now_ms()), clock.now_ns
        )
        self._waits = defaultdict[PoolId, dict[int, _Wait]](dict)  # by the order of magnitude of their sizes
        self._lacks: dict[PoolId, _Lack] = {}
        self._rests_until_ms: dict[PoolId, int] = {}  # some disks report freed space late

    def may_delete(self, txn: ReadTxn) -> bool:
        state = self._state
        return not deletion_guard.is_held(txn) and deletion_guard.all_heard(state.map_index(txn), state.targets)

    def targets_with_room(self, txn: ReadTxn) -> set[TargetId]:
        """Return the targets whose pools neither fill up nor have writers that wait."""
        state, index = self._state, self._state.map_index(txn)
        pools = pool_overlap.pools_on(index, set(deletion_guard.short_targets(index, state.targets)))
        return index.targets.keys() - pool_overlap.targets_of(index, pools | self._pressed_pools())

    def _pressed_pools(self) -> set[PoolId]:
        return {*filter(self._awaited_bytes, self._waits), *(full.pool for full in self._state.nearly_full)}

    def _awaited_bytes(self, pool: PoolId) -> int:
        """The largest chunk for which a writer waits; 0: none does."""
        waits, since_ms = self._waits.get(pool, {}).values(), self._now_ms() - PRESSED_MS
        return max((wait.size_bytes for wait in waits if wait.asked_ms > since_ms), default=0)

    def grace_ms(self, txn: ReadTxn) -> int | None:
        """For how long ordinary garbage keeps its space now. None: as usual."""
        state = self._state
        if state.pressure.is_on(self._now_ms()) or state.nearly_full:
            return 0 if self.may_delete(txn) else None
        is_short = deletion_guard.is_space_short(state.map_index(txn), state.targets)
        return SHORT_GRACE_MS if is_short and self.may_delete(txn) else None

    # --- answers to clients ------------------------------------------------------------------------------------------

    def possible_bytes(self, txn: BulkTxn, number: PoolId) -> int:
        """About how much could be written to the pool if all yielded. Asking gives nothing up.

        It is negative if files have reserved more than that.
        """
        state, index = self._state, self._state.map_index(txn)
        if (pool := index.pools.get(number)) is None:
            return 0
        space = state.targets.space(index, pool, self._now_ms())
        if space.lacks_reports or not deletion_guard.all_heard(index, state.targets):
            return space.capacity_bytes
        left_bytes = space.available_bytes - self._overbooked_bytes(txn, pool) * pool.data // pool.replicas
        if deletion_guard.is_held(txn):
            return left_bytes
        removed = self._removed_files(txn, pool)
        disk_bytes = removed.closed_bytes + sum(removed.of_others.values()) + removed.doubtful_bytes
        disk_bytes += self.early.garbage_bytes(txn, index, self._targets(txn, pool))
        more_bytes = disk_bytes * pool.data // pool.replicas + state.trash_tally.bytes_in(self._sharing(txn, pool))
        return min(fill_bytes_max(space.capacity_bytes), left_bytes + more_bytes)

    def _overbooked_bytes(self, txn: ReadTxn, pool: m.Pool) -> int:
        """The reserved room for which the pool's disks have yet to give something up."""
        targets, size_bytes = self._state.targets, 0
        for target in self._targets(txn, pool):
            if (withheld_bytes := targets.withheld_bytes(target)) and (usage := targets.filled(target)):
                size_bytes += max(0, min(withheld_bytes, usage.used_bytes - fill_bytes_max(usage.capacity_bytes)))
        return size_bytes

    def make_room(self, txn: BulkTxn, request: MakeRoom) -> RoomOutlook:
        """The targets' reports must confirm the shortage: a request alone gives nothing up. One for more than a chunk
        is no write, but the fallocate of an older client."""
        state, now_ms = self._state, self._now_ms()
        index = state.map_index(txn)
        if (pool := index.pools.get(request.pool)) is None:
            return RoomOutlook(0, is_freeing=False)
        space = state.targets.space(index, pool, now_ms)
        if space.lacks_reports or not deletion_guard.all_heard(index, state.targets):
            return RoomOutlook(space.available_bytes, is_freeing=True)
        # Some room is in no group whose other members have room, too.
        usable_bytes = space.available_bytes - space.capacity_bytes // 20
        is_short = usable_bytes < request.size_bytes or any(full.pool == pool.id for full in state.nearly_full)
        if not is_short or not 0 < request.size_bytes <= min(CHUNK_BYTES_MAX, space.capacity_bytes):
            return RoomOutlook(space.available_bytes, is_freeing=False)
        state.pressure.until_ms = now_ms + PRESSED_MS
        wait = self._waits[pool.id].get(magnitude := request.size_bytes.bit_length())
        counts = scans.counts(txn)
        removed = counts.trashed, counts.orphans, counts.garbage_chunks
        # A single refusal can end a write, so it must not be older than the last removal.
        if wait is None or now_ms >= wait.asked_ms + _LOOK_MS or not (wait.is_freeing or wait.removed == removed):
            is_freeing = self.may_delete(txn) and self._is_freeing(txn, pool, request, space.available_bytes)
            wait = self._waits[pool.id][magnitude] = _Wait(now_ms, request.size_bytes, is_freeing, removed)
        return RoomOutlook(space.available_bytes, wait.is_freeing or state.targets.led_ms(now_ms) < _NEW_LEADER_MS)

    def _is_freeing(self, txn: BulkTxn, pool: m.Pool, request: MakeRoom, available_bytes: int) -> bool:
        """Whether enough for the writer may come free. If not, or if others take it, compaction goes to its limit."""
        state, index, now_ms = self._state, self._state.map_index(txn), self._now_ms()
        sharing, removed = self._sharing(txn, pool), self._removed_files(txn, pool)
        needed_bytes = max(1, request.size_bytes - available_bytes) * pool.replicas // pool.data
        is_freeing = bool(state.strays) or self._coming_bytes(txn, pool, removed) >= needed_bytes
        if not is_freeing and self._excess_bytes(txn, pool, request.size_bytes):
            is_freeing = (
                bool(removed.of_others)
                or (request.size_bytes > available_bytes and sum(removed.own.values()) >= needed_bytes)
                or self.early.has_protected(txn, index, pool.id, self._targets(txn, pool))
                or self._has_trash(txn, pool)
            )
        is_compacting = any(state.pressure.compacting[one] for one in sharing)
        if request.is_starved or not (is_freeing or is_compacting):
            state.pressure.last_resort_until_ms = now_ms + _LAST_RESORT_MS
            state.pressure.last_resort_pools.update(dict.fromkeys(sharing, now_ms + _LAST_RESORT_MS))
        return is_freeing or is_compacting

    def has_garbage(self, txn: ReadTxn, pool: m.Pool) -> bool:
        """Whether some that is about to be deleted still takes space on its targets."""
        index, targets = self._state.map_index(txn), self._targets(txn, pool)
        if self.early.coming_bytes(txn, index, targets):
            return True
        is_yielding = self._excess_bytes(txn, pool, self._awaited_bytes(pool.id)) > 0
        return is_yielding and self.early.has_protected(txn, index, pool.id, targets)

    # --- yielding ----------------------------------------------------------------------------------------------------

    def give_way(self, txn: BulkTxn) -> bool:
        """One bounded step for each pool that lacks space. Returns whether the next one is due at once."""
        pools = self._pressed_pools() if self.may_delete(txn) else set()
        self._lacks = {number: lack for number, lack in self._lacks.items() if number in pools}
        known = self._state.map_index(txn).pools
        goes_on = [self._give_way(txn, known[number]) for number in sorted(pools) if number in known]
        return any(goes_on)

    def _give_way(self, txn: BulkTxn, pool: m.Pool) -> bool:
        """A lack counts only once it has outlasted the next report of each target: the last one may be outdated."""
        state, now_ms, awaited_bytes = self._state, self._now_ms(), self._awaited_bytes(pool.id)
        lack = self._lacks.pop(pool.id, None)
        if not awaited_bytes and now_ms < self._rests_until_ms.get(pool.id, 0):
            return False
        removed = self._removed_files(txn, pool)
        lacking_bytes = self._excess_bytes(txn, pool, awaited_bytes) - self._coming_bytes(txn, pool, removed)
        if lacking_bytes <= 0 or state.pressure.trash_wanted_bytes:
            return False
        lack = (
            _Lack(now_ms, lacking_bytes) if lack is None else _Lack(lack.since_ms, min(lack.size_bytes, lacking_bytes))
        )
        usages = filter(None, map(state.targets.usage, self._targets(txn, pool)))
        if any(usage.seen_ms <= lack.since_ms for usage in usages):
            self._lacks[pool.id] = lack
            return False
        if (left_bytes := self._give_up(txn, pool, removed, lack.size_bytes)) > 0:
            self._lacks[pool.id] = _Lack(lack.since_ms, left_bytes)
            return True
        for number in self._sharing(txn, pool):
            self._lacks.pop(number, None)
            self._rests_until_ms[number] = now_ms + TRASH_YIELD_MS
        return False

    def _give_up(self, txn: BulkTxn, pool: m.Pool, removed: removed_files.RemovedFiles, size_bytes: int) -> int:
        """Give up ``size_bytes`` of the first kind of data that is left.

        Returns how much more of it the next step has to find. The next kind waits for new reports.
        """
        state, index, targets = self._state, self._state.map_index(txn), self._targets(txn, pool)
        if removed.of_others:
            self._abandon(removed.of_others.items(), size_bytes)
        elif self.early.has_protected(txn, index, pool.id, targets):
            size_bytes -= self.early.give_up(txn, index, pool.id, targets, size_bytes)
            return size_bytes if self.early.has_protected(txn, index, pool.id, targets) else 0
        elif self._searches_trash(txn, pool):
            state.pressure.trash_wanted_bytes[pool.id] = size_bytes
        elif removed.own:
            space = state.targets.space(index, pool, self._now_ms())
            lacking_bytes = self._awaited_bytes(pool.id) - space.available_bytes
            if 0 < (disk_bytes := lacking_bytes * pool.replicas // pool.data) <= sum(removed.own.values()):
                self._abandon(removed.own.items(), disk_bytes)
        return 0

    def _abandon(self, files: Iterable[tuple[InodeId, int]], wanted_bytes: int) -> None:
        """As few as have so many bytes."""
        for ino, size_bytes in sorted(files, key=lambda file: -file[1]):
            if wanted_bytes > 0:
                self._state.sessions.abandon(ino)
                log.warning("removed inode %d is deleted for its space, although a silent client may have it open", ino)
                wanted_bytes -= size_bytes

    def _excess_bytes(self, txn: ReadTxn, pool: m.Pool, awaited_bytes: int) -> int:
        """How much has to leave the pool's disks; 0 unless it is nearly full, or has no room for the awaited chunk.
        Also 0 if that would make no room."""
        state, index = self._state, self._state.map_index(txn)
        if trash_reclaim.is_crowded_out(index, state.targets, pool.id):
            return 0
        # A sum of rooms may fit on no group.
        short_bytes = 2 * awaited_bytes - state.targets.space(index, pool, self._now_ms()).available_bytes
        excess_bytes = max(0, short_bytes) * pool.replicas // pool.data
        if excess_bytes:
            excess_bytes += self._overbooked_bytes(txn, pool)
        if any(full.pool == pool.id for full in trash_reclaim.nearly_full(index, state.targets)):
            usages = filter(None, map(state.targets.usage, self._targets(txn, pool)))
            above = (one.used_bytes - one.capacity_bytes * TRASH_YIELDED_PERCENT // 100 for one in usages)
            excess_bytes = max(excess_bytes, sum(max(0, size_bytes) for size_bytes in above))
        return excess_bytes

    def _coming_bytes(self, txn: ReadTxn, pool: m.Pool, removed: removed_files.RemovedFiles) -> int:
        """What comes free on its disks without a further decision, and what may do so once late clients are known."""
        if scans.cut_off(txn, 1):
            return MUCH_BYTES
        garbage_bytes = self.early.coming_bytes(txn, self._state.map_index(txn), self._targets(txn, pool))
        return garbage_bytes + removed.closed_bytes + removed.doubtful_bytes

    def _has_trash(self, txn: ReadTxn, pool: m.Pool) -> bool:
        """Whether a purge may free space."""
        search = self._state.pressure.trash_searches.get(pool.id)
        return bool(scans.counts(txn).trashed) and not (search and search.is_spent(txn, self._state.history()))

    def _searches_trash(self, txn: ReadTxn, pool: m.Pool) -> bool:
        search = self._state.pressure.trash_searches.get(pool.id)
        may_find = search is None or search.may_find(txn, self._state.history(), self._now_ms())
        return bool(scans.counts(txn).trashed) and may_find

    def _removed_files(self, txn: BulkTxn, pool: m.Pool) -> removed_files.RemovedFiles:
        return removed_files.survey(txn, self._state, self._sharing(txn, pool), self._now_ms())

    def _targets(self, txn: ReadTxn, pool: m.Pool) -> set[TargetId]:
        """Return the pool's targets that take orders."""
        index, now_ms = self._state.map_index(txn), self._now_ms()
        serving = (
            t for t in pool_overlap.targets_of(index, [pool.id]) if index.targets[t].state is not m.TargetState.OUT
        )
        return {target for target in serving if self._state.targets.answers(target, now_ms)}

    def _sharing(self, txn: ReadTxn, pool: m.Pool) -> set[PoolId]:
        """The pools on the same targets."""
        index = self._state.map_index(txn)
        return pool_overlap.pools_on(index, pool_overlap.targets_of(index, [pool.id]))
