"""Reservations: what the leader reports to sessions of the room for changes that return before their commit. Pure.

`fs/data/reservation.py` has the rules by which a client uses that.
"""

import errno
from collections import Counter
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Final

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import PoolId, SessionId
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT, HEARTBEAT_MS, MIB, RESERVE_PARTS, fill_bytes_max
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.redundancy.target_table import TargetTable

FULL_STORE_BYTES_MAX: Final = 64 * MIB  # of one session's commits while the store is full, whatever they claim

_ROOMY_PERCENT: Final = 10  # of a pool's capacity is available: five to ten times its reserves
_COMMITS: Final = frozenset({m.Op.COMMIT_INLINE, m.Op.COMMIT_EXTENTS})


class ExtraShares:
    """Gives writers the part of the reserves that idle and dead mounts would withhold from them.

    Every mount keeps its equal share of one half of the reserves, because it may begin to write at any moment. While a
    pool has room, a session that needs more gets an **extra share** from the other half, up to what it would have if
    only such sessions existed. The leader books each one until its holder reports that it no longer uses it.

    The extra shares of silent sessions are charged to the pool's free space instead, up to as much again. If a pool
    runs short while more than the half is booked, it counts as full, so that its whole reserve is left for those bytes.
    """

    def __init__(self) -> None:
        self._booked: dict[SessionId, int] = {}  # Invariant: no zero entries
        self._wanting: set[SessionId] = set()
        self._total = 0  # Invariant: the sum of ``_booked``

    @property
    def is_overbooked(self) -> bool:
        return self._total > RESERVE_PARTS

    def drop_ended(self, sessions: SessionTable) -> None:
        self._wanting = set(filter(sessions.knows, self._wanting))
        self._booked = {session: parts for session, parts in self._booked.items() if sessions.knows(session)}
        self._total = sum(self._booked.values())

    def grant(self, sessions: SessionTable, renewal: m.Renew, sharers: int) -> int:
        """The sender's extra share until its next renewal."""
        session, held = renewal.session, min(max(0, renewal.extra_held), RESERVE_PARTS)
        self._total -= self._booked.pop(session, 0)
        self._wanting.discard(session)
        granted = 0
        if renewal.extra_wanted > 0:
            writers = 1 + len(self._wanting) - len(self._wanting & sessions.silent)
            self._wanting.add(session)
            of_silent = sum(self._booked.get(silent, 0) for silent in sessions.silent)
            # A new leader knows what is held only when all sessions have reported.
            is_known = sessions.unreported <= sessions.silent
            free = RESERVE_PARTS - self._total + min(of_silent, RESERVE_PARTS) if is_known else held
            granted = max(0, min(renewal.extra_wanted, free, RESERVE_PARTS // writers - RESERVE_PARTS // sharers))
        if booked := max(granted, held):
            self._booked[session] = booked
            self._total += booked
        return granted


class Reservations:
    def __init__(self) -> None:
        self._sharers: set[SessionId] = set()  # may have some that have ended
        self._full_pools: tuple[PoolId, ...] = ()
        self._full_until_ms = 0
        self._extras = ExtraShares()
        self._roomy_pools: tuple[PoolId, ...] = ()
        self._roomy_until_ms = 0
        self._overdrawn: Counter[SessionId] = Counter()

    def in_pools(
        self, sessions: SessionTable, renewal: m.Renew, index: MapIndex, targets: TargetTable, now_ms: int
    ) -> m.Room:
        """The sender's room, as far as pools decide it."""
        sharers, full = self.sharers(sessions, renewal), self.full_pools(index, targets, now_ms)
        is_needed = renewal.extra_wanted or renewal.extra_held or self._extras.is_overbooked
        if is_needed and now_ms >= self._roomy_until_ms:
            self._extras.drop_ended(sessions)
            self._roomy_until_ms = now_ms + HEARTBEAT_MS
            spaces = ((pool.id, targets.space(index, pool, now_ms)) for pool in index.pools.values())
            self._roomy_pools = tuple(
                pool for pool, space in spaces if 100 * space.available_bytes > _ROOMY_PERCENT * space.capacity_bytes
            )
        extra = self._extras.grant(sessions, renewal, sharers)
        if self._extras.is_overbooked:
            full = tuple(pool for pool in index.pools if pool in full or pool not in self._roomy_pools)
        return m.Room(sharers, full, extra=extra, roomy_pools=self._roomy_pools if extra else ())

    def sharers(self, sessions: SessionTable, renewal: m.Renew) -> int:
        """Among how many sessions the reserves are divided, with the sender."""
        if renewal.reserves:
            self._sharers.add(renewal.session)
        if len(self._sharers) > sessions.count:
            self._sharers = set(filter(sessions.knows, self._sharers))
        return len(self._sharers) + (not renewal.reserves)

    def full_pools(self, index: MapIndex, targets: TargetTable, now_ms: int) -> tuple[PoolId, ...]:
        """Return the pools in which each group has a full target, at most a heartbeat ago."""
        if now_ms >= self._full_until_ms:
            self._full_until_ms, self._full_pools = now_ms + HEARTBEAT_MS, ()
            if full := {target for target in index.targets if _is_full(targets, index.targets[target])}:
                with_room = {group.pool for group in index.map.groups if full.isdisjoint(group.targets)}
                self._full_pools = tuple(pool.id for pool in index.map.pools if pool.id not in with_room)
        return self._full_pools

    def admit(self, session: SessionId, commands: Sequence[m.Command], is_store_full: Callable[[], bool]) -> None:
        """A full store takes promised commits. Raises ENOSPC beyond what a client can have promised."""
        if _COMMITS.isdisjoint(map(attrgetter("op"), commands)):
            return
        if not is_store_full():
            self._overdrawn.clear()
            return
        self._overdrawn[session] += sum(len(command.body) for command in commands if command.op in _COMMITS)
        if self._overdrawn[session] > FULL_STORE_BYTES_MAX:
            raise PosixError(errno.ENOSPC, "the metadata service has no room for more: see `shoal status`")


def _is_full(targets: TargetTable, target: m.Target) -> bool:
    usage = targets.filled(target.id)
    if usage is None or usage.failed or target.state in (m.TargetState.DOWN, m.TargetState.OUT):
        return False
    return usage.used_bytes + CHUNK_BYTES_DEFAULT > fill_bytes_max(usage.capacity_bytes)
