"""KeptFiles: the files of a mount with all that a successor must know of their bytes.

It records the written bytes (`fs/handover/write_recorder.py`), and whether bytes were lost, which has to be reported
to the file's programs.

Appended bytes are recorded with the offset that they have under the write lease. A successor writes them there, so it
need not know whether their commit has landed; and so does this process if that commit gets no reply.

**A stream is not recorded**, unless the mount has the option `holder`: the copy would cost it a third of its speed. Its
file is **marked** instead, before the first such write returns, and until the last one is committed. For a successor
all uncommitted bytes of a marked file are lost. So no close of a marked file returns before its commit, and a file is
not marked while an earlier close is in the queue.
"""

import errno
import stat
from typing import Final, NamedTuple

import msgspec

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError, SessionGone, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CLOSED_BYTES_MAX, KIB
from shoalfs.fs.base.loss_fence import ANY_USER
from shoalfs.fs.data.file_data import FileData, Services
from shoalfs.fs.data.file_table import FileTable
from shoalfs.fs.data.pending_writes import ClosedBytes
from shoalfs.fs.handover import requests
from shoalfs.fs.handover.handles import KeptHandles, Loss
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.handover.write_recorder import DATED, RESIZED, TRUNCATED, Entry, WriteRecorder
from shoalfs.fs.meta.core import Core
from shoalfs.mds.messages import Allocate, CloneRange, Inode, SetAttr

# A write is part of a stream if its file has more uncommitted bytes than the first, and it ends a run of the second.
STREAM_BYTES: Final = CLOSED_BYTES_MAX
STREAM_RUN_BYTES: Final = 128 * KIB
UNKNOWN_THREAD: Final = 0
_THREADS_MAX: Final = 64  # that a mark names
_ALL_BYTES: Final = 1 << 62


class Mark(NamedTuple):
    """The record of a file with unrecorded writes: the users and threads whose writes a successor has lost."""

    users: list[int]
    threads: list[int]


class KeptFiles:
    """What the files share. It is the :class:`~shoalfs.fs.vfs.write_gathering.SecondCopy` of their mount."""

    def __init__(
        self,
        records: Records,
        recorder: WriteRecorder,
        ledger: requests.Requests,
        handles: KeptHandles,
        *,
        records_streams: bool,
    ) -> None:
        self.records_streams = records_streams
        self.marks = Table[InodeId, Mark](records, "mark", InodeId, Mark)
        self.marked: set[KeptFile] = set()
        self.unsynced = Table[InodeId, Inode](records, "unsynced", InodeId, Inode)  # has all files of the recorder, too
        self.recorder = recorder
        self.ledger = ledger
        self.handles = handles
        self.share = recorder.share
        self.expected: set[KeptFile] = set()  # the files that may have slots in the recorder
        # The files that have got a permit for unrecorded writes since the last :meth:`gathered`, and before it. The
        # extension uses a permit until it is renewed, so it may have such writes of both.
        self._streams: set[KeptFile] = set()
        self._streams_before: set[KeptFile] = set()

    def expect(self, file: FileData, offset_bytes: int, size_bytes: int, thread: int | None) -> int:
        assert isinstance(file, KeptFile)
        if file not in self.expected:
            self.expected.add(file)
            file.update_records()
            self.unsynced.commit()
        if self.records_streams:
            return _ALL_BYTES
        if thread is not None:
            file.note_writer(thread)
        if (thread is not None or file in self._streams_before) and file.is_stream(offset_bytes, size_bytes):
            file.mark()
            self._streams.add(file)
            return 0
        left_bytes = STREAM_BYTES - file.cost_bytes
        return left_bytes if left_bytes >= size_bytes else max(size_bytes, STREAM_BYTES)

    def is_streaming(self, file: KeptFile) -> bool:
        """Whether the extension may have unrecorded writes to the file."""
        return file in self._streams or file in self._streams_before

    def gathered(self, position: int) -> None:
        self.recorder.gathered(position)
        for file in self._streams | self._streams_before:
            file.mark()  # a commit that is in progress lacks these writes
        self._streams_before, self._streams = self._streams, set()

    def returned(self) -> None:
        self.recorder.returned()
        self._streams_before.clear()
        while self.expected:
            self.expected.pop().update_records()

    def restore(self, table: FileTable) -> None:
        """Take over the files of the predecessor, with their uncommitted bytes."""
        for inode in self.unsynced.read().values():
            self.inherited(table, inode).restore()

    def inherited(self, table: FileTable, recorded: Inode) -> KeptFile:
        """The file of which the predecessor has recorded these attributes, which may be old. They go without set-id
        bits: a write would clear those by setting the whole old mode, and its commit clears them anyway."""
        file = table.file(msgspec.structs.replace(recorded, mode=recorded.mode & ~(stat.S_ISUID | stat.S_ISGID)))
        assert isinstance(file, KeptFile)
        file.is_outdated = True
        file.opener.users |= {ANY_USER}
        return file


