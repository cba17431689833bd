"""What is given up for a writer that waits for space, and whether its wait can still succeed. Pure; leader memory.

Each kind is touched only when those before it have nothing left: garbage, the trash, the last waste within files, and
what silent sessions hold. Snapshots, open files of living clients, and all that a suspension or the mass-deletion limit
keeps, are never touched.
"""

from collections.abc import Callable
from typing import Final

from shoalfs.base.ids import PoolId, SessionId
from shoalfs.base.limits import CHUNK_BYTES_MAX, SESSION_TTL_MS
from shoalfs.mds import messages as m
from shoalfs.mds.leader import peer_pace
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.space import MakeRoom, RoomOutlook
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import deletion_guard
from shoalfs.mds.redundancy.space_pressure import PRESSED_MS
from shoalfs.mds.space.early_deletion import EarlyDeletion
from shoalfs.mds.store import keys
from shoalfs.mds.store.txn import BulkTxn, ReadTxn

SHORT_GRACE_MS: Final = 2 * SESSION_TTL_MS  # while a target is filling up, and no writer waits yet
_LOOK_MS: Final = 100  # all writers of a pool get the same answer for so long
_LAST_RESORT_MS: Final = 2_000  # compaction has begun by then, if it finds anything
_NEW_LEADER_MS: Final = 5_000  # until it has begun its census, and found chunks that no file uses
_ORPHANS_MAX: Final = 1_000


class Reclaim:
    """Of one leadership."""

    def __init__(self, state: LeaderState, now_ms: Callable[[], int]) -> None:
        self._state = state
        self._now_ms = now_ms
        self.early = EarlyDeletion(state.garbage, lambda target: state.targets.answers(target, now_ms()))
        self._last_resort_ms = 0  # since when
        self._looked: dict[PoolId, tuple[int, bool]] = {}  # until when, and whether space is being freed

    def may_delete(self, txn: ReadTxn) -> bool:
        index, targets = self._state.map_index(txn), self._state.targets
        if deletion_guard.is_held(txn) or not deletion_guard.all_heard(index, targets):
            return False
        return deletion_guard.is_space_short(index, targets) or not deletion_guard.reason_to_delay(txn, index, targets)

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
        if not is_short or not 0 < request.size_bytes <= space.capacity_bytes:
            return RoomOutlook(space.available_bytes, is_freeing=False)
        state.pressure.until_ms = now_ms + PRESSED_MS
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
        state = self._state
        if state.pressure.compacting or self._has_garbage(txn, pool):
            return True
        if available_bytes >= 2 * request.size_bytes and not self._is_nearly_full(pool):
            return False  # the writer has yet to try what was freed last
        lacking_bytes = request.size_bytes - available_bytes
        is_chunk = request.size_bytes <= CHUNK_BYTES_MAX  # an allocation that fails in any case must cost nothing
        has_trash = scans.counts(txn).trashed not in (0, state.pressure.spent_trash)
        if has_trash and (is_chunk or 0 < lacking_bytes <= (state.trash_tally.total_bytes or 0)):
            state.pressure.trash_wanted_bytes = max(1, lacking_bytes) * pool.replicas // pool.data
            return True
        if not is_chunk:
            return False
        now_ms = self._now_ms()
        if now_ms >= state.pressure.last_resort_until_ms:
            self._last_resort_ms = now_ms
        state.pressure.last_resort_until_ms = now_ms + _LAST_RESORT_MS
        return self._end_silent(txn, request.session, is_due=now_ms - self._last_resort_ms >= _LAST_RESORT_MS)

    def _has_garbage(self, txn: BulkTxn, pool: m.Pool) -> bool:
        """Also what is about to become garbage."""
        state, now_ms = self._state, self._now_ms()
        index = state.map_index(txn)
        targets = {t for t, target in index.targets.items() if pool.uses(target) and state.targets.answers(t, now_ms)}
        if state.strays or scans.cut_off(txn, 1) or self.early.will_free(txn, index, targets):
            return True
        return not all(map(state.sessions.may_be_open, scans.orphans(txn, _ORPHANS_MAX)))

    def _end_silent(self, txn: BulkTxn, waiter: SessionId, *, is_due: bool) -> bool:
        """Fence the silent sessions that may keep removed files open, or have chunks that are not committed. Returns
        whether there are any, or such sessions that are about to fall silent."""
        sessions, now_ms = self._state.sessions, self._now_ms()
        orphans = scans.orphans(txn, _ORPHANS_MAX)

        def may_hold_space(session: SessionId) -> bool:
            missed = sessions.unanswered.get(session, ())
            has_chunks = next(txn.range(*keys.under(b"n", session)), None) is not None
            return has_chunks or any(sessions.may_have_open(session, ino) or ino in missed for ino in orphans)

        due_ms = 7 * peer_pace.renewal_period_ms(sessions.count, sessions.ttl_ms) // 5
        late = {session for session, _, _, ago_ms in sessions.describe(now_ms) if ago_ms > due_ms}
        holders = list(filter(may_hold_space, late | sessions.unreported))
        if is_due:
            sessions.revoke(waiter, holders, now_ms)
        return bool(holders)
