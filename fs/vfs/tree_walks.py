"""TreeWalks: predicts which directories a program that walks a tree lists next, as rm, find and tar do. Pure.

Such a program goes depth first, in the order of the listings. The prediction reaches as far ahead as the walk has
followed it so far, and at most WINDOW directories with _ENTRIES_MAX entries.

Of a large directory the program may fetch only names. Its further subdirectories are then expected as one item, a
:class:`Rest`, which is predicted like a directory. So their attributes come a page at a time, and only for a walk.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from shoalfs.base.ids import InodeId

WINDOW: Final = 48
_ENTRIES_MAX: Final = 12_000
_STREAK_MIN: Final = 4
_PAUSE_S: Final = 1.0  # after a longer pause between two listings, a walk has to earn its window again
_EXPECTED_MAX: Final = 4_096


class Rest(NamedTuple):
    """The entries of a directory after a cookie."""

    directory: InodeId
    cookie: int


type Expected = InodeId | Rest


class TreeWalks:
    """Follows the listings of a walk, and names what to prefetch.

    ``entries_in`` returns how many entries would be fetched of an item.
    """

    def __init__(self, entries_in: Callable[[Expected], int]) -> None:
        self._entries_in = entries_in
        self._expected: list[Expected] = []  # the next one first
        self._was_predicted: dict[Expected, bool] = {}  # has each item of ``_expected``
        self._rests: dict[InodeId, Rest] = {}  # those among them, by directory
        self._streak = 0
        self._listed_s = -math.inf

    def listed(self, directory: InodeId, parent: InodeId, children: Sequence[Expected], now_s: float) -> list[Expected]:
        """A program has listed the directory, which has these subdirectories. Returns what to fetch now."""
        is_expected = directory in self._was_predicted
        follows = is_expected or parent in self._rests
        if now_s - self._listed_s > _PAUSE_S:
            self._streak = 0
            if not follows:
                self._expected, self._was_predicted, self._rests = [], {}, {}
        self._listed_s = now_s
        self._streak += follows
        if is_expected:
            self._remove(self._expected.index(directory))
        return self._expect(0, children)

    def has_predicted(self, directory: InodeId) -> bool:
        return self._was_predicted.get(directory, False)

    def fetched(self, item: Expected, children: Sequence[Expected]) -> list[Expected]:
        """As :meth:`listed`, for what was fetched ahead of the program. The children of a rest take its place."""
        if item not in self._was_predicted:
            return []
        if isinstance(item, Rest):
            self._remove(at := self._expected.index(item))
            return self._expect(at, children)
        return self._expect(self._expected.index(item) + 1, children) if children else []

    def _remove(self, at: int) -> None:
        del self._was_predicted[item := self._expected.pop(at)]
        if isinstance(item, Rest):
            del self._rests[item.directory]

    def _expect(self, at: int, children: Sequence[Expected]) -> list[Expected]:
        """Predicts several at a time, so that their requests travel together."""
        expected, was_predicted = self._expected, self._was_predicted
        if children:
            new = [child for child in dict.fromkeys(children) if child not in was_predicted]
            if new and isinstance(rest := new[-1], Rest) and self._rests.setdefault(rest.directory, rest) is not rest:
                new.pop()  # the directory is listed again in the middle of its walk
            expected[at:at] = new
            was_predicted.update(dict.fromkeys(new, False))
            while len(expected) > _EXPECTED_MAX:
                self._remove(-1)
        window = min(self._streak, WINDOW)
        if window < _STREAK_MIN or all(map(was_predicted.get, expected[: window // 2])):
            return []
        window = bisect_right(list(accumulate(map(self._entries_in, expected[:window]))), _ENTRIES_MAX)
        due = [item for item in expected[:window] if not was_predicted[item]]
        was_predicted.update(dict.fromkeys(due, True))
        return due
