"""Closing: carries out close(2), and the release of a handle.

:meth:`FileChanges.close` decides whether a close may return before its commit. It never waits, so that its decision and
the file's place in the queue are one step. This module does the waiting around it: for earlier changes, for room in the
queue, or for the commit.
"""

import logging

from msgspec.structs import replace

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.fs.base.settings import Deferred
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.closing.closed_files import ClosedFiles
from shoalfs.fs.pending.closing.file_changes import Close, FileChanges
from shoalfs.fs.pending.queue.queue_sender import QueueSender
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.pending")


class Closing:
    """Closes and releases the written files of one mount."""

    def __init__(self, core: Core, sender: QueueSender, closes: ClosedFiles, files: FileChanges) -> None:
        self._core = core
        self._settings = core.settings
        self._queue = sender.queue
        self._times = sender.times
        self._commit = sender.commit
        self._closes = closes
        self._late = closes.late
        self._files = files

    async def close(self, file: FileData, *, may_queue: bool = True, is_last: bool = False) -> None:
        """Handle close(2) of a writer: commit what was written, or raise the error.

        With ``may_queue``, and if no other client can see the file before its commit, this may return as soon as the
        file is in the queue (`fs/pending/closing/closed_files.py`). ``is_last``: the program has no other descriptor of
        it.
        """
        if not (self._has_changes(file) or self._settings.syncs_at_close):
            return
        if not is_last and self.is_only_truncated(file):
            return  # a shell closes a duplicate before it writes, so the truncation waits for the release
        if file.ino in self._core.cache.writes and not self._core.session.has_doubtful:
            file.drop_needless_truncation()
        try:
            if self._late.files:
                await self._late.wait(besides=file)
            while (decided := self._files.close(file) if may_queue else Close.WAITS) is Close.NO_ROOM:
                await self._closes.wait_room()
            if decided is Close.QUEUED:
                self._late.discard(file)
                self._core.records.commit()  # a successor must know its place before later changes
            else:
                # failpoint: commit_at_close
                await self._commit(file, durable=self._settings.syncs_at_close)
        except ShoalError as error:
            if isinstance(error, PosixError):
                file.mark_refusal_reported()
            self._keep_order(file)
            raise

    def is_only_truncated(self, file: FileData) -> bool:
        """Whether the file's truncation could still be committed together with its new bytes."""
        return not file.size_bytes and self._files.may_rewrite(file)

    def is_only_created(self, file: FileData) -> bool:
        """Whether the file is new, and its one handle is all that keeps it from the queue."""
        new = self._queue.files.get(file.ino)
        return new is not None and not new.is_promised and self._core.handles.holders(file.ino) == 1

    def _keep_order(self, file: FileData) -> None:
        """Make later changes wait for a file that is closed without its commit.

        On a mount its program may not know of the failure: an exit ignores the error.
        """
        if file.kept and not file.is_refused and self._core.session.outages.is_hard:
            self._late.add(file)

    def _has_changes(self, file: FileData) -> bool:
        """Whether there is anything to commit, or a loss to report. Its link count does not matter: that may be old,
        another mount may have the removed file open, and the trash may restore it."""
        if file.is_dirty or file.is_lost:
            return True
        return file.ino in self._queue.files and not self._queue.files[file.ino].is_promised

    async def release(self, file: FileData) -> None:
        """End a handle, and commit what was written through a shared mapping after its close.

        No program can get an error any more. So a commit that fails is tried again, and the handle counts as open until
        then.
        """
        if not (self._has_changes(file) or file.ino in self._closes.inodes):
            self._late.released(file.ino, file)
            return
        is_last = self._core.handles.holders(file.ino) == 1 + self.released_handles(file)
        if is_last and file.ino not in self._closes.inodes and not file.size_bytes:
            if not self._files.rewrite(file):
                self._files.close(file)
            self._core.records.commit()
        if self._files.release(file):
            return
        try:
            if is_last:
                file.give_up()
                self._keep_order(file)
                # failpoint: commit_at_close
                await self._commit(file, durable=False)
        except ShoalError as error:
            log.error("inode %d: last close with uncommitted writes: %s", file.ino, error)
        except BaseException:
            self._late.released(file.ino, file)
            raise
        self._late.release(file.ino, file, 1)

    def released_handles(self, file: FileData) -> int:
        """How many of the handles that count as open are released, and wait for a commit."""
        return self._closes.handles(file.ino) + self._late.handles.get(file, 0)

    def count_open(self) -> int:
        """How many handles programs have open."""
        released = sum(map(self._closes.handles, self._closes.inodes)) + self._late.handles.total()
        return self._core.handles.count() - released

    async def closed_attributes(self, file: FileData) -> m.Inode | None:
        """Return the attributes of a closed file as its commit will have them, so that its times do not change later.

        Returns None if no commit is due any more, or if the commit keeps whatever times are shown.
        """
        keeps_times = self._settings.defers(Deferred.SMALL_CHANGES) and file.ino not in self._queue.files
        if file.ino in self._closes.inodes and not keeps_times:
            file.refresh(self._queue.shown(file.committed_inode))  # it may have got a link while it had no FileData
            now = file.inode
            dated = replace(now, size_bytes=file.committed_inode.size_bytes, used_bytes=now.size_bytes)
            if file.is_solid and self._times.settle_times(dated):
                return file.attributes_set(dated, mtime=True)
            await self._closes.wait_for(file.ino)
        return None
