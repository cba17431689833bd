"""Removals: what a client records with each name that it removes, so that a restore can tell one removal from another.

The process alone does not say that. A job may remove its database's journal after each commit, and in the end its whole
directory. But a program that removes a tree first lists each directory. So a name also gets the time at which its
process last opened that directory: what it had removed there before is no part of the same removal.

Nothing is decided here; `cli/commands/trash_choice.py` does that. A listing that was forgotten makes it ask the user.
"""

import secrets
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Removal

DIRECTORIES_MAX: Final = 16_384  # whose listings are remembered

_THREADS_MAX: Final = 8  # that have listed one directory


class Process(NamedTuple):
    """A process that removes names; the first three fields are as in Removal. A listing by one of ``threads`` is its
    own. A client without a kernel has only the thread 0."""

    number: int
    program: bytes
    is_command: bool
    threads: frozenset[int] = frozenset({0})


def new_process(program: bytes, *, is_command: bool) -> Process:
    """One that stands for a client without a kernel, or for one of its calls."""
    return Process(secrets.randbits(31) | 1 << 31, program, is_command)


class Removals:
    """The listings of one mount or client. ``clock_ns`` is the one that dates its files."""

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        self._clock_ns = clock_ns
        self._last_ns = 0
        self._own = new_process(b"client", is_command=False)
        self._listed = OrderedDict[InodeId, dict[int, int]]()  # times by thread; the least recently used first
        self._opened: dict[int, tuple[dict[int, int], int, int]] = {}  # by handle: those times, the thread, its last

    def listed(self, directory: InodeId, thread: int = 0, handle: int | None = None) -> None:
        """A thread begins to list a directory, or opens it."""
        times = self._listed[directory] = self._listed.pop(directory, {})
        before_ns = times.pop(thread, 0)
        times[thread] = self._now_ns()
        if handle is not None:
            self._opened[handle] = times, thread, before_ns
        if len(times) > _THREADS_MAX:
            del times[next(iter(times))]
        if len(self._listed) > DIRECTORIES_MAX:
            self._listed.popitem(last=False)

    def closed(self, handle: int, *, was_listing: bool) -> None:
        """Forget a handle. ``was_listing`` False: it was opened to sync the directory, as databases do."""
        if (opened := self._opened.pop(handle, None)) is not None and not was_listing:
            times, thread, before_ns = opened
            if thread in times:
                times[thread] = before_ns

    def of(self, directory: InodeId, process: Process | None) -> Removal:
        """The record for a name that a process removes from a directory now. None: this process."""
        number, program, is_command, threads = process or self._own
        listed_ns = 0
        if (times := self._listed.get(directory)) is not None:
            self._listed.move_to_end(directory)
            listed_ns = max([at_ns for thread, at_ns in times.items() if thread in threads], default=0)
        return Removal(number, program, is_command, self._now_ns(), listed_ns)

    def _now_ns(self) -> int:
        self._last_ns = max(self._clock_ns(), self._last_ns + 1)  # the order matters, and the clock may be corrected
        return self._last_ns
