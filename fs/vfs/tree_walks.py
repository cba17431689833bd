"""TreeWalks: predicts which directories a program that walks a tree lists next, as rm, find and tar do. Pure.

Such a program goes depth first, in the order of the listings. The prediction reaches as far ahead as the walk has
followed it so far, and at most WINDOW directories with _ENTRIES_MAX entries.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Final

from shoalfs.base.ids import InodeId

WINDOW: Final = 48
_ENTRIES_MAX: Final = 12_000
_STREAK_MIN: Final = 4
_PAUSE_S: Final = 1.0  # the longest pause between two listings of one walk
_EXPECTED_MAX: Final = 4_096


class TreeWalks:
    """Follows the listings of a walk, and names the directories to prefetch.

    ``entries_in`` returns how many entries would be fetched of a directory.
    """

    def __init__(self, entries_in: Callable[[InodeId], int]) -> None:
        self._entries_in = entries_in
        self._expected: list[InodeId] = []  # directories, the next one first
        self._was_predicted: dict[InodeId, bool] = {}  # has each directory of ``_expected``
        self._streak = 0
        self._listed_s = -math.inf

    def listed(self, directory: InodeId, children: Sequence[InodeId], now_s: float) -> list[InodeId]:
        """A program has listed the directory, which has these subdirectories. Returns those to fetch now."""
        if now_s - self._listed_s > _PAUSE_S:
            self._expected, self._was_predicted, self._streak = [], {}, 0
        self._listed_s = now_s
        if self._was_predicted.pop(directory, None) is not None:
            self._expected.remove(directory)
            self._streak += 1
        return self._expect(0, children)

    def has_predicted(self, directory: InodeId) -> bool:
        return self._was_predicted.get(directory, False)

    def fetched(self, directory: InodeId, children: Sequence[InodeId]) -> list[InodeId]:
        """As :meth:`listed`, for a directory that was fetched ahead of the program."""
        if not children or directory not in self._was_predicted:
            return []
        return self._expect(self._expected.index(directory) + 1, children)

    def _expect(self, at: int, children: Sequence[InodeId]) -> list[InodeId]:
        """Predicts several at a time, so that their requests travel together."""
        expected, was_predicted = self._expected, self._was_predicted
        if children:
            expected[at:at] = new = [child for child in dict.fromkeys(children) if child not in was_predicted]
            was_predicted.update(dict.fromkeys(new, False))
            while len(expected) > _EXPECTED_MAX:
                del was_predicted[expected.pop()]
        window = min(self._streak, WINDOW)
        if window < _STREAK_MIN or all(map(was_predicted.get, expected[: window // 2])):
            return []
        window = bisect_right(list(accumulate(map(self._entries_in, expected[:window]))), _ENTRIES_MAX)
        due = [ino for ino in expected[:window] if not was_predicted[ino]]
        was_predicted.update(dict.fromkeys(due, True))
        return due
