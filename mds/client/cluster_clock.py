"""ClusterClock: the leader's time of day, by which a client dates the changes that it has not committed. Pure.

A program may see such a time before the commit, and compares it with times from other machines. So it must not depend
on this machine's clock being right. Each renewal of the session bounds the leader's time: it was read between the
request and the reply. This machine's time of day counts while it lies within these bounds, because synchronised clocks
agree better than that. Otherwise the lower bound does, because the leader accepts no time from its future.
"""

from collections.abc import Callable
from typing import Final

_DRIFT: Final = 10_000  # two clocks may drift apart by one part in so many


class ClusterClock:
    """``boot_ns`` is a clock that nobody sets, and ``wall_ns`` this machine's time of day. That counts alone until
    a leader has told its time."""

    def __init__(self, boot_ns: Callable[[], int], wall_ns: Callable[[], int]) -> None:
        self._offset_ns: int | None = None  # the leader's time minus ``boot_ns``
        self._on_set: Callable[[int], None] = lambda offset_ns: None
        self._boot_ns = boot_ns
        self._wall_ns = wall_ns
        self._least_ns = self._most_ns = self._heard_ns = 0  # the bounds of the offset, and when they were found

    def now_ns(self) -> int:
        return self._wall_ns() if self._offset_ns is None else self._boot_ns() + self._offset_ns

    def follow(self, on_set: Callable[[int], None]) -> None:
        """Pass the offset on, now and whenever it changes."""
        self._on_set = on_set
        if self._offset_ns is not None:
            on_set(self._offset_ns)

    def heard(self, leader_ns: int, sent_ns: int) -> None:
        """Take over the time in a reply that has just arrived, to a request that was sent at ``sent_ns``.

        Earlier bounds still count, so a slow reply does no harm; unless they contradict it: the leader's clock was set,
        or another node leads.
        """
        own_ns = max(self._wall_ns() - self._boot_ns() for _ in range(3))  # a pause between the two lowers it
        now_ns = self._boot_ns()
        least_ns, most_ns = leader_ns - now_ns, leader_ns - sent_ns
        drift_ns = (now_ns - self._heard_ns) // _DRIFT
        both = max(least_ns, self._least_ns - drift_ns), min(most_ns, self._most_ns + drift_ns)
        if self._offset_ns is not None and both[0] <= both[1]:
            least_ns, most_ns = both
        self._least_ns, self._most_ns, self._heard_ns = least_ns, most_ns, now_ns
        self._offset_ns = own_ns if least_ns <= own_ns <= most_ns else least_ns
        self._on_set(self._offset_ns)
