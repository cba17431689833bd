"""ExtraShares: gives writers the part of the reserves that idle and dead mounts would withhold from them. Pure.

Every mount keeps its equal share of one half of the reserves, because it may begin to write at any moment. While a pool
has room, a session that needs more gets an **extra share** from the other half, up to what it would have if only such
sessions existed. The leader books each one until its holder reports that it no longer uses it.

The extra shares of silent sessions are charged to the pool's free space instead, up to as much again. If a pool runs
short while more than the half is booked, it counts as full, so that its whole reserve is left for those bytes.
"""

from typing import TYPE_CHECKING

from shoalfs.base.limits import RESERVE_PARTS
from shoalfs.mds import messages as m
from shoalfs.mds.leases.session_table import SessionTable

if TYPE_CHECKING:
    from shoalfs.base.ids import SessionId


class ExtraShares:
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
