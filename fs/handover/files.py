"""KeptFiles: the files of a mount with all that a successor must know of their bytes.

It records the written bytes (`fs/handover/write_recorder.py`), and whether bytes were lost, which has to be reported
to the file's programs.

Appended bytes are recorded with the offset that they have under the write lease. A successor writes them there, so it
need not know whether their commit has landed; and so does this process if that commit gets no reply.
"""

import errno
import stat

import msgspec

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError, SessionGone, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.loss_fence import ANY_USER
from shoalfs.fs.data.file_data import FileData, Services
from shoalfs.fs.data.file_table import FileTable
from shoalfs.fs.handover import requests
from shoalfs.fs.handover.handles import KeptHandles, Loss
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.handover.write_recorder import DATED, RESIZED, TRUNCATED, Entry, WriteRecorder
from shoalfs.fs.meta.core import Core
from shoalfs.mds.messages import Inode, SetAttr


class KeptFiles:
    """What the files share. It is the :class:`~shoalfs.fs.vfs.write_gathering.SecondCopy` of their mount."""

    def __init__(
        self, records: Records, recorder: WriteRecorder, ledger: requests.Requests, handles: KeptHandles
    ) -> None:
        self.unsynced = Table[InodeId, Inode](records, "unsynced", InodeId, Inode)  # has all files of the recorder, too
        self.recorder = recorder
        self.ledger = ledger
        self.handles = handles
        self.share, self.gathered = recorder.share, recorder.gathered
        self.expected: set[KeptFile] = set()  # the files that may have slots in the recorder

    def expect(self, file: FileData) -> None:
        assert isinstance(file, KeptFile)
        if file not in self.expected:
            self.expected.add(file)
            file.update_records()
            self.unsynced.commit()

    def returned(self) -> None:
        self.recorder.returned()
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
        self._room_bytes = kept.recorder.size_bytes
        self._is_recorded = False  # whether the file is recorded as unsynced
        self._dated_ns = 0  # the time in its last entry of the recorder
        self.is_outdated = False  # its attributes may be those of a record, whatever is leased

    def restore(self) -> None:
        self._is_recorded = True
        self._write_again()

    def _doubt_appends(self) -> None:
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
        """Accept a write, and copy it into the recorder.

        Without ``is_kept`` the caller commits the bytes before it replies. They are recorded only if they may lie over
        recorded ones.
        """
        count = await super().write(offset_bytes, data, is_kept=is_kept)
        kept = self._kept
        if self.kept and not kept.recorder.add(self.ino, offset_bytes, data, self._times.last_ns):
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
        if ledger.was_applied(requests.APPEND) or not recorder.copy(data):
            return False
        offset_bytes = self.size_bytes
        if not super().append_in_memory(data, is_new=is_new):
            return False
        ledger.applied(requests.APPEND, b"")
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
        before = self._kept.recorder.mark()
        with requests.outside_request():  # a truncation is a SETATTR, as the chmod that commits it
            await super().flush(durable=durable)
        self._kept.recorder.remove(self.ino, before)

    async def setattr(self, request: SetAttr, *, may_wait: bool = False) -> Inode:
        """A successor must not commit bytes that the truncation has cut off, so they are committed before it."""
        if request.size_bytes is not None and self.is_dirty and not self.is_refused:
            may_wait = False  # the lease may be recalled meanwhile
            try:
                await self._flush_first()
            except ShoalError:
                if not self.is_refused:
                    raise  # otherwise there is no free space for them, and the truncation may be what helps
        return await super().setattr(request, may_wait=may_wait)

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
        self.update_records()

    def update_records(self) -> None:
        """Follows every change of what is uncommitted."""
        kept = self._kept
        if not self.is_dirty:
            kept.recorder.remove(self.ino)
        if (self.is_dirty or self in kept.expected) == self._is_recorded:
            return
        self._is_recorded = not self._is_recorded
        if not self._is_recorded:
            kept.unsynced.remove(self.ino)
            return
        kept.unsynced.put(self.ino, self.committed_inode)
        if not self.is_dirty:  # otherwise with the entry of the recorder, or before the commit leaves
            kept.unsynced.commit()


def lost_before() -> PosixError:
    """The error of a file whose bytes a predecessor has lost."""
    return PosixError(errno.EIO, "uncommitted writes were lost before the takeover")
