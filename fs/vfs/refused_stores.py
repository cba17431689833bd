"""RefusedStores: gives the error of refused mapped pages to their program, and finds out whether that has got it.

If a WRITE of pages fails, the kernel fails the next msync(2) by itself, without a request (fuse_fsync() in Linux's
fs/fuse/file.c). The mount could then not tell a program that knows from one that has unmapped the file and goes on. So
once a handle has been closed, such a WRITE is answered as if it had succeeded, and the FSYNC gets the error: the next
of any handle of the file, and that of each writer. Until the first of them the file cannot be published
(`fs/fuse/incomplete_files.py`). The stores count as lost only if the handle ends before that.
"""

import logging
import os
from typing import Never

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.fs.meta.open_handles import FileHandle, OpenHandles
from shoalfs.fs.pending.changes import PendingChanges

log = logging.getLogger("shoal.fs.refused_stores")


class RefusedStores:
    def __init__(self, handles: OpenHandles, pending: PendingChanges) -> None:
        self._handles = handles
        self._pending = pending

    def hold_back(self, handle: FileHandle, error: ShoalError) -> bool:
        """A WRITE of pages has failed. Returns False if the kernel is to get the error."""
        if not handle.was_closed or handle.lost or handle.file.is_lost:  # the close gets it; or all calls fail
            return False
        if handle.file.ino not in self._handles.unreported:
            self._pending.pages_refused(handle.file)
        self._handles.refuse_stores(handle.file.ino, error.errno)
        return True

    def report(self, handle: FileHandle, *, is_heeded: bool = True) -> Never:
        """Raise the handle's error. It is not ``is_heeded`` from a second close: Python's mmap keeps a duplicate of the
        descriptor, and ignores what its close returns."""
        ino = handle.file.ino
        code = handle.refusal or self._handles.unreported[ino]
        if is_heeded:
            handle.refusal = 0
            self._pending.end_refusal(ino)
        raise PosixError(code, "stores through a mapping were refused")

    def released(self, handle: FileHandle) -> None:
        """A handle ends that has not returned its error."""
        file = handle.file
        if self._handles.end_refusal(file.ino):
            reason = os.strerror(handle.refusal)
            log.error("inode %d: stores through a mapping are lost: %s: write the file again", file.ino, reason)
            self._pending.pages_lost(file)
