"""What is given up for a writer that waits for space, and whether its wait can still succeed. Pure; leader memory.

Each kind is touched only when those before it have nothing left: garbage, the trash, what silent sessions hold, and
the last waste within files. Snapshots, open files of living clients, and all that a suspension or the mass-deletion
limit keeps, are never touched.

Failed attempts and other writers can make new garbage for ever. So for a writer that is starved, garbage counts as
spent.
"""

from collections.abc import Callable
from typing import Final

from shoalfs.base.ids import PoolId, SessionId, TargetId
from shoalfs.base.limits import CHUNK_BYTES_MAX, SESSION_TTL_MS
from shoalfs.mds import messages as m
from shoalfs.mds.leader import peer_pace
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.space import MakeRoom, RoomOutlook
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import deletion_guard, pool_overlap
from shoalfs.mds.redundancy.space_pressure import PRESSED_MS
from shoalfs.mds.space.early_deletion import EarlyDeletion
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import BulkTxn, ReadTxn

SHORT_GRACE_MS: Final = 2 * SESSION_TTL_MS  # while a target is filling up, and no writer waits yet
_LOOK_MS: Final = 100  # all writers of a pool get the same answer for so long
_LAST_RESORT_MS: Final = 2_000  # compaction has begun by then, if it finds anything
_STARVED_MS: Final = 1_000  # a writer that is still starved has asked again by then
_STARVED_DELAY_MS: Final = 40_000  # the garbage may yet suffice, and a session that ends loses its writes
_NEW_LEADER_MS: Final = 5_000  # until it has begun its census, and found chunks that no file uses
_ORPHANS_MAX: Final = 1_000


