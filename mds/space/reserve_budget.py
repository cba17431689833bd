"""ReserveBudget: keeps compaction within half of a pool's reserves; promised bytes need the rest. Pure.

An order takes space at once, and frees more only when the old chunks are deleted. So it counts until then.
"""

from shoalfs.base.limits import reserve_bytes
from shoalfs.mds.messages.pool_space import Space


class ReserveBudget:
    def __init__(self) -> None:
        self._taken_bytes = 0
        self.is_spent = False

    def take(self, size_bytes: int, space: Space) -> bool:
        """Whether an order may copy so much now. The first always may, or a small pool would stay full."""
        room_bytes = space.available_bytes + reserve_bytes(space.capacity_bytes) // 2
        self.is_spent = self._taken_bytes > 0 and self._taken_bytes + size_bytes > room_bytes
        if not self.is_spent:
            self._taken_bytes += size_bytes
        return not self.is_spent

    def settle(self, space: Space, *, has_garbage: bool) -> None:
        """Call this only while no order is being carried out."""
        if not has_garbage or space.available_bytes > reserve_bytes(space.capacity_bytes):
            self._taken_bytes, self.is_spent = 0, False
