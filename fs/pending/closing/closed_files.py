"""ClosedFiles: takes the record of a file (`fs/pending/queue/file_record.py`) from its close to its commit.

Under a write lease no other client can see a file before the lease is recalled, so close(2) need not wait for the
commit. The close takes what was written so far, and the file's lock, which it keeps until that commit. So **an entry
needs nothing that another task could hold**, and any task may wait for the queue. Later writes are not committed
with it.

Steps, and what remains if this mount dies before the next one:

1. ``PUT`` the chunks of many files at the same time, in any order. *Remains: chunks that no file uses, which are
   deleted as garbage.*
2. Each entry is sent in its turn: the CREATE of a new file with its bytes or extents, or the commit of an older one.
   *Remains: the entries up to some point, each of them whole.*
3. Release the bytes. *Nothing is left to do.*

What fails is tried again from step 1, and later entries wait.
"""

import errno
import math
from collections import Counter, deque
from collections.abc import Awaitable, Sequence
from operator import attrgetter
from typing import Final

import trio
from msgspec.structs import replace

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CLOSED_BYTES_MAX, MIB, PUT_MANY_BYTES_MAX
from shoalfs.fs.base.interfaces import Stored
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.chunks.chunk_writer import Write
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.data.pending_writes import NOTHING, ClosedBytes
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.closing.close_commits import CloseCommits
from shoalfs.fs.pending.closing.late_closes import LateCloses
from shoalfs.fs.pending.queue.file_record import CLOSED, DONE, OPEN, STORING, FileRecord, NativeEntry, Result
from shoalfs.fs.pending.queue.queue_sender import STEPS_MS, QueueSender
from shoalfs.mds import messages as m
from shoalfs.transport.waiting import wait_for

CLOSED_FILES_MAX: Final = 512  # the files of one mount that are closed and not committed; further closes wait for room
CLOSED_WAITING_BYTES_MAX: Final = 32 * MIB  # their bytes; chunkservers with two cores store them within a second

_PAUSE_S: Final = STEPS_MS / 1000  # a batch costs as much processor time as ten files in it
_GROUP_FILES: Final = 128  # so many files are stored together, while earlier ones are committed
_CLOSES_MAX: Final = 4  # the uncommitted closes of one file; each needs a batch of its own
_HELD_UP_S: Final = 2.0  # after so long without progress closes wait, so that a crash loses no more


