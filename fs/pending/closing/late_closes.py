"""LateCloses: bytes that programs have let go of without a close that has a place in the queue.

A program fills a file through a mapping, unmaps it, and creates `_SUCCESS`. Or it ends while its close waits, and its
parent creates the marker. The marker must not pass those bytes, so **later changes wait here until they are
committed**. FUSE does not report munmap(2), so all pages count that the kernel has written back.

They get no entry in the queue, because their commit may need the file's lock, and the task that has it may be waiting
for the queue. Calls wait before they have changed or leased anything, so no other mount waits with them.

If such a commit fails after the last handle was released, it is tried again. The file counts as open until then, so
that it keeps its lease.
"""

import logging
import mmap
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FLUSHES_IN_FLIGHT_MAX
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.data.commit_lock import HeldUp, concerns_one_file, is_lack_of_room
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.queue import queue_sender
from shoalfs.fs.pending.queue.queue_sender import QueueSender

log = logging.getLogger("shoal.fs.late_closes")

_POLL_S: Final = 0.002
_QUIET_POLLS: Final = 3  # the loop reads the kernel's requests between the polls


class LateCloses:
    """Commits the dirty files whose close has no place in the queue, ahead of later changes.

    While there are ``files``, no change may be accepted without :meth:`wait`. ``on_first`` has to stop the native
    extension from creating files. ``released`` is called once for each handle that no longer counts as open.
    :meth:`run` must be running. Bound: each file here counts as open.
    """

    def __init__(
        self,
        core: Core,
        sender: QueueSender,
        released: Callable[[InodeId, FileData | None], None],
        on_first: Callable[[], None],
    ) -> None:
        self._kernel = core.kernel
        self._handles = core.handles
        self._mappings = core.handles.mappings
        self._sender = sender
        self.released = released
        self.handles: Counter[FileData] = Counter()  # the released handles that wait for a commit
        self._work = trio.Event()
        self._writes: dict[FileData, int] = {}  # how many of the kept writes of each file are meant
        self.files = self._writes.keys()
        self._on_first = on_first

    def add(self, file: FileData) -> None:
        """Later changes follow the file's creation, and all writes to it that have returned."""
        is_first, self._writes[file] = not self._writes, file.kept.count
        if is_first:
            self._on_first()

    def add_abandoned(self, number: int) -> None:
        """A program goes on, or ends, although its close of this handle is still waiting."""
        if self.is_writer(number):
            self.add(self._handles.file(number).file)

    def is_writer(self, number: int) -> bool:
        return self._handles.has(number) and self._handles.file(number).write

    def pages_waiting(self, number: int) -> AbstractContextManager[None]:
        """Return a context within which a WRITE of pages counts as in progress, although its handler has not begun."""
        self.add(file := self._handles.file(number).file)
        return self._mappings.writing(file.ino)

    def discard(self, file: FileData) -> None:
        """The file's writes are committed or lost, or have a place in the queue. It stays while pages are coming."""
        if not self._mappings.is_writing(file.ino):
            self._writes.pop(file, None)

    async def wait(self, besides: FileData | None = None) -> None:
        """Commit all that was added so far. Raises ShoalError: then the caller must not make its change."""
        for file in [file for file in self._writes if file is not besides]:
            if not self._kernel.is_recent() and self._mappings.is_mappable(file.ino):
                await self._wait_for_pages(file)
            if (count := self._writes.get(file)) is not None:
                await self._commit(file, count)
            if self._writes.get(file) == count:
                self.discard(file)

    async def _commit(self, file: FileData, count: int) -> None:
        try:
            if not file.kept.have_ended(count):
                await file.flush(durable=False)
            await self._sender.create((file.ino,))
        except ShoalError as error:
            if concerns_one_file(error) and not is_lack_of_room(error):
                file.lose(error)  # or a bug would stop the mount for ever
            raise HeldUp(error.errno, f"inode {file.ino} was written earlier, and is not committed: {error}") from error

    async def _wait_for_pages(self, file: FileData) -> None:
        """Wait until the kernel has stopped sending the mapped pages of a file.

        Before Linux 6.16, munmap(2) returns when the kernel has copied the pages, and their WRITEs follow without a
        pause. There is at most one for each page, so a program that keeps storing cannot prolong this for ever.
        """
        mappings, quiet_polls = self._mappings, 0
        first = seen = file.kept.count
        while quiet_polls < _QUIET_POLLS and (seen - first) * mmap.PAGESIZE <= file.size_bytes:
            await trio.sleep(_POLL_S)
            quiet_polls = 0 if mappings.is_writing(file.ino) or file.kept.count != seen else quiet_polls + 1
            seen = file.kept.count

    def release(self, ino: InodeId, file: FileData | None, handles: int) -> None:
        """Release ``handles`` handles of a file.

        If they are the last and the file is dirty, keep them until its commit.
        """
        if (
            file is not None
            and handles
            and file.is_dirty
            and self._handles.holders(ino) <= handles + self.handles[file]
        ):
            file.give_up()
            # failpoint: commit_at_close
            if file.is_dirty:
                self.handles[file] += handles
                self._work.set()
                return
        for _ in range(handles):
            self.released(ino, file)

    async def run(self) -> None:
        """Commit the files of released handles, until cancelled."""
        while True:
            await self._work.wait()
            while self.handles:
                await settle_all([partial(self._try, file) for file in self.handles], FLUSHES_IN_FLIGHT_MAX)
                await trio.sleep(queue_sender.AGAIN_S if self.handles else 0)
            self._work = trio.Event()

    async def _try(self, file: FileData) -> None:
        try:
            await self._sender.commit(file, durable=False)
        except ShoalError as error:
            log.error("inode %d: closed, cannot be committed yet: %s", file.ino, error)
        self.release(file.ino, file, self.handles.pop(file))
