"""Which directories and files sessions have contended for: recalls and waits by inode. Pure: the caller has the clock.

Counts are kept by period. Each period keeps only its most contended inodes, so a stream of files that are each recalled
once neither grows the table nor displaces a directory that is recalled all the time. An inode that was dropped begins
at zero again, so counts are lower bounds.
"""

import heapq
from collections import defaultdict, deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages.insight import CONTENDED_LISTED_MAX, HOLDUPS_KEPT_MS, Contended

PERIOD_MS: Final = 10_000
CANDIDATES_MAX: Final = 1_024  # inodes of the present period; an earlier one keeps CONTENDED_LISTED_MAX


@dataclass(slots=True)
class _Tally:
    recalls: int = 0
    waits: int = 0
    waited_ms: int = 0

    @property
    def weight(self) -> int:
        """Waits that the clock is too coarse for count as a millisecond."""
        return self.waited_ms + self.waits + self.recalls


def _keep(tallies: dict[InodeId, _Tally], count: int) -> None:
    """Leaves the heaviest, in that order."""
    kept = heapq.nlargest(count, tallies.items(), key=lambda item: item[1].weight)
    tallies.clear()
    tallies.update(kept)


class Contention:
    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._periods = deque[tuple[int, defaultdict[InodeId, _Tally]]](maxlen=HOLDUPS_KEPT_MS // PERIOD_MS + 1)

    def recalled(self, ino: InodeId, sessions: int = 1) -> None:
        self._tally(ino).recalls += sessions

    def waited(self, ino: InodeId, took_ms: int) -> None:
        tally = self._tally(ino)
        tally.waits += 1
        tally.waited_ms += took_ms

    def _tally(self, ino: InodeId) -> _Tally:
        period = self._now_ms() // PERIOD_MS
        if not self._periods or self._periods[-1][0] != period:
            if self._periods:
                _keep(self._periods[-1][1], CONTENDED_LISTED_MAX)
            self._periods.append((period, defaultdict(_Tally)))
        tallies = self._periods[-1][1]
        if len(tallies) >= CANDIDATES_MAX:
            _keep(tallies, CANDIDATES_MAX // 4)
        return tallies[ino]

    def recent(self, within_ms: int = HOLDUPS_KEPT_MS, among: Collection[InodeId] | None = None) -> list[Contended]:
        """The most contended first. The time is rounded up to whole periods."""
        first = (self._now_ms() - min(within_ms, HOLDUPS_KEPT_MS)) // PERIOD_MS
        sums = defaultdict[InodeId, _Tally](_Tally)
        for period, tallies in self._periods:
            for ino, tally in tallies.items() if period >= first else ():
                if ino and (among is None or ino in among):
                    total = sums[ino]
                    total.recalls += tally.recalls
                    total.waits += tally.waits
                    total.waited_ms += tally.waited_ms
        _keep(sums, CONTENDED_LISTED_MAX)
        return [Contended(ino, one.recalls, one.waits, one.waited_ms) for ino, one in sums.items()]
