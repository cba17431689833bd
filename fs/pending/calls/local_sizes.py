"""LocalSizes: changes the size of an open file in memory, under the conditions of a write (`fs/data/last_hole.py`)."""

import stat

from shoalfs.base.limits import CLOSED_BYTES_MAX
from shoalfs.fs.base.settings import Deferred
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.open_handles import FileHandle
from shoalfs.fs.pending.ownership.ownership import Ownership
from shoalfs.fs.pending.queue.queue_sender import QueueSender


class LocalSizes:
    """Changes the size of an open file in memory. Each method returns False if the leader has to make the change."""

    def __init__(self, core: Core, sender: QueueSender, own: Ownership) -> None:
        self._core = core
        self._room = own.credits
        self._view = own.view
        self._times = sender.times
        self._queue = sender.queue
        self._is_enabled = core.settings.defers(Deferred.SIZES)

    def truncate(self, handle: FileHandle, size_bytes: int) -> bool:
        """As ftruncate(2)."""
        return self._may_change(handle) and self.resize(handle.file, size_bytes)

    async def allocate(self, handle: FileHandle, end_bytes: int, *, keeps_size: bool) -> bool:
        """As fallocate(2), for a small file whose write up to there would have a reservation."""
        file = handle.file
        if end_bytes > CLOSED_BYTES_MAX:
            return False
        await self._room.borrow(file, end_bytes, end_bytes)
        if not (self._core.files.reservation.may_allocate and self._is_current(file)):
            return False
        if not self._room.is_reserved(file, end_bytes, end_bytes):
            return False
        if not self.truncate(handle, max(file.size_bytes, 0 if keeps_size else end_bytes)):
            return False
        self._core.files.allocate(file, end_bytes)
        return True

    def resize(self, file: FileData, size_bytes: int) -> bool:
        if file.ino in self._queue.files and file.ino in self._queue:
            return False  # the steps behind its creation would set the times back
        if not self._is_current(file) or not file.resize_in_memory(size_bytes):
            return False
        self._times.written(file.ino)
        self._core.handles.invalidator.invalidate((file.ino,))
        return True

    def _may_change(self, handle: FileHandle) -> bool:
        """Whether the size may change in memory through this handle.

        Raises PosixError(EIO) if a lost lock has fenced the handle.
        """
        handle.check_locks()
        return handle.write and not handle.sync

    def _is_current(self, file: FileData) -> bool:
        """Whether this mount alone changes the file, knows its size, and is certain that the leader will take the
        commit. Only the leader takes privileges away."""
        session = self._core.session
        if not self._is_enabled or session.room.is_store_full or session.has_doubtful:
            return False
        known = self._view.to_change(file.ino) or self._view.under_lease(file.ino)  # a size needs no step or name
        if known is None or known.data_version != file.committed_inode.data_version:
            return False
        return not (known.mode & (stat.S_ISUID | stat.S_ISGID) or known.xattr_bytes or known.is_sealed)
