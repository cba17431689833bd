"""WriteGathering: lets the native extension accept the writes that only have to be copied.

Under a write lease Python decides once for a handle, and the extension then copies and answers its writes
(`fs/native/write/gathering.h`). The files get the bytes when the **gathering** ends, a chunk's worth at a time: when it
is full, after GATHERING_S or twice that, and before any other request of the kernel reaches Python.

**Code that ends a lease, reports what is uncommitted, or fills pages must first call** ``OpenHandles.end_gathering``.
Whatever else runs during a gathering began before its writes did, and so need not see them.
"""

import stat
from contextlib import suppress
from typing import Final, Never

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT, MIB
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.open_handles import FileHandle
from shoalfs.fs.native.interface import Gathering
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.open_files import OpenFiles

GATHERED_BYTES_MAX: Final = 32 * MIB
GATHERING_S: Final = 0.25

_SET_ID: Final = stat.S_ISUID | stat.S_ISGID


class WriteGathering:
    """Does what :meth:`OpenFiles.write` does where that waits for nothing. :meth:`run` must be running. Not for mounts
    under a holder, which record each write."""

    def __init__(self, native: Gathering, core: Core, pending: PendingChanges, files: OpenFiles) -> None:
        self._native = native
        self._handles = core.handles
        self._changing = core.changing
        self._budget = core.files.budget
        self._counters = core.files.counters
        self._pending = pending
        self._fresh = files.fresh
        self._is_open = False  # there may be a permit
        self._ended = 0  # gatherings
        self._idle = trio.lowlevel.ParkingLot()
        native.on_writes(self._ask, self.end)
        core.handles.end_gathering = self.end

    async def run(self) -> Never:
        while True:
            if not self._is_open:
                await self._idle.park()
            before = self._ended
            await trio.sleep(GATHERING_S)
            if self._ended == before:
                self.end()

    def end(self) -> dict[int, int]:
        """Give the files their bytes. Returns where each handle has stopped."""
        if not self._is_open:
            return {}
        self._is_open, self._ended = False, self._ended + 1
        return {run[0]: self._take_over(*run) for run in self._native.take_writes()}

    def _ask(self, number: int, offset_bytes: int, size_bytes: int, is_full: bool) -> None:
        stopped = self.end() if is_full else {}
        try:
            for other, end_bytes in stopped.items():  # they go on
                self._permit(other, end_bytes, 1)
            self._permit(number, offset_bytes, size_bytes)
        except Exception as error:
            errno_of("write", f"handle {number}", error)  # logs it; the usual handler gets the request

    def _permit(self, number: int, offset_bytes: int, size_bytes: int) -> None:
        """Permit the range that has these bytes, if there is one."""
        budget = self._budget
        # Small while the chunkservers may have nothing to do.
        room_bytes = min(max(budget.used_bytes // 2, CHUNK_BYTES_DEFAULT), GATHERED_BYTES_MAX, budget.room_bytes)
        if room_bytes <= 0 or not self._handles.has(number) or not _is_plain(handle := self._handles.file(number)):
            return
        inode = handle.file.committed_inode
        ino = inode.ino
        if inode.mode & _SET_ID or (ino in self._pending and self._pending.has_changed(ino)):
            return
        start, end = self._pending.ranges.around(handle.file, offset_bytes)
        if offset_bytes + size_bytes <= end and self._changing.takes_writes_at_once(ino):
            self._fresh.add(ino)
            self._is_open = True
            self._native.permit_writes(number, start, end, inode.chunk_bytes, room_bytes)
            if self._idle:
                self._idle.unpark()

    def _take_over(self, number: int, offset_bytes: int, data: Buffer, writes: int, written_ns: int) -> int:
        """Returns the end of the bytes."""
        file, size_bytes = self._handles.file(number).file, len(data)
        if not file.is_lost:  # else its further calls fail, as after a write that came a moment before the loss
            with suppress(PosixError):  # it is logged, and the file is lost
                file.fill(data, written_ns, offset_bytes)
            if (given := self._handles.mappings.given.get(file.ino)) is not None:
                given.note_bytes(offset_bytes, data)
        self._pending.ranges.note_write(file.ino, offset_bytes, offset_bytes + size_bytes, writes)
        self._pending.written(file.ino)
        self._changing.filling(file.ino)
        self._counters["native_writes"] += writes
        self._counters["native_written_bytes"] += size_bytes
        return offset_bytes + size_bytes


def _is_plain(handle: FileHandle) -> bool:
    is_special = handle.append or handle.sync or handle.is_direct or handle.lost
    return handle.write and not (is_special or handle.file.is_lost or handle.file.is_refused)
