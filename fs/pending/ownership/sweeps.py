"""Sweeps: notices a program that changes the entries of directories one after the other, as `chown -R` does. Pure.

A call whose lease is refused waits for a recall and a log entry of its own. After several of those it is cheaper to
recall the next entries all at once. That costs other mounts their caches, so it goes on only while the leases are used.
"""

import math
from collections.abc import Iterable
from typing import Final

from shoalfs.base.ids import InodeId

REFUSALS_MIN: Final = 8  # a sweep begins when the leases of so many inodes were refused
UNUSED_MAX: Final = 512  # leases, beyond one unused for each that was used
PAUSE_S: Final = 2.0


class Sweeps:
    """Notices a program that changes the entries of directories one after the other.

    ``steps``: how many the mount has made so far.
    """

    def __init__(self) -> None:
        self._refused: set[InodeId] = set()
        self._last_s = -math.inf
        self._steps = self._unused = 0

    def refused(self, inos: Iterable[InodeId]) -> None:
        """A call has not got these leases."""
        if len(self._refused) < REFUSALS_MIN:
            self._refused.update(inos)

    def recalled(self, count: int) -> None:
        self._unused += count

    def is_on(self, steps: int, now_s: float) -> bool:
        """Whether a sweep is under way. Call this whenever a call lacks a lease."""
        used, self._steps = steps - self._steps, steps
        has_paused = now_s - self._last_s > PAUSE_S * (2 if used else 1)  # using the leases takes as long again
        self._unused, self._last_s = max(0, self._unused - 2 * used), now_s
        if has_paused or self._unused > UNUSED_MAX:
            self._refused.clear()
            self._unused = 0
        return len(self._refused) >= REFUSALS_MIN
