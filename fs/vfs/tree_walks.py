"""TreeWalks: predicts which directories a program that walks a tree lists next, as rm, find and tar do. Pure.

Such a program goes depth first, in the order of the listings. The prediction reaches as far ahead as the walk has
followed it so far, and at most WINDOW directories.
"""

import math
from collections import OrderedDict
from collections.abc import Sequence
from itertools import islice
from typing import Final

from shoalfs.base.ids import InodeId

WINDOW: Final = 12
_STREAK_MIN: Final = 4
_PAUSE_S: Final = 1.0  # between two listings of one walk, at most
_EXPECTED_MAX: Final = 4_096


class TreeWalks:
    def __init__(self) -> None:
        self._expected: OrderedDict[InodeId, bool] = OrderedDict()  # the next first; True: it was predicted
        self._streak = 0
        self._listed_s = -math.inf

    def listed(self, directory: InodeId, children: Sequence[InodeId], now_s: float) -> list[InodeId]:
        """A program has listed the directory, which has these subdirectories. Returns those to fetch now: several at
        a time, so that their requests travel together."""
        expected = self._expected
        if now_s - self._listed_s > _PAUSE_S:
            expected.clear()
            self._streak = 0
        self._listed_s = now_s
        self._streak += expected.pop(directory, None) is not None
        for child in reversed(children):
            expected.setdefault(child, False)
            expected.move_to_end(child, last=False)
        while len(expected) > _EXPECTED_MAX:
            expected.popitem()
        window = min(self._streak, WINDOW)
        if window < _STREAK_MIN or all(islice(expected.values(), window // 2)):
            return []
        due = [ino for ino, was_predicted in islice(expected.items(), window) if not was_predicted]
        expected.update(dict.fromkeys(due, True))
        return due
