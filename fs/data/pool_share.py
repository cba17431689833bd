"""PoolShare: this client's part of a pool's reserves: its equal share, and an extra one while it writes much.

`mds/leader/reservations.py` has the leader's side. Extra shares are counted in RESERVE_PARTS of half the reserves.
"""

from collections.abc import Callable

from shoalfs.base.ids import PoolId
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT, RESERVE_PARTS
from shoalfs.fs.data.dirty_throttle import DirtyThrottle
from shoalfs.mds import messages as m


class PoolShare:
    """Computes how much of a pool's reserve this client may use, and asks for more.

    ``on_need`` has the session renewed at once.
    """

    def __init__(self, budget: DirtyThrottle, on_need: Callable[[], None]) -> None:
        self._on_need = on_need
        self._budget = budget
        self._needed = 0  # since the last renewal
        self._wanted = 0  # in the last renewal
        self._held = 0  # the largest extra share under which bytes may still be uncommitted
        self._half_bytes = 0  # of the smallest pool in which that was used

    def size_bytes(self, room: m.Room, pool: PoolId, half_bytes: int) -> int:
        """This client's share of the pool's reserve, for a write. The whole reserve is twice ``half_bytes``."""
        equal_bytes, budget = half_bytes // room.sharers, self._budget
        is_short = 2 * (budget.used_bytes + CHUNK_BYTES_DEFAULT) > equal_bytes
        if is_short and equal_bytes < min(half_bytes, budget.bytes_max):
            if not (self._needed or self._wanted):
                self._on_need()
            self._needed = max(self._needed, min(_parts(budget.bytes_max, half_bytes), RESERVE_PARTS))
        if not (half_bytes and pool in room.roomy_pools and (extra := room.extra)):
            return equal_bytes
        self._half_bytes = min(self._half_bytes, half_bytes) if self._held else half_bytes
        self._held = max(self._held, extra)
        return equal_bytes + half_bytes * extra // RESERVE_PARTS

    def report(self, room: m.Room, accepted_bytes: int) -> tuple[int, int]:
        """Return, for a renewal, what this client wants, and what the leader must not give to others.

        The caller lowers ``room.extra`` to the former before it sends them, because the reply may be lost.
        """
        self._wanted, self._needed = self._needed, 0
        if self._held:
            beyond_bytes = max(0, accepted_bytes - self._half_bytes // max(1, room.sharers))
            self._held = min(self._held, _parts(beyond_bytes, self._half_bytes))
        return self._wanted, max(self._held, min(room.extra, self._wanted))


def _parts(size_bytes: int, half_bytes: int) -> int:
    return -(-size_bytes * RESERVE_PARTS // half_bytes)