class ClosedFiles:
    """Stores the chunks of files whose close has returned, and makes their records ready for a batch.

    Bounds: CLOSED_FILES_MAX files and CLOSED_WAITING_BYTES_MAX bytes, besides what the extension had accepted.
    :meth:`run` must be running.
    """

    def __init__(self, core: Core, sender: QueueSender, late: LateCloses) -> None:
        self._files = core.files
        self._records = core.records.buffered
        self._sender = sender
        self._queue = sender.queue
        self.late = late
        self._all: dict[FileRecord, None] = {}  # the records, in the order of their closes
        self._of: dict[InodeId, list[FileRecord]] = {}  # the records of each file; only appends follow another
        self.inodes = self._of.keys()
        self._commits = CloseCommits(core, sender, self._of)
        self._awaited: Counter[InodeId] = Counter()  # these files get no further closes; no zero entries
        self._bytes = 0
        self._waiting: dict[FileRecord | NativeEntry, None] = {}  # the entries in the state CLOSED
        self._begun: deque[tuple[int, float]] = deque()  # of each group of the extension's: its last number, and when
        self._waiting_bytes = 0
        self._nursery: trio.Nursery | None = None
        self._has_ended = False
        self._work = trio.Event()
        self._hurry = trio.Event()
        self._due_s = math.inf  # when the waiting records begin; a repeated close does not postpone that

    def send(self, request: m.CommitInline | m.CommitExtents | m.SetAttr) -> Awaitable[m.Progress | None]:
        """Send the commit of a closed file in its turn, as :meth:`CloseCommits.send` does."""
        return self._commits.send(request)

    def hurry(self) -> None:
        if self._waiting:
            self._hurry.set()

    def handles(self, ino: InodeId) -> int:
        """How many released handles of the file still count as open."""
        return sum(map(attrgetter("handles"), self._of.get(ino, ())))

    @property
    def room(self) -> int:
        """The number of closes that need not wait."""
        return max(0, CLOSED_FILES_MAX - len(self._all)) if self.room_bytes else 0

    @property
    def room_bytes(self) -> int:
        return max(0, min(CLOSED_WAITING_BYTES_MAX, self._records.closed_bytes_max) - self._bytes)

    def is_held_up(self) -> bool:
        """Whether closes should wait for their commits."""
        if self._has_ended or (self._queue.entries and self._sender.failure is not None):
            return True
        begun_s = next(iter(self._all)).begun_s if self._all else None
        while self._begun and not self._queue.has_up_to(self._begun[0][0]):
            self._begun.popleft()
        if self._begun:
            begun_s = self._begun[0][1] if begun_s is None else min(begun_s, self._begun[0][1])
        return begun_s is not None and trio.current_time() > max(begun_s, self._sender.progressed_s) + _HELD_UP_S

    async def wait_room(self) -> None:
        """Wait for :attr:`room`. Raises ShoalError."""
        await self._sender.until(lambda: self.room > 0, self._queue.last)

    async def wait_for(self, ino: InodeId) -> None:
        """Return when the closes of the file so far are committed, or lost. Raises ShoalError."""
        if (closes := self._of.get(ino)) is None:
            return
        self._awaited[ino] += 1
        try:
            await self._sender.until(lambda: ino not in self._of, closes[-1].number)
        finally:
            if left := self._awaited.pop(ino) - 1:
                self._awaited[ino] = left

    # --- closing -----------------------------------------------------------------------------------------------------

    def add(self, file: FileData, *, has_returned: bool = False) -> bool:
        """The file is closed: commit what it has now, in its turn. False: the caller has to commit it, and wait.
        ``has_returned``: the native extension, or the previous process, has answered the close, so no limit applies."""
        if self.has_all_of(file):
            return True  # a duplicate of the handle was closed before
        ino, queue = file.ino, self._queue
        new, closes = queue.files.get(ino), self._of.get(ino, [])
        renews = bool(closes) and self._may_renew(closes[-1])
        if new is None:
            is_possible = renews or len(closes) < _CLOSES_MAX
        else:
            is_possible = (renews or new.state is OPEN) and (file.size_bytes <= CLOSED_BYTES_MAX or has_returned)
        if not is_possible or ino in self._awaited:
            return False
        if (content := file.begin_close(is_new=new is not None, only_appends=bool(closes) and not renews)) is None:
            return False
        if new is not None and not (content.is_whole or has_returned or renews):
            file.end_close()
            return False
        record = closes[-1] if renews else new or FileRecord(ino)
        if renews:
            self._forget(record)
            if next(queue.behind(record), None) is not None:
                queue.remove(record)
        self._append(record, content)
        return True

    def _may_renew(self, record: FileRecord) -> bool:
        """Whether a later close may replace this one: no other change has come between; or only other new files have,
        and the file was still open, as when a shell has closed a duplicate before it writes."""
        may_pass = record.is_pending and not record.handles
        for one in self._queue.behind(record):
            is_complete = one.inodes or isinstance(one, NativeEntry)
            if not may_pass or (is_complete and one.step and one.step.op != m.Op.CREATE):
                return False
        return record.state is CLOSED

    def add_released(self, inode: m.Inode, data: bytes) -> None:
        """As :meth:`add` and :meth:`keep_handle`, for a pending file without a FileData, of at most one chunk."""
        record = self._queue.files[inode.ino]
        record.handles = 1
        self._append(record, self._files.add_unopened(inode, data))

    def add_inherited(self, ino: InodeId) -> None:
        """As :meth:`add`, for a close in the mount's previous process. It has all bytes that were recorded."""
        file, new = self._files.find(ino), self._queue.files.get(ino)
        if new is None:
            if file is not None and file.is_dirty:
                self.add(file, has_returned=True)
        elif file is None or not file.is_dirty:
            self._queue.place(new)
            self._queue.offer(new, NOTHING)
        else:
            given = new.request.attributes
            file.refresh(file.committed_inode, b"")
            self.add(file, has_returned=True)
            if given is not None:
                new.attach(given, 0)  # the recorded inode may be older than these
                self._queue.record(new)

    def _append(self, record: FileRecord, content: ClosedBytes) -> None:
        record.content = content
        if record.state is OPEN:
            self._queue.place(record)
        self._wait(record, content.size_bytes)
        self._all[record] = None
        self._of.setdefault(record.ino, []).append(record)
        self._bytes += content.size_bytes

    def _wait(self, entry: FileRecord | NativeEntry, size_bytes: int) -> None:
        if self._waiting_bytes + size_bytes > PUT_MANY_BYTES_MAX or len(self._waiting) >= _GROUP_FILES:
            self._begin_and_send()
        if self._due_s == math.inf:
            self._due_s = trio.current_time() + _PAUSE_S
        self._work.set()
        self._waiting[entry] = None
        self._waiting_bytes += size_bytes

    def _stop_waiting(self, entry: FileRecord | NativeEntry, size_bytes: int) -> None:
        if entry in self._waiting:
            del self._waiting[entry]
            self._waiting_bytes -= size_bytes

    def add_native(self, entries: Sequence[NativeEntry]) -> None:
        """Store the chunks of these files of the native extension."""
        for entry in entries:
            self._wait(entry, len(entry.file.data))

    def adopting(self, entry: NativeEntry) -> None:
        """A record is about to take the place of the entry."""
        self._stop_waiting(entry, len(entry.file.data))

    def resume(self, record: FileRecord, entry: NativeEntry) -> None:
        """Bring the record as far as the entry that it has replaced: its chunk is being stored, or it was ready."""
        self._stop_waiting(record, record.closed.size_bytes)
        record.begun_s = trio.current_time()
        if entry.stored is not None:
            record.closed.units[0].stored = entry.stored
        if entry.step is None:
            record.move(STORING)
        else:
            self._queue.offer(record, record.closed.held())

    def keep_handle(self, ino: InodeId) -> bool:
        """A handle on the file is released. True: it counts as open until the file's close is committed."""
        if (closes := self._of.get(ino)) is not None:
            closes[-1].handles += 1
        return closes is not None

    def has_all_of(self, file: FileData) -> bool:
        """Whether the file is closed, and was not written to since."""
        content = self._of[file.ino][-1].content if file.ino in self._of else None
        return content is not None and content.writes == file.kept.count

    def replaced(self, record: FileRecord, inode: m.Inode) -> None:
        """A complete step creates the file with the content of its close, and with these attributes."""
        self._queue.remove_file(record)
        self._queue.remove(record)
        self._created(record, inode)

    def _forget(self, record: FileRecord) -> None:
        ino, size_bytes = record.ino, record.closed.size_bytes
        record.content = None
        del self._all[record]
        self._of[ino].remove(record)
        if not self._of[ino]:
            del self._of[ino]
        self._bytes -= size_bytes
        self._stop_waiting(record, size_bytes)
        if (file := self._files.peek(ino)) is not None:
            file.end_close()

    def _finish(self, record: FileRecord) -> None:
        """The record has left the queue."""
        self._forget(record)
        if not self._waiting:
            self._due_s = math.inf
        if (later := self._of.get(record.ino)) is not None:
            later[-1].handles += record.handles
        else:
            self.late.release(record.ino, self._files.peek(record.ino), record.handles)

    # --- storing -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Commit until cancelled. Files then stay dirty, and no task waits for them."""
        try:
            async with trio.open_nursery() as self._nursery:
                while True:
                    await self._work.wait()
                    while self._waiting:
                        due_s = self._due_s
                        if await wait_for(self._hurry, due_s) or due_s == self._due_s:
                            self._hurry = trio.Event()
                            self._begin_and_send()
                    self._work = trio.Event()
        finally:
            self._nursery, self._has_ended = None, True

    def _begin_and_send(self) -> None:
        if self.begin():
            self._sender.send_soon()

    def begin(self) -> bool:
        """Begin all waiting closes. New files that need no chunk are ready at once; returns whether there were any."""
        if not self._waiting or self._nursery is None:
            return False
        waiting, now_s, group = self._waiting, trio.current_time(), []
        self._waiting, self._waiting_bytes, self._due_s = {}, 0, math.inf
        is_any_ready = False
        if native := [entry for entry in waiting if isinstance(entry, NativeEntry)]:
            for entry in native:
                entry.move(STORING)
            self._begun.append((native[-1].number, now_s))
            self._nursery.start_soon(self._store_native, native)
        for record in waiting:
            if isinstance(record, NativeEntry):
                continue
            record.begun_s, content = now_s, record.closed
            if content.data is not None:
                self._queue.offer(record, content.held())
                is_any_ready = True
                continue
            record.move(STORING)
            if content.is_whole:
                group.append(record)
            else:
                self._nursery.start_soon(self._commit_alone, record, None)
        if group:
            self._nursery.start_soon(self._store, group)
        return is_any_ready

    async def _store(self, group: Sequence[FileRecord]) -> None:
        """Store the chunks of new files together."""
        try:
            await self._files.store_closed({one.ino: one.content for one in group if one.content is not None})
        except Exception as fault:  # each file meets the fault again
            errno_of("storing closed files", f"{len(group)} inodes", fault)
        for record in group:
            self._stored(record)
        self._sender.send_soon()

    def _stored(self, record: FileRecord) -> None:
        if record.state is not STORING:
            return  # the record is lost
        if record.closed.is_stored:
            self._queue.offer(record, record.closed.held())
        elif self._nursery is not None:
            self._nursery.start_soon(self._commit_alone, record, None)

    async def _store_native(self, group: Sequence[NativeEntry]) -> None:
        """As :meth:`_store`. A file whose chunk is not stored is adopted, and its record tries again."""
        results: Sequence[Stored | ShoalError | None] = [None] * len(group)
        try:
            writes = [
                Write(replace(one.directory, ino=one.ino), 0, (memoryview(one.file.data),), False) for one in group
            ]
            results = await self._files.writer.store_many(writes)
        except Exception as fault:
            errno_of("storing closed files", f"{len(group)} inodes", fault)
        for entry, result in zip(group, results, strict=True):
            stored = result if isinstance(result, Stored) and result.is_durable else None
            if stored is None and entry.state is STORING:
                self._sender.adopt(entry.ino)
            if isinstance(record := entry.adopted, FileRecord) and record.state is STORING:
                record.closed.units[0].stored = stored
                self._stored(record)
            elif stored is not None and entry.state is STORING:
                entry.stored, receipts = stored, tuple([one for one in stored.receipts if one.durable])
                entry.offer(replace(entry.request, extents=(stored.extent(len(entry.file.data)),), receipts=receipts))
        self._sender.send_soon()

    async def _commit_alone(self, record: FileRecord, error: ShoalError | None) -> None:
        if record.state is STORING and await self._commits.commit(record, error):
            self._finish(record)
            self._sender.wake()

    def answered(self, record: FileRecord, result: Result) -> None:
        """The step of a closed file has this outcome, or the file is lost."""
        if isinstance(result, ShoalError) and record.state is DONE:
            self._commits.cancel(record)
            if (file := self._files.find(record.ino)) is not None:
                file.lose(PosixError(errno.EIO, str(result)))
            self._finish(record)
        elif not record.closed.is_whole:
            self._commits.replies[record] = result
        elif not isinstance(result, ShoalError):
            self._created(record, result.inode)
        elif self._nursery is not None:
            self._nursery.start_soon(self._commit_alone, record, result)

    def _created(self, record: FileRecord, inode: m.Inode) -> None:
        if (file := self._files.peek(record.ino)) is not None:
            file.created_whole(record.closed, inode)
        else:
            self._files.created_unopened(inode)
            self._records.committed_unopened(inode.ino)
        self._finish(record)
