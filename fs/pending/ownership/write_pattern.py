"""WritePattern: predicts from the writes to a file so far which bytes the next ones change. Pure.

Writes that continue each other form a **run**. Linux splits an unaligned write(2) in two, so two writes in a row do not
yet make a writer sequential. Ranks that share a file either fill one long run each, or write runs of one length at a
constant stride, as the rows of an array are.
"""

from typing import Final, NamedTuple

from shoalfs.base.limits import RANGE_AHEAD_BYTES_MAX, RANGE_REPEATS_MAX

_SEQUENTIAL_WRITES: Final = 3


class Expected(NamedTuple):
    """As in :class:`~shoalfs.mds.messages.WantedRange`."""

    ahead_bytes: int = 0
    stride_bytes: int = 0
    repeats: int = 0


class WritePattern:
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
