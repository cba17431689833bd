"""Succession: all that one process of a mount records, and the takeover of what its predecessor has recorded.

The order of a takeover:

1. The session is continued, and the outcomes of the commands that were on their way are settled.
2. Handles, written bytes, steps and locks are restored, in one step and without a request. Until then no recall is
   answered and nothing is reported to a new leader: the answers would say that nothing is open or written.
3. The jobs whose streams are lost are fenced (`fs/handover/files.py`). The steps are committed, because nothing is
   cached on which new ones could build.
4. The kernel sends again what was not answered (`fs/fuse/takeover.py`).
5. In the background each open file is reported to the leader: the records do not say which ones it knew.

If the mount is dead, because the kernel cannot send requests again, the successor ends with step 3 and commits the
bytes.
"""

import logging
import os
import socket
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from operator import attrgetter
from typing import Final, NamedTuple, NoReturn

import msgspec
import trio

from shoalfs.base.errors import SessionGone, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import MIB
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.base.interfaces import Kernel
from shoalfs.fs.base.loss_fence import ANY_USER
from shoalfs.fs.base.loss_list import Call, Change, Place
from shoalfs.fs.data.file_data import FileData, Services
from shoalfs.fs.handover.buffered import KeptBuffered
from shoalfs.fs.handover.files import KeptFile, KeptFiles, Mark, lost_before
from shoalfs.fs.handover.handles import KeptHandles, Loss, OpenDirectory, first_number
from shoalfs.fs.handover.locks import KeptLocks
from shoalfs.fs.handover.losses import KeptLosses
from shoalfs.fs.handover.recorder_room import RecorderRoom
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.handover.requests import RESENT, Requests
from shoalfs.fs.handover.steps import KeptSteps
from shoalfs.fs.handover.write_recorder import RECORDER_BYTES_MIN, WriteRecorder
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.given_pages import GivenPages
from shoalfs.fs.meta.new_inodes import with_attributes
from shoalfs.fs.meta.open_handles import OPENED_NATIVELY, FileHandle
from shoalfs.fs.meta.step_records import BufferedRecords, Inherited, Recorded, RecordedFile
from shoalfs.fs.native.interface import Journaling, Tables
from shoalfs.fs.vfs.file_locks import FileLocks
from shoalfs.fs.vfs.open_files import RECORDED_EXTENTS_MAX
from shoalfs.fs.vfs.parts import Handover, Parts
from shoalfs.mds.client.session import PreviousSession
from shoalfs.mds.messages import Inode
from shoalfs.process import system

log = logging.getLogger("shoal.fs.handover")

# Messages to the supervisor: from now on a successor is needed; none is needed any more.
BEGAN: Final = b"began"
ENDED: Final = b"ended"
# Before a handover the supervisor sends RECORD_ALL. The server replies with COMMITTING at once, and then with RECORDED,
# or with UNRECORDED if it cannot commit its streams. RECORD_AS_SET follows if no handover does.
RECORD_ALL: Final = b"record all"
RECORD_AS_SET: Final = b"record as set"
COMMITTING: Final = b"committing streams"
RECORDED: Final = b"all recorded"
UNRECORDED: Final = b"streams are left"
STREAMS_S: Final = 40.0  # for that commit
FAULT: Final = 70  # EX_SOFTWARE: the exit code of a process that leaves its mount to a successor because of a fault
# Memory beside the recorder: the records, and the pages of the supervisor that a server has copied.
HELD_BYTES: Final = 32 * MIB
_RESENT_WITHIN_S: Final = 60.0  # requests that come again are the first in the kernel's queue
_GIVE_BACK_S: Final = 10.0
_LOOK_S: Final = 0.01
_MESSAGE_BYTES_MAX: Final = 64
_REPORTERS: Final = 8
# The first number of handles that keep a file open until the leader knows of it.
_OWN_NUMBERS: Final = OPENED_NATIVELY | 1 << 62


