"""The time of a metadata group: that of most of its clocks, not of the leader's alone. Pure.

The times of files never go back (`mds/ops/state_machine.py`), whichever node leads. So one entry of a leader whose
clock is hours ahead would keep them unchanged for hours. Every message between members has its sender's time. A leader
whose clock is far from most others uses theirs, and clocks that are far off are reported.

A message takes time to arrive, which makes its sender's clock look late. So of the last seconds, the latest clock
counts. After a process stood still, here or there, the first messages are as late as that took. So a clock is reported
only while its messages have kept coming.
"""

from collections.abc import Collection
from typing import Final, NamedTuple

from shoalfs.base.ids import NodeId

OFF_NS: Final = 10 * 10**9  # smaller differences are normal: messages take time, and clocks drift in weeks without NTP
_ABSURD_NS: Final = 100 * 365 * 86_400 * 10**9  # no clock is a century off, and no entry can have such a time
_COUNTS_SECONDS: Final = 10.0
_FORGOTTEN_SECONDS: Final = 30.0
_PAUSE_SECONDS: Final = 5.0  # between two messages; a shorter one makes none of them OFF_NS late
_STEADY_SECONDS: Final = 2.0  # of messages without a pause: those that had waited are through by then
_UNSURE_SECONDS: Final = 2.0  # after a leadership began: by then every working member has answered


class _Heard(NamedTuple):
    ahead_ns: int
    at: float


class GroupClock:
    """Compares clocks with that of this node. ``now`` is in seconds, on a monotonic clock."""

    def __init__(self) -> None:
        self._heard: dict[NodeId, _Heard] = {}  # at most NODE_MAX
        self._runs: dict[NodeId, tuple[float, float]] = {}  # the first and last message since each one's last pause

    def heard(self, node: NodeId, ahead_ns: int, now: float) -> None:
        """Record a message of this node, whose clock was ``ahead_ns`` ahead of the one here."""
        if abs(ahead_ns) > _ABSURD_NS:
            return
        first, last = self._runs.get(node, (now, now))
        self._runs[node] = (now if now - last > _PAUSE_SECONDS else first), now
        known = self._heard.get(node)
        if known is None or ahead_ns >= known.ahead_ns or now - known.at > _COUNTS_SECONDS:
            self._heard[node] = _Heard(ahead_ns, now)

    def time_ns(self, own_ns: int, voters: Collection[NodeId], leads_since: float, now: float) -> int:
        """The time for entries of a leader; ``voters`` are the others. 0, "as in the last entry", while it is not clear
        whose clock is wrong."""
        if not voters:
            return max(0, own_ns)
        ahead = self._ahead(voters, now)
        if len(ahead) < len(voters) and now - leads_since < _UNSURE_SECONDS and _are_apart(ahead.values()):
            return 0
        return max(0, own_ns + _correction_ns(ahead.values()))

    def off(self, node: NodeId, voters: Collection[NodeId], now: float) -> dict[NodeId, int]:
        """How far each clock that is off is ahead of most others, negative if behind. ``node`` is this one. Empty while
        a voter that has not reported its clock yet could change the result."""
        steady = [other for other, (first, last) in self._runs.items() if last - first >= _STEADY_SECONDS]
        ahead = self._ahead([other for other in steady if other in voters], now)
        middle = _correction_ns(ahead.values())
        apart = {other: ahead_ns - middle for other, ahead_ns in {node: 0, **ahead}.items()}
        off = {other: ahead_ns for other, ahead_ns in apart.items() if abs(ahead_ns) > OFF_NS}
        is_sure = len(ahead) == len(voters) or 2 * len(off) < len(apart)
        return off if is_sure else {}

    def _ahead(self, voters: Collection[NodeId], now: float) -> dict[NodeId, int]:
        heard = self._heard
        return {n: heard[n].ahead_ns for n in voters if n in heard and now - heard[n].at < _FORGOTTEN_SECONDS}


def _are_apart(ahead_ns: Collection[int]) -> bool:
    return max(ahead_ns, default=0) > OFF_NS or min(ahead_ns, default=0) < -OFF_NS


def _correction_ns(ahead_ns: Collection[int]) -> int:
    """How far most clocks are ahead of the one here; 0 if that is little, or if as many are off in the other
    direction."""
    if not _are_apart(ahead_ns):
        return 0
    clocks = sorted([0, *ahead_ns])
    lower, upper = clocks[(len(clocks) - 1) // 2], clocks[len(clocks) // 2]
    middle = max(lower, min(0, upper))
    return middle if abs(middle) > OFF_NS else 0