class Reclaim:
    """Of one leadership."""

    def __init__(self, state: LeaderState, now_ms: Callable[[], int]) -> None:
        self._state = state
        self._now_ms = now_ms
        self.early = EarlyDeletion(state.garbage, lambda target: state.targets.answers(target, now_ms()))
        # The first and the last look in a row that found nothing to free.
        self._stuck_ms: dict[PoolId, tuple[int, int]] = {}
        self._starved_until_ms: dict[PoolId, int] = {}
        self._looked: dict[PoolId, tuple[int, bool]] = {}  # until when, and whether space is being freed

    def may_delete(self, txn: ReadTxn) -> bool:
        index, targets = self._state.map_index(txn), self._state.targets
        if deletion_guard.is_held(txn) or not deletion_guard.all_heard(index, targets):
            return False
        if deletion_guard.is_space_short(index, targets):
            return True
        return not (self._state.garbage.delay_reason or deletion_guard.reason_to_delay(txn, index, targets))

    def targets_with_room(self, txn: ReadTxn) -> set[TargetId]:
        """Those whose pools neither fill up nor have writers that wait."""
        state, index, now_ms = self._state, self._state.map_index(txn), self._now_ms()
        pools = pool_overlap.pools_on(index, set(deletion_guard.short_targets(index, state.targets)))
        pools.update(pool for pool, (at_ms, _) in self._looked.items() if now_ms < at_ms + PRESSED_MS)
        pools.update(full.pool for full in state.nearly_full)
        return index.targets.keys() - pool_overlap.targets_of(index, pools)

    def grace_ms(self, txn: ReadTxn) -> int | None:
        """For how long garbage keeps its space now. None: as usual."""
        state = self._state
        if state.pressure.is_on(self._now_ms()) or state.nearly_full:
            return 0 if self.may_delete(txn) else None
        is_short = deletion_guard.is_space_short(state.map_index(txn), state.targets)
        return SHORT_GRACE_MS if is_short and self.may_delete(txn) else None

    def make_room(self, txn: BulkTxn, request: MakeRoom) -> RoomOutlook:
        """The targets' reports must confirm the shortage: a request alone gives nothing up."""
        state, now_ms = self._state, self._now_ms()
        index = state.map_index(txn)
        if (pool := index.pools.get(request.pool)) is None:
            return RoomOutlook(0, is_freeing=False)
        space = state.targets.space(index, pool, now_ms)
        if space.lacks_reports or not deletion_guard.all_heard(index, state.targets):
            return RoomOutlook(space.available_bytes, is_freeing=True)
        # Some room is in no group whose other members have room, too.
        usable_bytes = space.available_bytes - space.capacity_bytes // 20
        is_short = usable_bytes < request.size_bytes or self._is_nearly_full(pool)
        if not is_short:
            self._stuck_ms.pop(pool.id, None)
        if not is_short or not 0 < request.size_bytes <= space.capacity_bytes:
            return RoomOutlook(space.available_bytes, is_freeing=False)
        state.pressure.until_ms = now_ms + PRESSED_MS
        if request.is_starved and request.size_bytes <= CHUNK_BYTES_MAX:
            self._starved_until_ms[pool.id] = now_ms + _STARVED_MS
        until_ms, is_freeing = self._looked.get(pool.id, (0, False))
        if now_ms >= until_ms:
            is_freeing = self.may_delete(txn) and self._free(txn, pool, request, space.available_bytes)
            self._looked[pool.id] = now_ms + _LOOK_MS, is_freeing
        is_new = state.targets.led_ms(now_ms) < _NEW_LEADER_MS
        return RoomOutlook(space.available_bytes, is_freeing or is_new)

    def _is_nearly_full(self, pool: m.Pool) -> bool:
        return any(full.pool == pool.id for full in self._state.nearly_full)

    def _free(self, txn: BulkTxn, pool: m.Pool, request: MakeRoom, available_bytes: int) -> bool:
        """Begin with the next kind if necessary. Returns whether anything is being freed."""
        state, index, now_ms = self._state, self._state.map_index(txn), self._now_ms()
        sharing = pool_overlap.pools_on(index, pool_overlap.targets_of(index, [pool.id]))
        is_freeing = any(state.pressure.compacting[one] for one in sharing) or self._expects_garbage(txn, pool)
        if is_freeing and now_ms >= self._starved_until_ms.get(pool.id, 0):
            self._stuck_ms.pop(pool.id, None)
            return True
        delay_ms = _STARVED_DELAY_MS if is_freeing else _LAST_RESORT_MS
        return self._give_up(txn, pool, sharing, request, available_bytes, delay_ms) or is_freeing

    def _give_up(
        self,
        txn: BulkTxn,
        pool: m.Pool,
        sharing: set[PoolId],
        request: MakeRoom,
        available_bytes: int,
        delay_ms: int,
    ) -> bool:
        """As :meth:`_free`, for the kinds after garbage. ``sharing``: the pools on the same targets.
        ``delay_ms``: until silent sessions end, once the trash is spent."""
        state, now_ms = self._state, self._now_ms()
        since_ms, last_ms = self._stuck_ms.pop(pool.id, (now_ms, now_ms))
        if available_bytes >= 2 * request.size_bytes and not self._is_nearly_full(pool):
            return False  # the writer has yet to try what was freed last
        lacking_bytes = request.size_bytes - available_bytes
        is_chunk = request.size_bytes <= CHUNK_BYTES_MAX  # an allocation that fails in any case must cost nothing
        has_trash = scans.counts(txn).trashed not in (0, state.pressure.spent_trash.get(pool.id))
        if has_trash and (is_chunk or 0 < lacking_bytes <= state.trash_tally.bytes_in(sharing)):
            state.pressure.trash_wanted_bytes[pool.id] = max(1, lacking_bytes) * pool.replicas // pool.data
            return True
        if not is_chunk:
            return False
        if now_ms - last_ms >= _LAST_RESORT_MS:
            since_ms = now_ms
        self._stuck_ms[pool.id] = since_ms, now_ms
        state.pressure.last_resort_until_ms = now_ms + _LAST_RESORT_MS
        has_holders = self._end_silent(txn, request.session, sharing, is_due=now_ms - since_ms >= delay_ms)
        if not has_holders:  # the last waste comes in a trickle that never ends, so they would keep their space
            state.pressure.last_resort_pools.update(dict.fromkeys(sharing, now_ms + _LAST_RESORT_MS))
        return has_holders

    def has_garbage(self, txn: ReadTxn, pool: m.Pool) -> bool:
        """Whether some still takes space on its targets."""
        state, index, now_ms = self._state, self._state.map_index(txn), self._now_ms()
        targets = {t for t in pool_overlap.targets_of(index, [pool.id]) if state.targets.answers(t, now_ms)}
        return self.early.will_free(txn, index, targets)

    def _expects_garbage(self, txn: BulkTxn, pool: m.Pool) -> bool:
        """Whether there is some, or something is about to become garbage."""
        if self._state.strays or scans.cut_off(txn, 1) or self.has_garbage(txn, pool):
            return True
        return not all(map(self._state.sessions.may_be_open, scans.orphans(txn, _ORPHANS_MAX)))

    def _end_silent(self, txn: BulkTxn, waiter: SessionId, pools: set[PoolId], *, is_due: bool) -> bool:
        """Fence the silent sessions that keep space in these pools. Returns whether there are any, or sessions that are
        about to fall silent and may turn out to be such."""
        sessions, now_ms = self._state.sessions, self._now_ms()
        due_ms = 7 * peer_pace.renewal_period_ms(sessions.count, sessions.ttl_ms) // 5
        late = {session for session, _, _, ago_ms in sessions.describe(now_ms) if ago_ms > due_ms} | sessions.unreported
        holders = self._holders_among(txn, late, pools) if late else []
        if is_due:
            sessions.revoke(waiter, holders, now_ms)
        # Inventories take a while to list the last chunks of a client that has just died.
        return bool(holders) or any(next(txn.range(*keys.under(b"n", one)), None) for one in late - sessions.silent)

    def _holders_among(self, txn: BulkTxn, late: set[SessionId], pools: set[PoolId]) -> list[SessionId]:
        """Those with uncommitted chunks in these pools, or with removed files there that no other client has open."""
        sessions, index = self._state.sessions, self._state.map_index(txn)
        inodes = (records.INODE.load(txn, keys.inode(ino)) for ino in scans.orphans(txn, _ORPHANS_MAX))
        orphans = {one.ino for one in inodes if one and pools & pool_overlap.pools_of_file(txn, index, one)}
        orphans.difference_update(*(inos for one, inos in sessions.opens_among(orphans).items() if one not in late))

        def holds_space(session: SessionId) -> bool:
            listed = self._state.pressure.uncommitted.get(session, {})
            classes = scans.classified(txn, (chunk for pool, chunk in listed.items() if pool in pools))
            if m.ChunkClass.RESERVED in classes.values():
                return True
            missed = sessions.unanswered.get(session, ())
            return any(sessions.may_have_open(session, ino) or ino in missed for ino in orphans)

        return list(filter(holds_space, late))
