"""KeptHandles: the open files and directories of a mount, recorded for a successor.

A handle is recorded before the reply that names it, with the kernel's number of that request, and its record is removed
before the reply to its release. If an open comes again whose handle is recorded, the kernel has never got that handle:
it is released, and another is made.

The native extension records the handles that it opens in an array of its own (`fs/native/cache/kept_opens.h`).
"""

import enum
import mmap
import os
import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from shoalfs.base.ids import InodeId
from shoalfs.fs.base.loss_fence import ANY_USER
from shoalfs.fs.handover import requests
from shoalfs.fs.handover.locks import LockRecords
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.meta.mappings import Mappings
from shoalfs.fs.meta.open_handles import OPENED_NATIVELY, FileHandle, OpenHandles
from shoalfs.fs.native.interface import Tables
from shoalfs.mds.messages import Credentials, Inode

_NATIVE: Final = struct.Struct("=QQ")  # struct kept_open: handle, inode
_NATIVE_MAX: Final = 16_384  # if the place of a handle is taken, Python opens the file
OPENS_BYTES: Final = _NATIVE_MAX * _NATIVE.size  # the rest of its memfd is for `fs/handover/buffered.py`
_NUMBERS_PER_PROCESS: Final = 1 << 40


def first_number(takeovers: int) -> int:
    """The first handle number of the process after so many takeovers.

    Each process of a mount has handle numbers of its own.
    """
    return takeovers * _NUMBERS_PER_PROCESS + 1


class Loss(enum.IntEnum):
    """What the programs of an open file have lost. Their calls fail until all have closed it."""

    LOCKS = 1
    BYTES = 2


class OpenFile(NamedTuple):
    """The record of an open handle. ``inode`` is as it was at the open, so that a takeover needs no request for it."""

    unique: int
    inode: Inode
    read: bool
    write: bool
    append: bool
    sync: bool
    is_direct: bool = False
    users: tuple[int, ...] = ()  # who had the file open for writing then, if this handle is


class OpenDirectory(NamedTuple):
    """The record of an open directory.

    Its position needs no record: the kernel has the cookie, which is the metadata service's.
    """

    unique: int
    ino: InodeId
    who: Credentials


