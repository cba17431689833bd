"""Predicts which write leases programs need next, so that one request gets many. Pure."""

import math
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import RANGE_AHEAD_BYTES_MAX, RANGE_REPEATS_MAX

REFUSALS_MIN: Final = 8  # a sweep begins when the leases of so many inodes were refused
UNUSED_MAX: Final = 512  # leases, beyond one unused for each that was used
PAUSE_S: Final = 2.0

_TREE_PAUSE_S: Final = 1.0
_KNOWN_MAX: Final = 4_096
_WAITING_MAX: Final = 128

_SEQUENTIAL_WRITES: Final = 3


class Sweeps:
    """Notices a program that changes the entries of directories one after the other, as `chown -R` does.

    A call whose lease is refused waits for a recall and a log entry of its own. After several of those it is cheaper to
    recall the next entries all at once. That costs other mounts their caches, so it goes on only while the leases are
    used.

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


class RemovedTrees:
    """Predicts in which directories `rm -r` removes names next.

    Directories that are listed without a pause, each after its parent, form a tree. Once one of them is removed, the
    others are expected to follow. A walk of another tree at the same time is not affected.
    """

    def __init__(self) -> None:
        self._tops = BoundedDict[InodeId, InodeId](_KNOWN_MAX)  # each listed directory's tree, the oldest first
        self._waiting: deque[InodeId] = deque(maxlen=_WAITING_MAX)  # the directories that were not predicted yet
        self._listed_s = self._removed_s = -math.inf
        self._top: InodeId | None = None  # the top of the tree that is being removed

    def listed(self, directory: InodeId, parent: InodeId, now_s: float) -> bool:
        """The names of the directory are cached now. Returns whether :meth:`take` has something."""
        tops = self._tops
        if now_s - max(self._listed_s, self._removed_s) > _TREE_PAUSE_S:
            tops.clear()
        if now_s - self._removed_s > _TREE_PAUSE_S:
            self._top = None
        self._listed_s = now_s
        if parent in tops:
            tops.move_to_end(parent)
        tops[directory] = top = tops.get(parent, directory)
        self._waiting.append(directory)
        return top == self._top

    def removed(self, directory: InodeId, now_s: float) -> bool:
        """A program has removed the directory. Returns whether :meth:`take` has something."""
        before, self._top, self._removed_s = self._top, self._tops.pop(directory, None), now_s
        return self._top not in (None, before)

    def take(self) -> Iterator[InodeId]:
        """Yields each predicted directory once."""
        for directory in [one for one in self._waiting if self._tops.get(one, 0) == self._top]:
            self._waiting.remove(directory)
            yield directory


class Expected(NamedTuple):
    """As in :class:`~shoalfs.mds.messages.WantedRange`."""

    ahead_bytes: int = 0
    stride_bytes: int = 0
    repeats: int = 0


class WritePattern:
    """Predicts from the writes to a file so far which bytes the next ones change.

    Writes that continue each other form a **run**. Linux splits an unaligned write(2) in two, so two writes in a row do
    not yet make a writer sequential. Ranks that share a file either fill one long run each, or write runs of one length
    at a constant stride, as the rows of an array are.
    """

    __slots__ = ("_end", "_lengths", "_regular", "_start", "_stride", "_writes")

    def __init__(self) -> None:
        self._start, self._end, self._writes = 0, -1, 0  # the present run
        self._lengths = 0, 0  # the lengths of the two runs before it
        self._stride = 0  # the distance from the last run to the present one
        self._regular = 0  # runs in a row with the same length and stride as the one before

    def note(self, start: int, end: int, writes: int = 1) -> None:
        if self._start <= start <= self._end:
            self._end, self._writes = max(self._end, end), self._writes + writes
            return
        length, stride = max(0, self._end - self._start), start - self._start
        self._regular = self._regular + 1 if (length, stride) == (self._lengths[0], self._stride) else 0
        self._lengths, self._stride = (length, self._lengths[0]), stride
        self._start, self._end, self._writes = start, end, writes

    def expected(self) -> Expected:
        """What follows the last write. It reaches twice as far as the pattern has held, so that a wrong guess takes
        little from other writers."""
        so_far, length = self._end - self._start, min(self._lengths)
        if so_far > length:
            return Expected(min(2 * so_far, RANGE_AHEAD_BYTES_MAX) if self._writes >= _SEQUENTIAL_WRITES else 0)
        ahead_bytes = min(length - so_far, RANGE_AHEAD_BYTES_MAX)
        if self._writes > 1 or not 0 < length < self._stride:
            return Expected(ahead_bytes)
        repeats = min(2 * self._regular, RANGE_REPEATS_MAX, RANGE_AHEAD_BYTES_MAX // length)
        return Expected(ahead_bytes, self._stride, repeats)
