"""How much of their inventories chunkservers report at a time, so that the leader has time for other requests. Pure.

The thread that takes inventories also answers all metadata requests. A new leader knows nothing of any target, and all
servers together could keep this thread busy for hours. So urgent reports, and the copies that they lead to, get
what heartbeats and renewals leave of `mds.background_percent`, by the costs below, and the thread's idle time. Half of
what is saved up is reserved for targets on which a change of the map waits: those that came back, and members that
joined a group. All other reports come at a slow rate, and many servers take turns with them.

"Beside": other processes compare the inventories, and the thread only passes them on.
"""

from collections.abc import Callable, Mapping
from typing import Final

from xxhash import xxh3_64_intdigest

from shoalfs.base.ids import TargetId
from shoalfs.base.limits import HEARTBEAT_MS, INVENTORY_HURRIED_MAX, INVENTORY_PER_HEARTBEAT_MAX
from shoalfs.mds.messages import INVENTORY_CHUNKS_MAX

HURRIED_US_PER_S_MIN: Final = 30_000  # repairs go on, however many peers there are
BUSY_US_PER_S: Final = 600_000  # repairs fill the thread up to here; beyond, the requests of clients would queue
USUAL_PER_S_MAX: Final = 15_000  # chunks of all servers together
USUAL_BESIDE_PER_S_MAX: Final = 64_000

# What it costs the thread of a large cluster's leader on a slow processor, with little in its caches, measured by
# `python -m bench scale`.
CHUNK_US: Final = 2.0
CHUNK_BESIDE_US: Final = 0.05
_PART_US: Final = 80
_LAST_PART_US: Final = 170  # more: that of a small target has all its groups
_HEARTBEAT_US: Final = 1_200  # one more than at rest, and passing its parts on
_COPY_US: Final = 70  # from finding that it is missing to hearing that it was made
_REQUEST_US: Final = 690  # a heartbeat or renewal at rest, with what background passes do for its sender
_RAFT_US_PER_S: Final = 10_000

_IDLE_US_PER_S_MAX: Final = 1_500_000  # by the costs above, which are too high for a fast processor
_MEASURED_MS: Final = 250
_RESULTS_SHARE: Final = 4  # of the time for repairs, this part may go to heartbeats that come early with results
_DEBT_S_MAX: Final = 30  # reports that are not urgent lead to copies, too, and may do so for hours
_REST_MS_PER_MEMBER: Final = 1  # finding a group's rows takes a hundredth of this


def hurried_us_per_s(background_percent: int, requests_per_s: int) -> int:
    """The time for urgent reports. ``requests_per_s``: heartbeats and renewals at rest."""
    return max(HURRIED_US_PER_S_MIN, 10_000 * background_percent - _RAFT_US_PER_S - requests_per_s * _REQUEST_US)


