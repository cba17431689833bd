"""KeptCloses: what a mount records if its programs do not go on after its process: only what calls have promised.

That is the queue, the content of the closed files in it, and the session's commands. Open files, their writes and the
locks are not recorded. The successor is an ordinary one (`fs/handover/succession.py`) without a kernel: it commits what
it finds, and ends the session.
"""

from typing import Final, Never

import trio

from shoalfs.base.ids import InodeId
from shoalfs.fs.data.file_data import FileData, Services
from shoalfs.fs.data.pending_writes import ClosedBytes
from shoalfs.fs.handover.buffered import KeptGrants
from shoalfs.fs.handover.closed_copies import ClosedCopies, ClosedFile
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.handover.requests import Requests
from shoalfs.fs.handover.steps import KeptQueue
from shoalfs.fs.handover.succession import BEGAN, Inheritance, failures_around, give_way
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.step_records import BufferedRecords
from shoalfs.fs.native.interface import Buffered, BufferedCopies
from shoalfs.fs.vfs.parts import Handover
from shoalfs.mds.messages import Inode

_GIVE_BACK_S: Final = 30.0


class KeptCloses(Handover):
    """The records of the process that serves. ``native`` None: the extension creates no files."""

    def __init__(self, inheritance: Inheritance, native: BufferedCopies | None = None) -> None:
        self._inheritance = inheritance
        self._records = records = Records(inheritance.memory.records, self._committed)
        self._copies = ClosedCopies(records, inheritance.memory.opens)
        self._buffered = None if native is None else _Buffered(records, native, inheritance.memory.opens, self._copies)
        self.steps: KeptQueue = KeptQueue(records, self._buffered or BufferedRecords())
        self.requests = Requests(records)
        self.requests.restored.set()

    def _committed(self) -> None:
        self._copies.committed()
        if self._buffered is not None:
            self._buffered.committed()

    def make_file(self, core: Core, services: Services, inode: Inode) -> FileData:
        return _CopiedAtClose(services, inode, self._copies)

    def began(self, root: InodeId) -> None:
        """The filesystem is about to be mounted. From now on a successor may find something to commit."""
        Table[int, InodeId](self._records, "root", int, InodeId).put_now({0: root})
        self._inheritance.tell(BEGAN)

    async def run(self) -> Never:
        """Free memory that a burst has needed, until cancelled.

        If a failed task is the reason, and calls may have promised something, the process ends at once. Unwinding would
        close the session without a commit.
        """
        try:
            while True:
                await trio.sleep(_GIVE_BACK_S)
                self._records.commit()
                self._copies.give_back()
        except trio.Cancelled:
            may_have_files = self._buffered is not None and self._buffered.has_grants
            if (self.steps.has_entries or may_have_files) and (failures := failures_around()):
                give_way(failures)
            raise


class _CopiedAtClose(FileData):
    """A file that has a copy from each close that does not wait, until the last of these is committed."""

    def __init__(self, services: Services, inode: Inode, copies: ClosedCopies) -> None:
        super().__init__(services, inode)
        self._copies = copies

    def begin_close(self, *, is_new: bool, only_appends: bool = False) -> ClosedBytes | None:
        if (closed := super().begin_close(is_new=is_new, only_appends=only_appends)) is None:
            return None
        shown, is_truncated = self.inode, bool(self._committer.truncation)
        file = ClosedFile(self.committed_inode, shown.mtime_ns, shown.ctime_ns, is_truncated, self._hole.end_bytes)
        try:
            self._copies.put(file, self.in_memory(0, shown.size_bytes)[0])
        except OSError:  # without memory for the copy, the close waits
            self.end_close()
            return None
        return closed

    def attributes_set(self, inode: Inode, *, mtime: bool) -> Inode:
        if mtime:
            self._copies.date(self.ino, inode.mtime_ns)
        return super().attributes_set(inode, mtime=mtime)

    def end_close(self) -> None:
        super().end_close()
        if not self._closes:
            self._copies.remove(self.ino)


class _Buffered(KeptGrants):
    """Copies the closed files of the extension that get no FileData."""

    def __init__(self, records: Records, native: BufferedCopies, fd: int, copies: ClosedCopies) -> None:
        super().__init__(records, native, fd, first_handle=0)
        self._copies = copies

    def filled(self, buffered: Buffered, inode: Inode) -> None:
        if buffered.is_closed and inode.ino not in self._copies.inodes:
            self._copies.put(ClosedFile(inode, inode.mtime_ns, inode.ctime_ns), [(0, buffered.data)])

    def committed_unopened(self, ino: InodeId) -> None:
        self._copies.remove(ino)
