"""How much of their inventories chunkservers report at a time, so that the leader has time for other requests. Pure.

The thread that compares inventories also answers all metadata requests. A new leader knows nothing of any target, and
all servers together could keep this thread busy for hours. So only HURRIED_PER_S_MAX chunks a second are for urgent
reports, which are large as long as some of these are left. All other reports have the usual size, and many servers
take turns with them, because a part costs as much as thirty chunks before its first one is compared. Half of the urgent
ones are reserved for targets on which a change of the map waits: those that came back, and members that joined a group.
"""

from typing import Final

from xxhash import xxh3_64_intdigest

from shoalfs.transport.base.limits import HEARTBEAT_MS, INVENTORY_HURRIED_MAX, INVENTORY_PER_HEARTBEAT_MAX

HURRIED_PER_S_MAX: Final = 50_000  # a tenth of a core
USUAL_PER_S_MAX: Final = 25_000
_USUAL_PER_BEAT_MAX: Final = USUAL_PER_S_MAX * HEARTBEAT_MS // 1000


class Pace:
    def __init__(self) -> None:
        self._room = 0.0  # chunks that may be requested urgently now; may fall below 0
        self._now_ms = 0

    def count(self, now_ms: int, node: str, servers: int, sharers: int, *, hurried: bool, awaited: bool) -> int:
        """How many chunks the server ``node`` may report next, of all its ``sharers`` targets together; 0: it is not
        its turn. ``awaited``: a change of the map waits for the result."""
        if hurried:
            gained = (now_ms - self._now_ms) * HURRIED_PER_S_MAX / 1000
            self._room, self._now_ms = min(self._room + gained, float(HURRIED_PER_S_MAX)), now_ms
            if self._room > (0 if awaited else HURRIED_PER_S_MAX // 2):
                self._room -= INVENTORY_HURRIED_MAX / max(1, sharers)
                return INVENTORY_HURRIED_MAX
        beats = -(-servers * INVENTORY_PER_HEARTBEAT_MAX // _USUAL_PER_BEAT_MAX)  # until its next turn
        # By chance, because servers beat at their own times, and could miss a fixed turn again and again.
        is_turn = beats <= 1 or xxh3_64_intdigest(node.encode(), now_ms) % beats == 0
        return INVENTORY_PER_HEARTBEAT_MAX if is_turn else 0