class Memory(NamedTuple):
    """The memfds of a mount."""

    records: int
    recorder: int
    opens: int

    @classmethod
    def make(cls) -> Memory:
        return cls(*(system.memory_file(f"shoal-{name}") for name in cls._fields))


@dataclass(frozen=True, slots=True)
class Inheritance:
    """What a process gets from its supervisor.

    ``device``: /dev/fuse of the mount; None for the first process, which mounts, and sends it over the socket
    ``supervisor``. ``takeovers``: how many processes the mount has had before. Unless ``programs_go_on`` the mount is
    dead, and this process only commits. With ``replaces`` it mounts in the place of a dead mount. ``crash``: what
    operators should know of the death of an earlier server.
    """

    memory: Memory
    device: int | None
    supervisor: socket.socket
    supervisor_pid: int
    previous: PreviousSession
    takeovers: int
    programs_go_on: bool = True
    replaces: bool = False
    crash: str = ""

    def notify_supervisor(self, message: bytes) -> None:
        with suppress(ConnectionError):  # the supervisor has ended before
            self.supervisor.send(message)

    async def receive(self) -> bytes:
        """The supervisor's next message; empty when it has ended."""
        await trio.lowlevel.wait_readable(self.supervisor)
        with suppress(ConnectionError):
            return self.supervisor.recv(_MESSAGE_BYTES_MAX)
        return b""


class Mounted(NamedTuple):
    """What was settled with the kernel when it was mounted."""

    init: bytes  # the body of FUSE_INIT
    device: str  # major:minor
    root: InodeId
    no_lock: bool


