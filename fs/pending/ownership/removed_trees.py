"""RemovedTrees: predicts in which directories `rm -r` removes names next. Pure.

Directories that are listed without a pause, each after its parent, form a tree. Once one of them is removed, the others
are expected to follow. A walk of another tree at the same time is not affected.
"""

import math
from collections import OrderedDict, deque
from collections.abc import Iterator
from typing import Final

from shoalfs.base.ids import InodeId

_PAUSE_S: Final = 1.0
_KNOWN_MAX: Final = 4_096
_WAITING_MAX: Final = 128


class RemovedTrees:
    def __init__(self) -> None:
        self._tops: OrderedDict[InodeId, InodeId] = OrderedDict()  # each listed directory's tree, the oldest first
        self._waiting: deque[InodeId] = deque(maxlen=_WAITING_MAX)  # the directories that were not predicted yet
        self._listed_s = self._removed_s = -math.inf
        self._top: InodeId | None = None  # the top of the tree that is being removed

    def listed(self, directory: InodeId, parent: InodeId, now_s: float) -> bool:
        """The names of the directory are cached now. Returns whether :meth:`take` has something."""
        tops = self._tops
        if now_s - max(self._listed_s, self._removed_s) > _PAUSE_S:
            tops.clear()
        if now_s - self._removed_s > _PAUSE_S:
            self._top = None
        self._listed_s = now_s
        if parent in tops:
            tops.move_to_end(parent)
        tops[directory] = top = tops.get(parent, directory)
        if len(tops) > _KNOWN_MAX:
            tops.popitem(last=False)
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