def results_pause_ms(servers: int, us_per_s: int) -> int:
    """How long a server collects the results of copies. ``us_per_s``: the time for repairs."""
    return min(HEARTBEAT_MS, 1000 * servers * _HEARTBEAT_US * _RESULTS_SHARE // us_per_s)


class IdleTime:
    """What repairs get beyond their share. It grows while the thread is less busy than BUSY_US_PER_S, with whatever
    work, and halves while it is busier."""

    def __init__(self) -> None:
        self.us_per_s = 0
        self._last: tuple[int, float] | None = None  # the time, and ``busy_s`` then

    def measure(self, now_ms: int, busy_s: Callable[[], float], *, is_used_up: bool) -> None:
        """Adjust the time that repairs may take to how busy the leader has been.

        ``is_used_up``: repairs have had to wait for time. Otherwise their share sinks to what is idle now.
        """
        if self._last is not None and now_ms < self._last[0] + _MEASURED_MS:
            return
        last, self._last = self._last, (now_ms, busy_s())
        if last is None:
            return
        idle_us_per_s = BUSY_US_PER_S - round((self._last[1] - last[1]) * 1e9 / (now_ms - last[0]))
        if idle_us_per_s < 0:
            self.us_per_s //= 2
        elif is_used_up:
            self.us_per_s = min(self.us_per_s + idle_us_per_s // 2, _IDLE_US_PER_S_MAX)
        else:
            self.us_per_s = max(self.us_per_s * 7 // 8, idle_us_per_s)


class Pace:
    def __init__(self) -> None:
        self._room_us = 0.0  # for urgent reports; may fall below 0
        self._now_ms = 0
        self._rests_until_ms: dict[TargetId, int] = {}

    @property
    def is_used_up(self) -> bool:
        return self._room_us < 0

    def may_begin(self, now_ms: int, target: TargetId, members: int) -> bool:
        """Whether the target may begin a sweep that is not urgent. With few chunks it would be over at once, and each
        sweep costs a look at all its groups. ``members``: of all groups of the cluster together."""
        until_ms = self._rests_until_ms.get(target)
        return until_ms is None or now_ms >= until_ms or members * _REST_MS_PER_MEMBER < HEARTBEAT_MS

    def began(self, now_ms: int, target: TargetId, members: int) -> None:
        """The first part of a sweep has come."""
        self._rests_until_ms[target] = now_ms + members * _REST_MS_PER_MEMBER

    def earn(self, now_ms: int, us_per_s: int) -> None:
        gained_us = (now_ms - self._now_ms) * us_per_s / 1000
        self._room_us = min(max(self._room_us, -_DEBT_S_MAX * us_per_s) + gained_us, float(us_per_s))
        self._now_ms = now_ms

    def may_hurry(self, now_ms: int, us_per_s: int, *, awaited: bool) -> bool:
        """Whether there is time for urgent reports. ``awaited``: a change of the map waits for the result."""
        self.earn(now_ms, us_per_s)
        return self._room_us > (0 if awaited else us_per_s // 2)

    def hurry(self, useful: Mapping[TargetId, int], sharers: int, *, is_beside: bool) -> dict[TargetId, int]:
        """The counts for urgent reports in the next heartbeat of a server with ``sharers`` targets. ``useful``: the
        targets that are to report, each with the number of chunks beyond which listing more is useless."""
        share = (INVENTORY_CHUNKS_MAX if is_beside else INVENTORY_HURRIED_MAX) // max(1, len(useful))
        chunks = {target: min(share, count) for target, count in useful.items()}
        chunk_us = CHUNK_BESIDE_US if is_beside else CHUNK_US
        self._room_us -= _HEARTBEAT_US + len(chunks) * _PART_US + sum(chunks.values()) * chunk_us
        self._room_us -= sum(count < share for count in chunks.values()) * _LAST_PART_US
        # The server divides the count among its targets, and hurries if it is above the usual one.
        return {target: max(count * sharers, INVENTORY_PER_HEARTBEAT_MAX + 1) for target, count in chunks.items()}

    def found_missing(self, copies: int) -> None:
        """Ordering them will take time, too."""
        self._room_us -= copies * _COPY_US

    def heard_of_copies(self) -> None:
        """A heartbeat with results has come before its time."""
        self._room_us -= _HEARTBEAT_US


def usual_count(now_ms: int, node: str, servers: int, *, is_beside: bool, period_ms: int = HEARTBEAT_MS) -> int:
    """How many chunks the server ``node`` may report next without a hurry, of all its targets together; 0: it is not
    its turn. It is at most INVENTORY_PER_HEARTBEAT_MAX on average for each HEARTBEAT_MS. ``period_ms``: of its
    heartbeats."""
    count, per_s = INVENTORY_PER_HEARTBEAT_MAX, servers * INVENTORY_PER_HEARTBEAT_MAX * 1000 // HEARTBEAT_MS
    if per_s <= USUAL_PER_S_MAX:
        return count
    count, per_s = (INVENTORY_CHUNKS_MAX, min(per_s, USUAL_BESIDE_PER_S_MAX)) if is_beside else (count, USUAL_PER_S_MAX)
    beats = -(-servers * count * 1000 // (per_s * period_ms))  # until its next turn
    # By chance, because servers beat at their own times, and could miss a fixed turn again and again.
    return count if xxh3_64_intdigest(node.encode(), now_ms) % beats == 0 else 0