class KeptFile(FileData):
    """See the module."""

    def __init__(self, services: Services, inode: Inode, kept: KeptFiles, core: Core) -> None:
        super().__init__(services, inode)
        self._kept = kept
        self._core = core
        if kept.records_streams:
            self._room_bytes = kept.recorder.size_bytes
        self._run_end = self._run_bytes = 0  # of the last consecutive writes
        self._unrecorded = 0  # rises with each unrecorded write
        self._threads: frozenset[int] = frozenset()  # that have written since it was clean
        self.inherited_users: frozenset[int] = frozenset()  # who had it open for writing at the takeover
        self._is_recorded = False  # whether the file is recorded as unsynced
        self._dated_ns = 0  # the time in its last entry of the recorder
        self.is_outdated = False  # its attributes may be those of a record, whatever is leased

    def restore(self) -> None:
        self._is_recorded, self._threads = True, frozenset((UNKNOWN_THREAD,))
        self._write_again()

    # --- streams -----------------------------------------------------------------------------------------------------

    def is_stream(self, offset_bytes: int, size_bytes: int) -> bool:
        """Whether this further write is to go unrecorded."""
        if offset_bytes + size_bytes <= STREAM_BYTES or self._closes or self._kept.records_streams:
            return False
        run_bytes = size_bytes + (self._run_bytes if offset_bytes == self._run_end else 0)
        return run_bytes >= STREAM_RUN_BYTES and self.cost_bytes + size_bytes > STREAM_BYTES

    def _follow_run(self, offset_bytes: int, size_bytes: int) -> None:
        self._run_bytes = size_bytes + (self._run_bytes if offset_bytes == self._run_end else 0)
        self._run_end = offset_bytes + size_bytes

    def note_writer(self, thread: int) -> None:
        if thread not in self._threads and UNKNOWN_THREAD not in self._threads:
            self._threads |= {thread if len(self._threads) < _THREADS_MAX else UNKNOWN_THREAD}
            if self in self._kept.marked:
                self._record_mark()

    @property
    def writing_users(self) -> list[int]:
        """Those who have opened it for writing. ``opener.users`` has ANY_USER for the closes of a predecessor, too."""
        return sorted(self.opener.users - {ANY_USER} | self.inherited_users) or [ANY_USER]

    def mark(self) -> None:
        """An unrecorded write is about to return."""
        self._unrecorded += 1
        if self not in self._kept.marked:
            self._kept.marked.add(self)
            self._record_mark()
            self._kept.recorder.remove(self.ino)  # no successor could use them

    def _record_mark(self) -> None:
        self._kept.marks.put(self.ino, Mark(self.writing_users, sorted(self._threads)))
        self._kept.marks.commit()

    def _unmark(self) -> None:
        """All unrecorded writes that the file has got are committed or dropped, and so are the records before them."""
        if self in self._kept.marked and not self._kept.is_streaming(self):
            self._kept.marked.remove(self)
            self._kept.marks.remove(self.ino)
            self._kept.marks.commit()

    def begin_close(self, *, is_new: bool, only_appends: bool = False) -> ClosedBytes | None:
        if self in self._kept.marked:
            return None
        return super().begin_close(is_new=is_new, only_appends=only_appends)

    def closed(self) -> None:
        super().closed()
        self.inherited_users = frozenset()

    # --- recorded writes ---------------------------------------------------------------------------------------------

    def _doubt_appends(self) -> None:
        if self in self._kept.marked:
            super()._doubt_appends()
            return
        self._appends.clear()
        self._write_again()

    def _write_again(self) -> None:
        self._core.drain(self.ino)
        entries = list(self._kept.recorder.read(self.ino))
        for entry, data in entries:
            if entry.offset_bytes == TRUNCATED:
                super()._truncate_later(entry.written_ns)
            elif entry.offset_bytes <= RESIZED:
                self.resize(RESIZED - entry.offset_bytes, entry.written_ns)
            elif data:
                self._put(entry.offset_bytes, data, entry.written_ns)
        self.recharge()
        if not entries:
            return
        if (last := entries[-1][0]).offset_bytes == DATED:
            super().attributes_set(msgspec.structs.replace(self.committed_inode, mtime_ns=last.written_ns), mtime=True)
        self._services.metadata.keep_times(self.inode)  # no record says whether a program has seen them

    def _put(
        self, offset_bytes: int, data: Buffer, written_ns: int, *, is_given: bool = False, is_kept: bool = True
    ) -> None:
        if self.is_gathered and not is_given:
            self._core.drain(self.ino)  # the gathered writes come first in the recorder, so they must here too
        self._follow_run(offset_bytes, len(data))
        super()._put(offset_bytes, data, written_ns, is_given=is_given, is_kept=is_kept)

    def _wrote(self, written_ns: int, *, is_kept: bool = True) -> None:
        self._dated_ns = written_ns
        super()._wrote(written_ns, is_kept=is_kept)

    def attributes_set(self, inode: Inode, *, mtime: bool) -> Inode:
        if mtime and self.is_dirty and inode.mtime_ns != self._dated_ns:
            self._dated_ns = inode.mtime_ns
            self._kept.recorder.record(Entry(self.ino, DATED, 0, inode.mtime_ns))
        return super().attributes_set(inode, mtime=mtime)

    async def read(self, offset_bytes: int, size_bytes: int) -> Buffer:
        if self.is_outdated:
            self.refresh(await self._core.metadata.getattr(self.ino))
            self.is_outdated = False
        return await super().read(offset_bytes, size_bytes)

    async def write(self, offset_bytes: int, data: Buffer, *, is_kept: bool = True) -> int:
        """Accept a write, and record it, unless it is part of a stream.

        Without ``is_kept`` the caller commits the bytes before it replies. They are recorded only if they may lie over
        recorded ones.
        """
        count = await super().write(offset_bytes, data, is_kept=is_kept)
        if not self.kept:
            return count
        self.note_writer(requests.current().thread)
        if self.is_stream(offset_bytes + count, 0):
            self.mark()
        elif not self._kept.recorder.add(self.ino, offset_bytes, data, self._times.last_ns):
            await self.flush(durable=False)
        return count

    def resize_in_memory(self, size_bytes: int) -> bool:
        recorder = self._kept.recorder
        if not recorder.has_room or not super().resize_in_memory(size_bytes):
            return False
        recorder.record(Entry(self.ino, RESIZED - size_bytes, 0, self._times.last_ns))
        return True

    def promise(self, end_bytes: int) -> None:
        if end_bytes != self.opener.allocated_bytes:
            self._kept.handles.record_allocated(self.ino, end_bytes)
        super().promise(end_bytes)

    def append_in_memory(self, data: Buffer, *, is_new: bool = False) -> bool:
        ledger, recorder = self._kept.ledger, self._kept.recorder
        offset_bytes = self.size_bytes
        is_stream = self.is_stream(offset_bytes, len(data))
        if ledger.was_applied(requests.APPEND) or not (is_stream or recorder.copy(data)):
            return False
        if not super().append_in_memory(data, is_new=is_new):
            return False
        self._follow_run(offset_bytes, len(data))
        self.note_writer(requests.current().thread)  # first, because it may commit the records
        if is_stream:
            self.mark()
        ledger.applied(requests.APPEND, b"")
        if not is_stream:
            recorder.record(Entry(self.ino, offset_bytes, len(data), self._times.last_ns))
        return True

    async def append(self, data: Buffer) -> int:
        """Append once, even across a takeover. Returns the offset, or -1 if a predecessor has appended the bytes."""
        if self._kept.ledger.applied_before(requests.APPEND) is not None:
            return -1
        await self._flush_first()
        requests.current().appends_by = self._committer
        return await super().append(data)

    async def _flush_first(self) -> None:
        """Commit the file before a change that must not continue under a later session: its handle may be fenced by
        then.
        """
        session = self._core.metadata.session
        await self.flush(durable=False)
        if session != self._core.metadata.session:
            raise SessionGone

    async def flush(self, *, durable: bool) -> None:
        before, unrecorded = self._kept.recorder.moment(), self._unrecorded
        with requests.outside_request():  # a truncation is a SETATTR, as the chmod that commits it
            await super().flush(durable=durable)
        self._record_version()
        self._kept.recorder.remove(self.ino, before)
        if unrecorded == self._unrecorded:
            self._unmark()

    async def setattr(self, request: SetAttr, *, may_wait: bool = False) -> Inode:
        """A successor must not commit bytes that the truncation has cut off, so they are committed before it."""
        if request.size_bytes is not None and self.is_dirty and not self.is_refused:
            may_wait = False  # the lease may be recalled meanwhile
            try:
                await self._flush_first()
            except ShoalError:
                if not self.is_refused:
                    raise  # otherwise there is no free space for them, and the truncation may be what helps
        inode = await super().setattr(request, may_wait=may_wait)
        self._record_version()
        return inode

    async def allocate(self, request: Allocate) -> None:
        await super().allocate(request)
        self._record_version()

    async def clone(self, request: CloneRange) -> int:
        count = await super().clone(request)
        self._record_version()
        return count

    def _record_version(self) -> None:
        """Record the data version after this mount's own commit. A successor takes a later one for another client's."""
        given = self._kept.handles.mappings.given.get(self.ino)
        if given is not None and given.is_unshared and given.first_version != self.committed_inode.data_version:
            self._kept.handles.record_unshared(self.committed_inode)

    def _truncate_later(self, at_ns: int) -> None:
        super()._truncate_later(at_ns)
        self._kept.recorder.record(Entry(self.ino, TRUNCATED, 0, at_ns))

    def _cut(self, size_bytes: int) -> None:
        self._kept.recorder.cut(self.ino, size_bytes)
        super()._cut(size_bytes)

    def lose(self, error: ShoalError) -> None:
        if self.is_dirty:
            if self.kept:
                self._kept.handles.has_lost.put(0, True)
            self._kept.handles.record_loss(self.ino, Loss.BYTES)
        super().lose(error)

    def break_off(self, error: Exception) -> PosixError:
        self._kept.handles.record_loss(self.ino, Loss.BYTES)
        return super().break_off(error)

    def recharge(self) -> None:
        super().recharge()
        self._record_version()
        self.update_records()

    def update_records(self) -> None:
        """Follows every change of what is uncommitted."""
        kept = self._kept
        if not (is_dirty := self.is_dirty):
            kept.recorder.remove(self.ino)
            if self not in kept.expected:
                self._threads = frozenset()
            if kept.marked:
                self._unmark()
        if (is_dirty or self in kept.expected) == self._is_recorded:
            return
        self._is_recorded = not self._is_recorded
        if not self._is_recorded:
            kept.unsynced.remove(self.ino)
            return
        kept.unsynced.put(self.ino, self.committed_inode)
        if not is_dirty:  # otherwise with the entry of the recorder, or before the commit leaves
            kept.unsynced.commit()


def lost_before() -> PosixError:
    """The error of a file whose bytes a predecessor has lost."""
    return PosixError(errno.EIO, "uncommitted writes were lost with the mount's previous process")
