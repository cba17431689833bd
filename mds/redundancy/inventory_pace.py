"""How much of their inventories chunkservers report at a time, so that the leader has time for other requests. Pure.

The thread that compares inventories also answers all metadata requests. A new leader knows nothing of any target, and
all servers together could keep this thread busy for hours. So only HURRIED_PER_S_MAX chunks a second are for urgent
reports, which are large as long as some of these are left. All other reports have the usual size, and many servers
take turns with them, because a part costs as much as thirty chunks before its first one is compared. Half of the urgent
ones are reserved for targets on which a change of the map waits: those that came back, and members that joined a group.
The others count double in a large cluster, where they go on for hours after each failover.
"""

from typing import Final

from xxhash import xxh3_64_intdigest

from shoalfs.transport.base.ids import TargetId
from shoalfs.transport.base.limits import HEARTBEAT_MS, INVENTORY_HURRIED_MAX, INVENTORY_PER_HEARTBEAT_MAX

HURRIED_PER_S_MAX: Final = 50_000  # a tenth of a core
USUAL_PER_S_MAX: Final = 15_000
_USUAL_PER_BEAT_MAX: Final = USUAL_PER_S_MAX * HEARTBEAT_MS // 1000
_LARGE_SERVERS: Final = 100
_REST_MS_PER_MEMBER: Final = 1  # finding a group's rows takes a hundredth of this


class Pace:
    def __init__(self) -> None:
        self._room = 0.0  # chunks that may be requested urgently now; may fall below 0
        self._now_ms = 0
        self._rests_until_ms: dict[TargetId, int] = {}

    def may_begin(self, now_ms: int, target: TargetId, members: int) -> bool:
        """Whether the target may begin a sweep that is not urgent. With few chunks it would be over at once, and each
        sweep costs a look at all its groups. ``members``: of all groups of the cluster together."""
        until_ms = self._rests_until_ms.get(target)
        return until_ms is None or now_ms >= until_ms or members * _REST_MS_PER_MEMBER < HEARTBEAT_MS

    def began(self, now_ms: int, target: TargetId, members: int) -> None:
        """The first part of a sweep has come."""
        self._rests_until_ms[target] = now_ms + members * _REST_MS_PER_MEMBER

    def count(self, now_ms: int, node: str, servers: int, sharers: int, *, hurried: bool, awaited: bool) -> int:
        """How many chunks the server ``node`` may report next, of all its ``sharers`` targets together; 0: it is not
        its turn. ``awaited``: a change of the map waits for the result."""
        if hurried:
            gained = (now_ms - self._now_ms) * HURRIED_PER_S_MAX / 1000
            self._room, self._now_ms = min(self._room + gained, float(HURRIED_PER_S_MAX)), now_ms
            if self._room > (0 if awaited else HURRIED_PER_S_MAX // 2):
                weight = 1 if awaited else 1 + min(1, servers / _LARGE_SERVERS)
                self._room -= weight * INVENTORY_HURRIED_MAX / max(1, sharers)
                return INVENTORY_HURRIED_MAX
        beats = -(-servers * INVENTORY_PER_HEARTBEAT_MAX // _USUAL_PER_BEAT_MAX)  # until its next turn
        # By chance, because servers beat at their own times, and could miss a fixed turn again and again.
        is_turn = beats <= 1 or xxh3_64_intdigest(node.encode(), now_ms) % beats == 0
        return INVENTORY_PER_HEARTBEAT_MAX if is_turn else 0
