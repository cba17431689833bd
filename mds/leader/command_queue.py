"""CommandQueue: the commands that wait for a log entry, and which of them the next entry gets. Pure.

One rule bounds an entry: its commands have at most ENTRY_ITEMS_MAX items together (`mds/ops/work.py`). Only its first
large command may exceed that, because no command is divided here.

A job's ranks commit or truncate together, which is seconds of work. So large requests wait in a line of their own, and
small ones pass them. Only that: no request passes one with which it has a **subject** in common, such as a session or
an inode, and a large one passes none. Each entry has room for both lines.
"""

from collections import Counter, deque
from collections.abc import Collection, Hashable, Sequence
from typing import Final

import msgspec

from shoalfs.base.ids import SessionId
from shoalfs.base.limits import COMMAND_OVERHEAD_BYTES, ENTRY_BYTES_MAX, ENTRY_ITEMS_MAX
from shoalfs.mds.messages import Command

SMALL_ITEMS_MAX: Final = 32  # of a request that may pass others


class Waiting[T](msgspec.Struct, eq=False):
    session: SessionId
    command: Command
    size_bytes: int
    items: int
    submission: T
    position: int  # in its request
    arrival: int = 0
    subjects: Collection[Hashable] = ()  # only the last command of a request in the line of large ones has them


class CommandQueue[T]:
    def __init__(self) -> None:
        self.small: deque[Waiting[T]] = deque()
        self.large: deque[Waiting[T]] = deque()
        self._subjects: Counter[Hashable] = Counter()  # of the large line
        self._arrivals = 0

    def add(self, request: Sequence[Waiting[T]], subjects: Collection[Hashable]) -> None:
        self._arrivals += 1
        items = 0
        for waiting in request:
            waiting.arrival = self._arrivals
            items += waiting.items
        if items <= SMALL_ITEMS_MAX and self._subjects.keys().isdisjoint(subjects):
            self.small.extend(request)
        else:
            request[-1].subjects = subjects
            self._subjects.update(subjects)
            self.large.extend(request)

    def take(self, *, only_small: bool) -> list[Waiting[T]]:
        """The commands of the next entry."""
        small, large, taken = self.small, self.large, list[Waiting[T]]()
        items, size_bytes, lines = 0, COMMAND_OVERHEAD_BYTES, 2 if large and not only_small else 1
        while small:
            one = small[0]
            is_over = lines * (items + one.items) > ENTRY_ITEMS_MAX
            if taken and (is_over or lines * (size_bytes + one.size_bytes) > ENTRY_BYTES_MAX):
                break
            taken.append(small.popleft())
            items, size_bytes = items + one.items, size_bytes + one.size_bytes
        count = len(taken)
        while large and not only_small and not (small and small[0].arrival < large[0].arrival):
            one = large[0]
            is_over = len(taken) > count and items + one.items > ENTRY_ITEMS_MAX
            if is_over or size_bytes + one.size_bytes > ENTRY_BYTES_MAX:
                break
            taken.append(large.popleft())
            items, size_bytes = items + one.items, size_bytes + one.size_bytes
            for subject in one.subjects:
                if (left := self._subjects.pop(subject) - 1) > 0:
                    self._subjects[subject] = left
        return taken
