"""Bursts: which closes and changes of names may return before their commit.

A rank saves its shard, and tells another machine. If its own machine dies then, the shard has to be there, as on NFS.
tar closes thousands of files, and would spend most of its time waiting. So a call waits for its commit unless its
thread is in a **burst**: it has just made several such calls, ten a second or more.

The native extension counts the calls, because it answers most of those in a burst (`fs/native/create/bursts.h`).
"""

import math
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.fs.native.interface import BurstCounts
from shoalfs.fs.pending.changes import PendingChanges

# failpoint: calls_before_burst
WAITING_CALLS: Final = 4  # enough for a directory, a file, its rename and a marker
CALLS_PER_S_MIN: Final = 10.0


def end_bursts(native: BurstCounts) -> None:
    """From now on each call waits, because no other process could commit for it."""
    native.define_bursts(math.inf, CALLS_PER_S_MIN)


class Bursts:
    """What the handlers ask about a thread. In this class all calls are in a burst, and nothing is recorded."""

    def has(self, thread: int) -> bool:
        """Whether the thread is in a burst."""
        return True

    def count(self, thread: int) -> None:
        """A close of a written file, or a change of names, returns: record it. Call it after :meth:`has`."""

    async def changed(self, thread: int, ino: InodeId) -> None:
        """The thread has changed this inode, or names in it. Returns when its call may. Raises ShoalError if the change
        is lost."""


class ThreadBursts(Bursts):
    """The bursts of a mount. ``waiting_calls``: so many calls of a burst wait for their commits."""

    def __init__(self, native: BurstCounts, pending: PendingChanges, waiting_calls: int) -> None:
        self._native = native
        self._pending = pending
        native.define_bursts(max(0.0, waiting_calls - 0.5), CALLS_PER_S_MIN)  # the level falls between two calls

    def has(self, thread: int) -> bool:
        return self._native.is_in_burst(thread)

    def count(self, thread: int) -> None:
        self._pending.record()
        self._native.count_in_burst(thread)

    async def changed(self, thread: int, ino: InodeId) -> None:
        if not self.has(thread):
            await self._pending.commit_change(ino)
        self.count(thread)
