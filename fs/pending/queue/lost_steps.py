"""LostSteps: which fsync has to say that changes of names were lost after their calls had returned. Pure.

As Linux does for failed write-back (lib/errseq.c), each handle that was open then gets the error once. So does the
first fsync of each file and directory that was concerned, whenever it was opened: programs open a directory only to
sync it.
"""

import errno
from collections import OrderedDict
from collections.abc import Iterable
from typing import Final, Protocol

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.step_records import StepRecords

_UNREPORTED_MAX: Final = 65_536  # inodes; beyond, the oldest are forgotten


class Handle(Protocol):
    """An open file or directory."""

    losses_seen: int  # :attr:`LostSteps.count` when the handle was opened, or last synced


class LostSteps:
    def __init__(self, records: StepRecords) -> None:
        self._records = records
        self.count = 0  # how often steps were lost
        self.changes = 0  # how many steps, closes and new files were lost
        self._unreported: OrderedDict[InodeId, None] = OrderedDict()

    def add(self, inodes: Iterable[InodeId], changes: int) -> None:
        """Record the loss of ``changes`` entries of the queue, which had changed these inodes."""
        self.count += 1
        self.note((*inodes, *self._records.note_loss_of_all()), changes)

    def note(self, inodes: Iterable[InodeId], changes: int) -> None:
        """Something of these inodes is lost that concerns no other, and that no open handle will report."""
        self.changes += changes
        for ino in inodes:
            self._unreported[ino] = None
            self._records.note_loss(ino, is_unreported=True)
        while len(self._unreported) > _UNREPORTED_MAX:
            self._records.note_loss(self._unreported.popitem(last=False)[0], is_unreported=False)
        self._records.commit()

    def check_since(self, count: int) -> None:
        """Raise PosixError(EIO) if steps were lost since :attr:`count` had this value."""
        if count != self.count:
            raise _error()

    def report(self, handle: Handle, ino: InodeId) -> None:
        """Raise PosixError(EIO) if an fsync of this handle has a loss to report, and mark the loss as reported."""
        seen, handle.losses_seen = handle.losses_seen, self.count
        if ino in self._unreported:
            del self._unreported[ino]
            self._records.note_loss(ino, is_unreported=False)
            raise _error()
        self.check_since(seen)


def _error() -> PosixError:
    return PosixError(errno.EIO, "earlier changes are lost: see the mount's log")
