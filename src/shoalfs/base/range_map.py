"""RangeMap: maps ranges of offsets to values, as sorted pieces that never overlap. Pure.

It is used for the extents of a file and for its uncommitted bytes. A new value replaces those in its range, and pieces
that only partly lie in it are cut. The value of a cut piece stays the same: callers have to compute the rest from the
offset at which it began.

It has three parallel lists and uses bisection: with 10^5 pieces a lookup takes a microsecond. Setting a piece moves two
or three lists of pointers, which takes some tens of microseconds at worst, and no time at the end, where files grow.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from itertools import compress
from typing import NamedTuple


class Piece[V](NamedTuple):
    """A value that holds for start <= offset < end."""

    start: int
    end: int
    value: V


class RangeMap[V]:
    """A map from ranges of offsets to values. Invariant: starts[i] < ends[i] <= starts[i + 1]."""

    __slots__ = ("_ends", "_starts", "_values")

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._ends: list[int] = []
        self._values: list[V] = []

    def __len__(self) -> int:
        return len(self._starts)

    @property
    def end(self) -> int:
        """The end of the last piece; 0 if there is none."""
        return self._ends[-1] if self._ends else 0

    def set(self, start: int, end: int, value: V) -> None:
        """Set the value of [start, end), replacing others there."""
        assert start < end, (start, end)
        if self._ends and start < self._ends[-1]:
            self._replace(start, end, [(start, end, value)])
        else:
            self._starts.append(start)
            self._ends.append(end)
            self._values.append(value)

    def clear(self, start: int, end: int) -> None:
        """Remove all values in [start, end)."""
        if start < end and self._ends:
            self._replace(start, end, [])

    def retain(self, start: int, end: int, is_kept: Callable[[V], bool]) -> None:
        """Remove the whole pieces that reach into [start, end), except those whose values are to be kept."""
        among = slice(bisect_right(self._ends, start), bisect_left(self._starts, end))
        kept = [*map(is_kept, self._values[among])]
        self._starts[among] = compress(self._starts[among], kept)
        self._ends[among] = compress(self._ends[among], kept)
        self._values[among] = compress(self._values[among], kept)

    def covering(self, start: int, end: int) -> V | None:
        """The value of the one piece that covers all of [start, end), or None if there is no such piece."""
        index = bisect_right(self._ends, start)
        if index < len(self._starts) and self._starts[index] <= start and end <= self._ends[index]:
            return self._values[index]
        return None

    def pieces(self, start: int, end: int) -> Iterator[Piece[V]]:
        """The pieces in [start, end), in order, cut to that range. The map must not change during the iteration."""
        for index in range(bisect_right(self._ends, start), len(self._starts)):
            if self._starts[index] >= end:
                return
            yield Piece(max(start, self._starts[index]), min(end, self._ends[index]), self._values[index])

    def gaps(self, start: int, end: int) -> list[tuple[int, int]]:
        """The parts of [start, end) without a value, in order."""
        found: list[tuple[int, int]] = []
        for index in range(bisect_right(self._ends, start), bisect_left(self._starts, end)):
            if start < self._starts[index]:
                found.append((start, self._starts[index]))
            start = self._ends[index]
        if start < end:
            found.append((start, end))
        return found

    def _replace(self, start: int, end: int, pieces: list[tuple[int, int, V]]) -> None:
        first = bisect_right(self._ends, start)
        stop = bisect_left(self._starts, end, lo=first)
        if first < stop:
            if self._starts[first] < start:
                pieces = [(self._starts[first], start, self._values[first]), *pieces]
            if self._ends[stop - 1] > end:
                pieces = [*pieces, (end, self._ends[stop - 1], self._values[stop - 1])]
        columns = zip(*pieces, strict=True) if pieces else ((), (), ())
        self._starts[first:stop], self._ends[first:stop], self._values[first:stop] = columns
