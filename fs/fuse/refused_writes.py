"""RefusedWrites: sees to it that a write(2) which fails changes nothing.

**Through the page cache**, the kernel has copied its bytes into pages, where mappings and splice(2) find them without
any request. So these pages are dropped before the error is sent.

**Past the page cache**, with O_DIRECT or AIO, the kernel follows a failed write behind its size by a **rollback**: it
truncates the file to that size (fuse_do_truncate() in Linux's fs/fuse/file.c). That would cut off what other mounts
have written meanwhile, and the request looks like ftruncate(2). But it comes through the same handle, before the call
has released the file's lock, and has a size that the kernel was given. Such a request is never carried out. If it would
change the file, it fails with EINTR: the kernel ignores that, and a program that really meant it can repeat its call.

A write that cannot get its buffer fails **without a WRITE**: with EFAULT, or because its program is killed. Only the
thread's system call tells that rollback from a truncation. If /proc does not show it, the rule above holds for handles
with O_DIRECT, once another client has changed the file.
"""

import errno
import os
import threading
from dataclasses import dataclass
from mmap import PAGESIZE
from typing import Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.thread_state import Call, call_of
from shoalfs.fs.fuse.kernel_cache import KernelCache
from shoalfs.fs.meta.core import Core
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.mds.messages import Inode

_PAGES_S: Final = 1.0  # how long the error waits for pages that other requests hold
_REPEAT: Final = "the truncation may be the kernel's, after a failed write: repeat it"


@dataclass(slots=True)
class _Rollback:
    """One that may come. The sizes bound that of the kernel."""

    size_bytes_min: int
    size_bytes_max: int
    call_ended: threading.Event | None = None  # None: that is not known, so the handle's next truncation counts

    @property
    def is_over(self) -> bool:
        return self.call_ended is not None and self.call_ended.is_set()


class RefusedWrites:
    """Bound: one record for each open handle."""

    def __init__(self, core: Core, kernel: KernelCache, attributes: Attributes) -> None:
        self._kernel = kernel
        self._handles = core.handles
        self._changing = core.changing
        self._attributes = attributes
        self._rollbacks: dict[int, _Rollback] = {}
        self._abandoned_count = 0

    async def drop_bytes(self, number: int, offset_bytes: int, data: Buffer) -> None:
        """A WRITE through the page cache has failed. Of its pages it may hold the last, which is not valid then.

        If that is part of a large folio, the drop gets no further than to its beginning, and waits in vain for a while.
        The caller has to invalidate the range afterwards, for pages that were held too long.
        """
        ino, last = self._handles.file(number).file.ino, (offset_bytes + len(data) - 1) // PAGESIZE * PAGESIZE
        if (given := self._handles.mappings.given.get(ino)) is not None:
            given.note_bytes(offset_bytes, data)  # a dirty page is written back first, and they are no stores
            given.outdate(offset_bytes, offset_bytes + len(data))
        with trio.move_on_after(_PAGES_S):
            if offset_bytes < last:
                await self._kernel.drop_unheld(ino, offset_bytes, last - offset_bytes)
            await self._kernel.drop_range(ino, last, 1)

    def expect_rollback(self, number: int) -> None:
        """A WRITE past the page cache fails in this step."""
        self._rollbacks = {one: rollback for one, rollback in self._rollbacks.items() if self._handles.has(one)}
        if self._handles.has(number):
            self._rollbacks[number] = _Rollback(0, self._changing.size_bytes_max(self._handles.file(number).file))

    async def before_rollback(self, number: int) -> None:
        """As :meth:`expect_rollback`, but takes the time to tell it from the truncations of programs. After a failed
        write they often cut off what they have written before."""
        self.expect_rollback(number)
        rollback, ino, ended = self._rollbacks[number], self._handles.file(number).file.ino, threading.Event()
        rollback.size_bytes_min = await self._changing.raise_size(ino)
        if await self._kernel.running_call(ino, ended):
            rollback.call_ended = ended

    def truncation_abandoned(self) -> None:
        """A SETATTR is answered before its handler has run, which ends its call. It may still be a rollback."""
        self._abandoned_count += 1
        for rollback in self._rollbacks.values():
            if not rollback.is_over:
                rollback.call_ended = None

    async def _call_of(self, thread: int) -> Call | None:
        """A thread whose request is abandoned meanwhile may be seen in its next call, and that may truncate."""
        before, call = self._abandoned_count, await call_of(thread)
        return None if call is Call.TRUNCATES and self._abandoned_count != before else call

    async def ignore_rollback(self, ino: InodeId, number: int, size_bytes: int, thread: int) -> Inode | None:
        """Return the file as it is, if this truncation may be a rollback; else None. Raises ShoalError."""
        rollback = self._rollbacks.pop(number, None)
        if rollback is None or rollback.is_over:
            return await self._ignore_unannounced(ino, number, size_bytes, thread)
        if size_bytes < rollback.size_bytes_min or await self._call_of(thread) is Call.TRUNCATES:
            return None
        inode = await self._attributes.getattr(ino)
        if size_bytes == inode.size_bytes:
            return inode
        if size_bytes > max(inode.size_bytes, rollback.size_bytes_max):
            return None
        self._handles.file(number).refused_size_bytes = size_bytes
        raise PosixError(errno.EINTR, _REPEAT)

    async def _ignore_unannounced(self, ino: InodeId, number: int, size_bytes: int, thread: int) -> Inode | None:
        """As :meth:`ignore_rollback`, if no WRITE has failed."""
        if not self._handles.has(number):
            return None
        handle = self._handles.file(number)
        refused_bytes, handle.refused_size_bytes = handle.refused_size_bytes, None
        if not self._changing.may_have_size(handle.file, size_bytes):
            return None
        call = await self._call_of(thread)
        may_lag = handle.file.foreign_changes != handle.foreign_changes  # else the kernel has the size known here
        is_doubtful = bool((handle.flags or 0) & os.O_DIRECT) and size_bytes != refused_bytes
        is_doubtful = is_doubtful and (may_lag or size_bytes == handle.file.size_bytes)
        if call is Call.TRUNCATES or not (call is Call.WRITES or is_doubtful):
            return None
        inode = await self._attributes.getattr(ino)
        if size_bytes == inode.size_bytes:
            return inode
        await self._changing.raise_size(ino)  # so the rollback of a next write does not pass for the repetition
        handle.refused_size_bytes = size_bytes
        raise PosixError(errno.EINTR, _REPEAT)
