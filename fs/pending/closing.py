"""Closing: decides whether a close returns early or waits for its commit, and what becomes of a released handle."""

import logging
from typing import Protocol

from msgspec.structs import replace

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.change_queue import ChangeQueue
from shoalfs.fs.pending.closed_files import ClosedFiles
from shoalfs.fs.pending.data_steps import DataSteps
from shoalfs.fs.pending.failed_closes import FailedCloses
from shoalfs.fs.pending.late_closes import LateCloses
from shoalfs.fs.pending.local_create import LocalCreates
from shoalfs.fs.pending.modes import Modes
from shoalfs.fs.pending.native_creates import NativeCreates
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.pending")


class Commit(Protocol):
    async def __call__(self, file: FileData, *, durable: bool) -> None:
        """Commit what was written to the file, and its creation."""


class Closing:
    def __init__(
        self,
        core: Core,
        modes: Modes,
        below: tuple[ChangeQueue, ClosedFiles, FailedCloses, NativeCreates, LateCloses],
        creates: LocalCreates,
        data_steps: DataSteps,
        commit: Commit,
    ) -> None:
        self._core = core
        self._modes = modes
        self._queue, self._closes, self._failed, self._native, self._late = below
        self._creates = creates
        self._data_steps = data_steps
        self._commit = commit

    @property
    def _rewrites_later(self) -> bool:
        """Whether the close of an older file need not wait. Not in a cluster whose commits would change the ctime."""
        return self._modes.is_eager and self._core.session.takes_commit_times

    async def close(self, file: FileData) -> None:
        """close(2) of a writer: commit what was written. If no other client can see the file before that, it returns
        as soon as it is in the queue (`fs/pending/closed_files.py`)."""
        if not (file.is_dirty or file.ino in self._queue.files or self._must_report(file)):
            return
        if file.ino in self._queue.files and not file.committed_inode.nlink and not self._must_report(file):
            return  # no client will ever open it
        if not file.size_bytes and self._data_steps.takes(file):
            return  # a shell closes a duplicate before it writes, so the truncation waits for the release
        try:
            if self._late.files:
                await self._late.wait(besides=file)
            if self._may_return_early(file) and not (self._closes.room or file.ino in self._closes):
                await self._closes.wait_room()
            if self._enqueue(file):
                self._late.discard(file)
            else:
                await self._commit(file, durable=self._modes.durable_close)
        except ShoalError as error:
            if isinstance(error, PosixError):
                file.mark_refusal_reported()
            self._keep_order(file)
            raise

    def _keep_order(self, file: FileData) -> None:
        """The file is closed without a commit. On a mount its program may not know: an exit ignores the error."""
        if file.kept and not file.is_refused and self._core.session.outages.is_hard:
            self._late.add(file)

    def _must_report(self, file: FileData) -> bool:
        return self._modes.durable_close or file.is_lost

    def _may_return_early(self, file: FileData) -> bool:
        """All that it has is reserved: other writes have waited for their commits."""
        new, writes = self._queue.files.get(file.ino), self._core.cache.writes
        if file.ino not in writes or self._modes.committed_close or self._must_report(file):
            return False
        if file.is_refused or self._closes.is_held_up:
            return False
        if not self._core.files.reservation.can_store(file.committed_inode, file.size_bytes):
            return False
        if new is not None:
            return new.request.parent in writes or new.is_claimed
        return file.may_commit_later and self._rewrites_later

    def _enqueue(self, file: FileData) -> bool:
        if not self._may_return_early(file):
            return False
        if self._data_steps.write(file):
            return True
        self._native.take_closed()
        if file.ino not in self._queue.files:
            file.shown()  # programs may get these times while the commit is on its way
        return self._closes.add(file)

    def place(self, ino: InodeId) -> bool:
        """A step is to change this file. If it is pending, it enters the queue first, as if a duplicate of its
        descriptor were closed. Returns whether the queue then creates it with all that was written."""
        new, files = self._queue.files.get(ino), self._core.files
        if new is None or new.has_claim or not self._modes.takes_steps:
            return False
        if ino in files.plain.dirty:
            return True
        self._core.handles.end_gathering()
        if (file := files.find(ino)) is None:
            return False
        return self._closes.has_all_of(file) or (self._closes.room > 0 and not self._late.files and self._enqueue(file))

    async def release(self, file: FileData) -> None:
        """A handle is released, so no error can be returned any more. What was written through a shared mapping after
        the close is committed now. If that fails it is tried again, and the handle counts as open until then."""
        is_last = self._core.handles.holders(file.ino) == 1 + self.released_handles(file)
        if is_last and file.ino not in self._closes and not file.size_bytes and not self._data_steps.write(file):
            self._enqueue(file)  # a file that was created for reading has no close here
        if self.take_over(file):
            return
        try:
            if is_last:
                file.give_up()
                self._keep_order(file)
                if file.committed_inode.nlink:
                    await self._commit(file, durable=False)
        except ShoalError as error:
            log.error("inode %d: last close with uncommitted writes: %s", file.ino, error)
        except BaseException:
            self._failed.released(file.ino, file)
            raise
        self._failed.release(file.ino, file, 1)

    def take_over(self, file: FileData) -> bool:
        """A handle is released. True: it counts as open until the close before it is committed."""
        if not self._closes.take_over(file.ino):
            return False
        self._data_steps.create(file)
        return True

    def released_handles(self, file: FileData) -> int:
        """How many of the handles that count as open are released, and wait for a commit."""
        return self._closes.handles(file.ino) + self._failed.handles.get(file, 0)

    async def closed_attributes(self, file: FileData) -> m.Inode | None:
        """The times that a program gets of a closed file must not change with its commit. Returns attributes that the
        commit will contain. None: no commit is due any more, or it keeps whatever times are shown."""
        if file.ino in self._closes and (file.ino in self._queue.files or not self._rewrites_later):
            file.refresh(self._queue.shown(file.committed_inode))  # a plain file may have got a link
            now = file.inode
            dated = replace(now, size_bytes=file.committed_inode.size_bytes, used_bytes=now.size_bytes)
            if file.is_solid and self._creates.settle_times(dated):
                return file.attributes_set(dated, mtime=True)
            await self._closes.wait_for(file.ino)
        return None
