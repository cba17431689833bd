"""WriteGathering: lets the native extension accept the writes that only have to be copied.

Under a write lease Python decides once for a handle, and the extension's threads then copy and answer its writes
(`fs/native/write/gathering.h`). The files get the bytes before the extension is full, so that it never has to stop, and
before a request that may see them reaches Python. The **gathering** ends, and with it all permits, at a request for one
of its files or one that changes anything, when a permit no longer holds, and after GATHERING_S or twice that.

A file with a permit counts as dirty in the file table, and the end of a lease or a drain
(:meth:`PendingChanges.drain`) ends the gathering. Whatever else runs meanwhile began before the gathered writes did,
and so need not see them.

Python handles each write itself in these cases: with O_APPEND or O_DSYNC, of the open or of that write; from a mapping;
after a READ of the file; into a page that the kernel may clear (`fs/fuse/cleared_tails.py`); to a file with set-id bits
or a refused commit; when too many handles gather; and when the memory for uncommitted data is used up.

Unless ``memory=`` is set, a long stream is gathered in huge pages (`fs/native/write/slabs.h`). Up to 8 MiB of those for
each stream may be partly used, which no budget counts.
"""

import mmap
import stat
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Never, Protocol

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT, MIB
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.open_handles import FileHandle
from shoalfs.fs.native.interface import Gathering
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.open_files import OpenFiles
from shoalfs.transport.rpc.reactor import event_bell
from shoalfs.transport.runner import Parked, park, wake

GATHERED_BYTES_MAX: Final = 128 * MIB
GATHERED_HANDLES_MAX: Final = 32
GATHERING_S: Final = 0.25

_REQUEST_BYTES_MAX: Final = MIB  # the extension accepts one more write as long as it is not full
_SET_ID: Final = stat.S_ISUID | stat.S_ISGID


class SecondCopy(Protocol):
    """The supervisor's memory, in which the extension records writes before their replies."""

    def share(self, reclaim: Callable[[], None]) -> tuple[mmap.mmap, int, int, int]:
        """Let the extension write to the copy.

        Returns the arguments of ``record_writes``. ``reclaim`` ends the gathering.
        """

    def expect(self, file: FileData, offset_bytes: int, size_bytes: int, thread: int | None) -> int:
        """The file gets a permit, for this write of the thread. ``thread`` None: its permit is only renewed.

        Returns how many bytes to record before this is called again; 0: writes are not recorded.
        """

    def gathered(self, position: int) -> None:
        """The files get the writes up to there in this step."""

    def returned(self) -> None:
        """The gathering has ended."""


class WriteGathering:
    """Does what :meth:`OpenFiles.write` does where that waits for nothing, while :meth:`run` is running."""

    def __init__(self, core: Core, pending: PendingChanges, files: OpenFiles) -> None:
        self._handles = core.handles
        self._changing = core.changing
        self._files = core.files
        self._budget = core.files.budget
        self._reservation = core.files.reservation
        self._counters = core.files.counters
        self._pending = pending
        self._fresh = files.fresh
        self._permitted: dict[int, int] = {}  # handles, each with the offset at which it is writing
        self._taken = 0  # how often the files have got their bytes
        self._idle: Parked = {}
        self._gathered: set[FileData] = set()  # the files of the permitted handles

    async def run(self, native: Gathering, copy: SecondCopy | None) -> Never:
        """Take the writes that the extension has gathered, until cancelled. ``copy`` None: nothing is recorded."""
        self._native: Gathering = native
        self._copy: SecondCopy | None = copy
        with event_bell() as (fd, due):
            try:
                self._native.on_writes(self._ask, self._take, fd)
                while True:
                    if not self._permitted:
                        await park(self._idle)
                    before = self._taken
                    if await due.wait(trio.current_time() + GATHERING_S):
                        self._take(False)
                    if self._taken == before:
                        self.end()
            finally:
                self._native.on_writes(self._ask, self._take, -1)
                self.end()

    def end(self) -> None:
        """Give the files their bytes, and end all permits."""
        if self._permitted:
            self._take(True)

    def _take(self, ends: bool) -> None:
        if not self._permitted:
            return
        runs, position = self._native.take_writes(ends)
        permitted, self._permitted = self._permitted, {} if ends else self._permitted
        self._taken += 1
        while ends and self._gathered:
            self._gathered.pop().is_gathered = False
        if self._copy is not None:
            self._copy.gathered(position)
        for run in runs:
            permitted[run[0]] = self._take_over(*run)
        if not ends:
            if not all(self._try_permit(number, offset, 1, None) for number, offset in [*permitted.items()]):
                self.end()
        elif self._copy is not None:
            self._copy.returned()

    def _ask(self, number: int, offset_bytes: int, size_bytes: int, is_full: bool, thread: int) -> None:
        if is_full:
            self._take(False)
        self._try_permit(number, offset_bytes, size_bytes, thread)

    def _try_permit(self, number: int, offset_bytes: int, size_bytes: int, thread: int | None) -> bool:
        try:
            return self._permit(number, offset_bytes, size_bytes, thread)
        except Exception as error:
            errno_of("write", f"handle {number}", error)  # logs it; the usual handler gets the requests
            self.end()
            return False

    def _permit(self, number: int, offset_bytes: int, size_bytes: int, thread: int | None) -> bool:
        """Permit the range that has these bytes, if there is one."""
        budget, permitted = self._budget, self._permitted
        if not budget.has_room or not self._handles.has(number) or not _is_plain(handle := self._handles.file(number)):
            return False
        inode = handle.file.committed_inode
        ino = inode.ino
        if inode.mode & _SET_ID or (number not in permitted and len(permitted) == GATHERED_HANDLES_MAX):
            return False
        if self._files.fence.is_up or inode.is_sealed or (ino in self._pending and self._pending.has_changed(ino)):
            return False
        start, end = self._pending.ranges.around(handle.file, offset_bytes)
        if exposed := self._changing.exposed(handle.file):
            is_behind = offset_bytes >= exposed.stop
            start, end = (max(start, exposed.stop), end) if is_behind else (start, min(end, exposed.start))
        if offset_bytes + size_bytes > end or not self._changing.takes_writes_at_once(ino):
            return False
        if (reserved_bytes := self._reservation.room_bytes(inode)) < size_bytes + _REQUEST_BYTES_MAX:
            return False
        is_first, permitted[number] = not permitted, offset_bytes
        handle.file.is_gathered = True
        self._gathered.add(handle.file)
        if is_first:
            wake(self._idle)
        recorded_bytes = 0
        if self._copy is not None:
            if is_first:
                self._native.record_writes(*self._copy.share(self.end))
            recorded_bytes = self._copy.expect(handle.file, offset_bytes, size_bytes, thread)
        self._fresh.add(ino)
        # Small while the chunkservers may have nothing to do.
        due_bytes = min(max(budget.used_bytes // 4, CHUNK_BYTES_DEFAULT), GATHERED_BYTES_MAX // 2)
        bytes_max = min(2 * due_bytes, budget.room_bytes, reserved_bytes - _REQUEST_BYTES_MAX)
        self._native.permit_writes(number, ino, start, end, inode.chunk_bytes, bytes_max, due_bytes, recorded_bytes)
        return True

    def _take_over(self, number: int, offset_bytes: int, data: Buffer, writes: int, written_ns: int) -> int:
        """Give a file one run of gathered writes. Returns the end of the bytes."""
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
    is_special = handle.append or handle.sync or handle.is_direct or handle.lost or handle.unrepeated
    return handle.write and not (is_special or handle.file.is_lost or handle.file.is_refused)