class Succession(Handover):
    """See the module. ``mounted`` None: this is the first process, or the mount is dead. ``copies`` None: the extension
    creates no files."""

    def __init__(
        self,
        inheritance: Inheritance,
        native: Tables,
        copies: Journaling | None = None,
        recorder_bytes: int = RECORDER_BYTES_MIN,
        *,
        records_streams: bool = False,
    ) -> None:
        self.programs_go_on: Final = inheritance.programs_go_on
        self.last_directory_handle = first_number(inheritance.takeovers)
        self.inheritance = inheritance
        self._buffered: KeptBuffered | None = None
        self._records = records = Records(inheritance.memory.records, self._committed)
        self.requests = Requests(records)
        self.handles = KeptHandles(native, records, inheritance.memory.opens, inheritance.takeovers)
        recorder = WriteRecorder(records, inheritance.memory.recorder, recorder_bytes)
        self.files = KeptFiles(records, recorder, self.requests, self.handles, records_streams=records_streams)
        self._roots = Table[int, InodeId](records, "root", int, InodeId)  # one row
        self._mounts = Table[int, Mounted](records, "mount", int, Mounted)
        self.keeps_names = Table[int, bool](records, "keeps names", int, bool)  # see `fs/fuse/name_caching.py`
        self.losses = KeptLosses(records)
        if copies is not None:
            first_handle = first_number(inheritance.takeovers)
            self._buffered = KeptBuffered(records, self.files, copies, inheritance.memory.opens, first_handle)
        self.steps: KeptSteps = KeptSteps(records, self.requests, self.handles, self._buffered or BufferedRecords())
        if self._buffered is not None:
            self._buffered.take_left(self.steps)
        if not self.programs_go_on:
            self._mark_rewrites()
        self._lost_marks = self.files.marks.read()
        for ino in self._lost_marks:
            recorder.remove(ino)
        self._unknown_stores = {} if self.programs_go_on else self._mappable_files()
        self.mounted = self._mounts.read().get(0) if self.programs_go_on else None
        self._unclaimed: dict[int, Callable[[], None]] = {}  # releases each inherited handle, by its request
        self._is_guarded = self.mounted is not None
        self.survives = self.mounted is not None  # the supervisor has the device
        self._inherited: list[InodeId] = []  # each is held once more, until the leader knows that it is open
        self._nursery: trio.Nursery

    def _mark_rewrites(self) -> None:
        """The programs of a dead mount cannot finish files that they have truncated, so those keep their content."""
        recorder, closed = self.files.recorder, self.steps.closed_files()
        for opened in self.handles.files.read().values():
            if opened.write and (ino := opened.inode.ino) not in closed and recorder.is_truncated(ino):
                self.files.marks.put(ino, Mark(list(opened.users) or [ANY_USER], []))
        self._records.commit()

    def _mappable_files(self) -> dict[InodeId, Mark]:
        """The stores that the kernel had not written back have ended with a dead mount. FUSE does not report mappings,
        so each file that is open for reading and writing may have lost some. Its recorded bytes are still committed."""
        users = defaultdict[InodeId, set[int]](set)
        for opened in self.handles.files.read().values():
            if opened.read and opened.write and opened.inode.ino not in self._lost_marks:
                users[opened.inode.ino].update(opened.users or (ANY_USER,))
        return {ino: Mark(sorted(some), []) for ino, some in users.items()}

    def _committed(self) -> None:
        if self._buffered is not None:
            self._buffered.committed()

    def make_file(self, core: Core, services: Services, inode: Inode) -> FileData:
        return KeptFile(services, inode, self.files, core)

    def applied_before(self, op: int) -> bytes | None:
        return self.requests.applied_before(op)

    def release_queued(self, inos: Iterable[InodeId]) -> None:
        self.steps.leasing(inos)

    def release_sent(self, inos: Iterable[InodeId]) -> None:
        self.steps.unreleased.remove_each(inos)

    @property
    def has_changes(self) -> bool:
        """Whether the predecessor has left anything to commit, or to report as lost."""
        return bool(self._lost_marks or self._unknown_stores or self.files.recorder.inodes) or not self.steps.is_empty

    def root(self) -> InodeId:
        """The root directory of the mount. One of 0.10.0 has only the second row."""
        return self._roots.read().get(0) or self._mounts.read()[0].root

    def begins(self, root: InodeId) -> None:
        """The first process is about to mount. From now on a successor may find something to commit."""
        self._roots.put_now({0: root})
        self.inheritance.notify_supervisor(BEGAN)

    def began(self, mounted: Mounted, device: int | None) -> None:
        """The first process has mounted. With ``device`` a successor can serve its programs."""
        self._mounts.put(0, mounted)
        self._mounts.commit()
        if device is not None:
            self.survives = True
            with suppress(ConnectionError):
                socket.send_fds(self.inheritance.supervisor, [b"device"], [device])
        self._is_guarded = True

    async def heed_supervisor(self) -> None:
        """Prepare for the handovers that the supervisor announces. Returns when it has ended."""
        as_set = self.files.records_streams
        while message := await self.inheritance.receive():
            self.files.records_streams = as_set or message == RECORD_ALL
            if message == RECORD_ALL:
                self.inheritance.notify_supervisor(COMMITTING)
                self.inheritance.notify_supervisor(RECORDED if await self._commit_streams() else UNRECORDED)

    async def _commit_streams(self) -> bool:
        """Returns whether no file is marked any more. The commits go on in any case."""

        async def commit(file: FileData) -> None:
            with suppress(ShoalError):  # the file has logged it, and reports it to its programs
                await file.flush(durable=False)

        self._parts.core.drain(None)
        for file in self.files.marked:
            self._nursery.start_soon(commit, file)
        with trio.move_on_after(STREAMS_S):
            while self.files.marked:  # noqa: ASYNC110 - once for each handover
                await trio.sleep(_LOOK_S)
        return not self.files.marked

    @asynccontextmanager
    async def guarding(self) -> AsyncIterator[None]:
        """Encloses the service. If anything fails, in the block or around it, the process ends at once. Unwinding
        would answer requests with EIO, unmount and close the session; a successor does better."""

        async def watch() -> None:
            try:
                await ended.wait()
            except trio.Cancelled:
                if self._is_guarded and not ended.is_set():
                    give_way(failures_around())
                block.cancel()
                raise

        ended, block = trio.Event(), trio.CancelScope(shield=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            try:
                with block:
                    yield
            except Exception as error:
                if self._is_guarded:
                    give_way([error])
                raise
            finally:
                ended.set()

    # --- the takeover ------------------------------------------------------------------------------------------------

    def restore(self, parts: Parts, nursery: trio.Nursery) -> FileLocks:
        """Step 2; step 5 runs in ``nursery``. Returns the locks of the mount."""
        core, handles, recorder = parts.core, self.handles, self.files.recorder
        self._parts, self._table, self._nursery = parts, core.files, nursery
        for ino in handles.watched:  # first, because the recorded attributes do not say what the kernel has
            core.changing.recalled(ino, None)
        self.files.restore(core.files)
        self._restore_handles(core.kernel)
        self._inherit_pages()
        self._inherited = list({*handles.open_inodes(), *recorder.inodes})
        for ino in self._inherited:
            handles.hold(ino)
        locks = KeptLocks(handles.locks, core.session.locks, parts.vfs.files)
        locks.restore()
        self._restore_ranges()
        # failpoint: restore_queue_atomically
        with self._records.together():  # the queue is removed from the records, and added again
            self._restore_steps()
        self._restore_losses()
        self._restore_allocations()
        if self.requests.is_lost:
            parts.pending.session_lost()
            core.files.lose_all(SessionGone())
            core.session.locks.session_lost()
            self.requests.loss_handled()
        self._records.commit()
        self.requests.restored.set()
        nursery.start_soon(RecorderRoom(recorder, core.files.find).run)
        nursery.start_soon(self._give_memory_back)
        if self.mounted is not None:
            log.info("took over %d open files and %d written bytes", len(self._inherited), recorder.used_bytes)
            nursery.start_soon(self._finish)
        return locks.file_locks

    async def commit_steps(self) -> None:
        """Step 3. The list goes on trying if this fails, and calls that depend on it wait."""
        lost = self._lost_marks | self._unknown_stores
        for mark in lost.values():
            await self._table.fence.lost_by(mark.users, mark.threads)
        try:
            await self._parts.pending.commit_closed()
        except ShoalError as error:
            log.warning("cannot commit the changes of the previous process yet: %s", error)
        given = self.handles.mappings.given
        await settle_all([partial(self._note_pages, pages) for pages in given.values()], _REPORTERS)
        for ino, mark in lost.items():  # only now a new file has a path
            self._table.losses.add([Change(mark.users, Call.WRITE, (Place((ino,)),))])
            self.files.marks.remove(ino)
            self._records.commit()

    async def _note_pages(self, given: GivenPages) -> None:
        """Record what the kernel's pages of a file were given, before a mapping's stores to them arrive.

        That is the file's content, unless others may have changed it. Without these records the stores are refused
        once another mount has changed the file (`fs/vfs/page_stores.py`).
        """
        file, watched = given.file, self.handles.watched
        if file.ino in watched or file.ino in self._parts.pending or file.is_lost or not self.programs_go_on:
            return

        async def end_at_recall() -> None:
            """The leader may wait for the recall, and that for pages whose requests this process does not get yet."""
            while file.ino not in watched:  # noqa: ASYNC110 - for the time of two requests
                await trio.sleep(_LOOK_S)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(end_at_recall)
            with suppress(ShoalError):  # the file's next call meets it again
                file.refresh(inode := await self._parts.core.metadata.getattr(file.ino))
                if inode.size_bytes and inode.extents <= RECORDED_EXTENTS_MAX:
                    await file.committed.extents(0, inode.size_bytes)
                if file.ino not in watched:
                    given.inherit(is_unshared=True)
                    given.note_whole()
            nursery.cancel_scope.cancel()

    def _restore_handles(self, kernel: Kernel) -> None:
        handles, vfs = self.handles, self._parts.vfs
        fenced = handles.fenced.read()
        for number, opened in handles.files.read().items():
            file = self.files.inherited(self._table, opened.inode)
            handles.hold(file.ino)
            handle = FileHandle(file, opened.read, opened.write, opened.append, opened.sync, is_direct=opened.is_direct)
            handle.lost = number in fenced
            if opened.write:
                file.inherited_users |= frozenset(opened.users or (ANY_USER,))
            handles.adopt(number, handle)
            self._unclaimed[opened.unique] = partial(self._release_file, number, file.ino)
        for number, ino in handles.natively.read().items():
            handles.hold(ino)
            self._unclaimed[number & ~RESENT] = partial(self._release_file, number, ino)
        for number, directory in handles.directories.read().items():
            vfs.listings.adopt(number, directory.who, directory.ino)
            self._unclaimed[directory.unique] = partial(self.release_directory, number)
            kernel.forget_attributes(directory.ino)
        for ino in handles.open_inodes():
            kernel.forget_attributes(ino)  # the predecessor may have been about to invalidate its pages

    def _inherit_pages(self) -> None:
        """Give each mappable file the attributes of its open, or of this mount's last change while it was unshared.
        Any other data version that it learns is then the work of another client."""
        handles, version = self.handles, attrgetter("data_version")
        opens = sorted((one.inode for one in handles.files.read().values() if one.read and one.write), key=version)
        for ino, first in {inode.ino: inode for inode in reversed(opens)}.items():
            given, own = handles.mappings.given[ino], max(first, handles.unshared.get(ino, first), key=version)
            if own.data_version > (known := given.file.committed_inode).data_version:
                given.file.refresh(msgspec.structs.replace(own, mode=known.mode))  # see `KeptFiles.inherited`
            given.inherit(is_unshared=given.file.committed_inode.data_version == own.data_version)

    def _restore_ranges(self) -> None:
        """A change of size needs the lease of the whole file, which a file may get after it has had ranges."""
        ranges = self._parts.pending.ranges
        ranges.record_with(self.handles.record_ranged, first_number(self.inheritance.takeovers))
        for ino in self.handles.ranged:
            if written := self.files.recorder.written_ranges(ino):
                ranges.inherit(ino, written)

    def _restore_steps(self) -> None:
        """The extension's writes have not removed the recorded times of pending files."""
        recorder, pending = self.files.recorder, self._parts.pending
        left = self._closing_lost(self.steps.take(recorder.inodes))
        # failpoint: successor_inherits_queue
        pending.inherit(left)
        for file in (entry.request for entry in left.entries if isinstance(entry, RecordedFile)):
            if (given := file.attributes) is not None and (data := self._table.find(file.ino)) is not None:
                # Its handle was recorded before these were set, and the commit takes the times that it shows.
                kept = msgspec.structs.replace(given, mtime_ns=None) if data.is_dirty else given
                data.attributes_set(with_attributes(data.committed_inode, kept, 0), mtime=False)
            if given is None or given.mtime_ns is None:
                continue
            if recorder.is_written_since(file.ino, given.mtime_ns, given.ctime_ns):
                pending.written(file.ino)

    def _closing_lost(self, left: Inherited) -> Inherited:
        """Put the pending files whose bytes are lost at the end of the queue. The kernel has their names, and no call
        would commit them."""
        kept: list[Recorded] = []
        lost: list[Recorded] = []
        for entry in left.entries:
            if isinstance(entry, RecordedFile) and not entry.is_promised and entry.request.ino in self._lost_marks:
                lost.append(entry._replace(is_promised=True))
            else:
                kept.append(entry)
        return left._replace(entries=kept + lost)

    def _restore_losses(self) -> None:
        unlocked = []
        for ino in self._unknown_stores:
            log.error("inode %d: if it was mapped, stores are lost with the dead mount", ino)
            self._table.counters["files_lost"] += 1
            self.handles.has_lost.put(0, True)
        for ino in self._lost_marks:
            log.error("inode %d: uncommitted writes are lost with the previous process", ino)
            self._table.counters["files_lost"] += 1
            self.handles.has_lost.put(0, True)
            self.handles.record_loss(ino, Loss.BYTES)
            self._parts.core.kernel.forget_pages(ino)
        for ino, loss in list(self.handles.losses.items()):
            file = self._table.find(ino)
            if not self.handles.holders(ino):
                self.handles.forget_loss(ino)
            elif loss == Loss.BYTES and file is not None:
                file.lose_steps(lost_before(), is_open=True)
                self._parts.core.kernel.forget_pages(ino)
            else:
                unlocked.append(ino)
        self.handles.inherit_losses(unlocked)
        self.handles.inherit_refusals()

    def _restore_allocations(self) -> None:
        for ino, end_bytes in list(self.handles.allocated.items()):
            if self.handles.holders(ino) and (file := self._table.find(ino)) is not None:
                self._table.allocate(file, end_bytes)
            else:
                self.handles.forget_allocated(ino)

    async def _give_memory_back(self) -> None:
        while True:
            await trio.sleep(_GIVE_BACK_S)
            self.files.recorder.give_back()

    async def _finish(self) -> None:
        numbers = count(_OWN_NUMBERS)

        async def report() -> None:
            while self._inherited:
                await self._report(next(numbers), self._inherited.pop())

        async with trio.open_nursery() as nursery:
            for _ in range(_REPORTERS):
                nursery.start_soon(report)
        await trio.sleep(_RESENT_WITHIN_S)
        self.requests.forget_inherited()
        self._unclaimed.clear()

    async def _report(self, number: int, ino: InodeId) -> None:
        """Report a file as open, so that its last close is reported, too. It is held once more until then, as by a
        program: if that is the last handle, its release commits the file."""
        files = self._parts.vfs.files
        try:
            await files.register(ino)
        except ShoalError as error:
            log.warning("inode %d: cannot report it as open: %s", ino, error)
        if (file := self._table.find(ino)) is not None:
            self.handles.adopt(number, FileHandle(file, read=True, write=False, append=False, sync=False))
        await files.release(number, ino)

    # --- requests that come again ------------------------------------------------------------------------------------

    def comes_again(self, unique: int) -> None:
        """Release the handle that a predecessor has made for this request, if any."""
        release = self._unclaimed.pop(unique & ~RESENT, None)
        if release is not None:
            release()

    def _release_file(self, number: int, ino: InodeId) -> None:
        self.handles.released(number)
        self._nursery.start_soon(self._parts.vfs.files.release, number, ino)

    def record_directory(self, number: int, unique: int) -> None:
        """The reply to this request is about to name the handle."""
        listing = self._parts.vfs.listings.get(number)
        self.handles.directories.put(number, OpenDirectory(unique & ~RESENT, listing.ino, listing.who))
        self._records.commit()

    def release_directory(self, number: int) -> None:
        """Does nothing if a predecessor has released it."""
        vfs = self._parts.vfs
        if number in vfs.listings:
            vfs.releasedir(number)
            self.handles.directories.remove(number)
            self.handles.directories.commit()


def continue_losses(dead: Memory) -> Memory:
    """The memory for a mount that replaces a dead one, whose memory is closed."""
    memory = Memory.make()
    with closing(Records(dead.records)) as old, closing(Records(memory.records)) as new:
        KeptLosses(new).take_from(KeptLosses(old))
    for fd in dead:
        os.close(fd)
    return memory


def failures_around() -> list[BaseException]:
    """What has ended tasks of the nurseries around this one. Private in trio, which would raise it only after this task
    has unwound; pyproject.toml allows only releases that have it here."""
    failures: list[BaseException] = []
    task = trio.lowlevel.current_task()
    while task.parent_nursery is not None:
        task = task.parent_nursery.parent_task
        for nursery in task.child_nurseries:
            failures += [error for error in nursery._pending_excs if not isinstance(error, trio.Cancelled)]
    return failures


def give_way(failures: list[BaseException]) -> NoReturn:
    for failure in failures:
        log.critical("a fault ends this process, and a successor takes over", exc_info=failure)
    os._exit(FAULT)