class NativeOpens:
    """The array of the native extension, in the memfd ``fd``."""

    def __init__(self, fd: int) -> None:
        os.ftruncate(fd, max(os.fstat(fd).st_size, OPENS_BYTES))
        self.memory = mmap.mmap(fd, OPENS_BYTES)

    def read(self) -> dict[int, InodeId]:
        return {number: InodeId(ino) for number, ino in _NATIVE.iter_unpack(self.memory) if number}

    def has(self, number: int) -> bool:
        return bool(_NATIVE.unpack_from(self.memory, self._place(number))[0] == number)

    def remove(self, number: int) -> None:
        with memoryview(self.memory).cast("Q") as words:  # in one store: a native thread may take the place at once
            words[self._place(number) // words.itemsize] = 0

    def _place(self, number: int) -> int:
        return (number >> 1) % _NATIVE_MAX * _NATIVE.size


class KeptHandles(OpenHandles):
    """The open handles, and what a loss has done to them, recorded for a successor."""

    def __init__(self, native: Tables, records: Records, opens_fd: int, takeovers: int) -> None:
        mappings = Mappings(is_recording=True)
        super().__init__(
            native=native, mappings=mappings, on_watched=self._record_watched, _next=first_number(takeovers)
        )
        self.files = Table[int, OpenFile](records, "file", int, OpenFile)
        self.directories = Table[int, OpenDirectory](records, "directory", int, OpenDirectory)
        # The handles in ``files`` that a lost lock has fenced.
        self.fenced = Table[int, None](records, "fenced", int, None)
        self._has_fenced = bool(self.fenced.read())
        self.has_lost = Table[int, bool](records, "has_lost", int, bool)  # one row, once accepted changes were lost
        self.natively = NativeOpens(opens_fd)
        self.locks = LockRecords(records)
        self._loss_table = Table[InodeId, Loss](records, "loss", InodeId, Loss)
        self.losses = self._loss_table.read()
        self._refusals = Table[InodeId, int](records, "refused stores", InodeId, int)  # as ``unreported``
        self._allocated_table = Table[InodeId, int](records, "allocated", InodeId, int)
        self.allocated = self._allocated_table.read()  # as ``allocated_bytes`` of a file's opener
        self._watched_table = Table[InodeId, None](records, "watched", InodeId, None)
        self.watched = set(self._watched_table.read())  # open files that others may have changed without a recall
        self._ranged_table = Table[InodeId, None](records, "ranged", InodeId, None)
        self.ranged = set(self._ranged_table.read())  # open files that have had write leases on byte ranges
        self._unshared_table = Table[InodeId, Inode](records, "unshared", InodeId, Inode)
        # Mappable files after this mount's last change, while no other client had changed them since their open.
        self.unshared = self._unshared_table.read()

    def record_unshared(self, inode: Inode) -> None:
        if (before := self.unshared.get(inode.ino)) is None or before.data_version != inode.data_version:
            self.unshared[inode.ino] = inode
            self._unshared_table.put(inode.ino, inode)
            self._unshared_table.commit()

    def record_ranged(self, ino: InodeId) -> None:
        if ino not in self.ranged:
            self.ranged.add(ino)
            self._ranged_table.put(ino, None)
            self._ranged_table.commit()

    def _record_watched(self, ino: InodeId) -> None:
        if ino not in self.watched:
            self.watched.add(ino)
            self._watched_table.put(ino, None)  # in place of a removal that is not committed yet
            self._watched_table.put_now({ino: None})

    def add_file(self, handle: FileHandle) -> int:
        number = super().add_file(handle)
        unique, inode = requests.current().unique, handle.file.committed_inode
        users = tuple(handle.file.opener.users - {ANY_USER}) if handle.write else ()
        opened = OpenFile(unique, inode, handle.read, handle.write, handle.append, handle.sync, users=users)
        self.files.put(number, opened)
        self.files.commit()
        return number

    def is_open(self, number: int) -> bool:
        """Whether a handle is open. It is not if a predecessor has released it, and was killed before its reply."""
        return self.natively.has(number) if number >= OPENED_NATIVELY else self.has(number)

    def released(self, number: int) -> None:
        """Remove the record of a file's handle."""
        if number >= OPENED_NATIVELY:
            self.natively.remove(number)
        else:
            self.files.remove(number)
            if self._has_fenced:
                self.fenced.remove(number)
        self.files.commit()

    def record_allocated(self, ino: InodeId, end_bytes: int) -> None:
        self.allocated[ino] = end_bytes
        self._allocated_table.put(ino, end_bytes)
        self._allocated_table.commit()

    def forget_allocated(self, ino: InodeId) -> None:
        if self.allocated.pop(ino, None) is not None:
            self._allocated_table.remove(ino)

    def record_loss(self, ino: InodeId, loss: Loss) -> None:
        if self.holders(ino):
            self.losses[ino] = max(loss, self.losses.get(ino, loss))
            self._loss_table.put(ino, self.losses[ino])
            self._loss_table.commit()

    def forget_loss(self, ino: InodeId) -> None:
        if self.losses.pop(ino, None) is not None:
            self._loss_table.remove(ino)

    def lose(self, inos: Iterable[InodeId], *, fences_writers: bool = True) -> None:
        gone = set(inos)
        self._fence(gone, fences_writers=fences_writers)
        self.locks.lost(gone)

    def inherit_losses(self, inos: Iterable[InodeId]) -> None:
        """A predecessor has lost locks on these files. Later locks stay, and writers that it has not fenced go on."""
        self._fence(set(inos), fences_writers=False)

    def refuse_stores(self, ino: InodeId, code: int) -> None:
        if self.unreported.get(ino) != code:
            self._refusals.put(ino, code)  # in place of a removal that is not committed yet
            self._refusals.put_now({ino: code})
        super().refuse_stores(ino, code)

    def end_refusal(self, ino: InodeId) -> bool:
        if ino in self.unreported:
            self._refusals.remove(ino)  # with the next commit: until its reply, a successor may get the request again
        return super().end_refusal(ino)

    def inherit_refusals(self) -> None:
        for ino, code in self._refusals.read().items():
            if self.holders(ino):
                self.refuse_stores(ino, code)
            else:
                self._refusals.remove(ino)

    def _fence(self, gone: set[InodeId], *, fences_writers: bool) -> None:
        super().lose(gone, fences_writers=fences_writers)
        for number, handle in self._files.items():
            if handle.lost and handle.write:
                self._has_fenced = True
                self.fenced.put(number, None)
        self.fenced.commit()  # before the records of the locks go, from which a successor would learn of the loss
        for ino in gone:
            self.record_loss(ino, Loss.LOCKS)

    def unhold(self, ino: InodeId) -> bool:
        is_last = super().unhold(ino)
        if is_last:
            self.forget_loss(ino)
            self.forget_allocated(ino)
            if ino in self.watched:
                self.watched.remove(ino)
                self._watched_table.remove(ino)
            if self.unshared.pop(ino, None) is not None:
                self._unshared_table.remove(ino)
            if ino in self.ranged:
                self.ranged.remove(ino)
                self._ranged_table.remove(ino)
        return is_last
