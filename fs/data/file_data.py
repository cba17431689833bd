"""FileData: the bytes of one open file on this mount, shared by all its handles. `file_view.py` has its layers.

The main rule: written bytes leave memory only when the commit that links them has succeeded, or when it is certain that
none may (`lose`). Each file has at most one commit or change of size at a time, under ``_lock``; reads and writes
continue meanwhile.

Cached extents are valid while the inode is leased (docs/internals/leases.md). Without a lease each read checks the data
version first, so a reader sees every write that has returned on another mount.
"""

import errno
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from weakref import ref

from msgspec.structs import replace

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import LayoutConflict, PosixError, SessionGone, ShoalError
from shoalfs.base.ids import NO_SESSION, ChunkId, SessionId
from shoalfs.base.limits import CLOSED_BYTES_MAX, FILE_SIZE_BYTES_MAX
from shoalfs.fs.base.gather import all_of
from shoalfs.fs.base.interfaces import Metadata, Stored
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.chunks.chunk_reader import ChunkReader
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.fs.chunks.refused_chunks import RefusedChunks
from shoalfs.fs.chunks.store_queue import StoreQueue
from shoalfs.fs.data.appends import APPENDED_BYTES_MAX
from shoalfs.fs.data.chunk_growth import ChunkGrowth
from shoalfs.fs.data.commit_lock import CommitLock, Fault, HeldUp, concerns_one_file, is_lack_of_room
from shoalfs.fs.data.committed_reads import CommittedReads
from shoalfs.fs.data.committed_state import CommittedState
from shoalfs.fs.data.committer import Committer
from shoalfs.fs.data.dirty_ranges import DirtyRanges
from shoalfs.fs.data.dirty_throttle import DirtyThrottle, Share
from shoalfs.fs.data.extent_fetcher import GONE, ExtentFetcher
from shoalfs.fs.data.file_view import FileView
from shoalfs.fs.data.kept_writes import KeptWrites
from shoalfs.fs.data.merging.merger import Merger
from shoalfs.fs.data.pending_writes import Backlog, ClosedBytes, Unit, patches_of
from shoalfs.fs.data.read_merge import join
from shoalfs.fs.data.reservation import Reservation
from shoalfs.fs.data.write_times import is_far_behind, mtime_after
from shoalfs.mds.messages import (
    NOW,
    ROOT_CREDENTIALS,
    Allocate,
    Cloned,
    CloneRange,
    CommitInline,
    Committed,
    Entry,
    Inode,
    Op,
    Progress,
    SetAttr,
)
from shoalfs.transport.waiting import Lock

log = logging.getLogger("shoal.fs.file_data")

_CLONE_COMMANDS_MAX = 16  # the commands of one call, which no signal interrupts
_REFUSALS = (errno.EDQUOT, errno.ENOSPC, errno.EFBIG, errno.EPERM, errno.EACCES, errno.EROFS)


@dataclass(frozen=True, slots=True)
class Services:
    """What the files of one mount share. Callbacks: ``wrote`` after each write; ``cleaned`` when a file has no dirty
    bytes left; ``inline_kept`` with the change in bytes held of small files; ``read_ahead`` as
    :meth:`Readahead.note`; ``merge`` with a range that may have many small extents; ``watch_tail``
    before and after inline extents are committed, False if too many files have some; ``discard`` with chunks that no
    commit will link."""

    metadata: Metadata
    writer: ChunkWriter
    reader: ChunkReader
    budget: DirtyThrottle
    reservation: Reservation
    growth: ChunkGrowth
    counters: Counter[str]
    wrote: Callable[["FileData"], None]
    cleaned: Callable[["FileData"], None]
    inline_kept: Callable[[int], None]
    read_ahead: Callable[["FileData", int, int, int, int], None]
    merge: Callable[["FileData", int, int], None]
    watch_tail: Callable[["FileData"], bool]
    discard: Callable[[Iterable[ChunkId]], None]
    lost: Callable[["FileData"], None]  # is called when writes that have returned are lost


def _watch_tail(services: Services, weak: "ref[FileData]") -> bool:
    """Have a file's tail watched, if the file still exists.

    With a strong reference, a file that is gone would stay in memory until the next full garbage collection.
    """
    return (file := weak()) is not None and services.watch_tail(file)


class FileData(FileView):
    """Accepts the writes to one file, and commits them.

    Errors: every method that reads or changes bytes raises ShoalError. A commit that fails in the background leaves
    kept bytes (`fs/data/kept_writes.py`) dirty and is tried again; the next flush tries it too, and raises the error.
    Cancelled: written bytes stay; a commit in progress may have happened, and is repeated.

    **Refused.** A file without free space for its bytes (ENOSPC and the like), or with a fault, accepts no more until a
    commit succeeds. Other writers do not wait for the memory that it uses. Its bytes are kept until the last writer has
    got the error (:meth:`give_up`).

    **Faults.** Any other exception becomes PosixError(EIO), and is treated like ENOSPC. If it interrupts the tracking
    of written bytes, none of them is ever committed: this file is lost, as when the session ends, but no other
    (:meth:`break_off`).
    """

    def __init__(self, services: Services, inode: Inode) -> None:
        contents, backlog = CommittedState(inode, kept=services.inline_kept), Backlog()
        self._fetcher = ExtentFetcher(services.metadata, contents)
        watch = partial(_watch_tail, services, ref(self))
        self.merger = Merger(services.metadata, services.writer, contents, self._fetcher, watch)
        refused = RefusedChunks(services.discard)
        committer = Committer(
            services.metadata,
            services.writer,
            contents,
            backlog,
            self._fetcher,
            self.merger,
            refused,
            services.reservation,
        )
        super().__init__(contents, backlog, committer)
        self.opener = self._committer.opener
        self.room = services.writer.room
        self.wait_streamed = committer.wait_streamed
        self._services = services
        self.committed = CommittedReads(services.metadata, services.reader, services.counters, contents, self._fetcher)
        self._lock = Lock()
        self._closes = 0  # the closes that have the lock together, until their commits
        self.kept = KeptWrites()
        self.is_gathered = False  # the native extension accepts writes to this file, and may have some
        self.dropped: PosixError | None = None  # a new error whenever bytes that were not kept are dropped
        self._written_in = NO_SESSION  # the session under which the file became dirty
        self._appends_waiting = 0  # calls of :meth:`append` in progress
        self._share = Share(services.budget)  # Invariant: it has ``cost_bytes`` when a method here returns
        self._room_bytes = services.budget.bytes_max  # the room for the uncommitted bytes of all files
        self._lost: ShoalError | None = None  # once set, all calls fail with EIO or ESTALE, until the file is closed
        self._refused: ShoalError | None = None  # Invariant: None if nothing is dirty
        self._is_refusal_reported = False  # a close has returned the error, so the bytes may be dropped

    # --- state ----------------------------------------------------------------------------------------------

    @property
    def may_commit_later(self) -> bool:
        """Whether its kept changes are a few bytes for one command, whose loss would leave the file as it was. That is
        not so after a truncation that is committed by itself."""
        inode = self._contents.inode
        if not self.kept or self.kept.pauses or self._refused is not None or self._hole.cost_bytes:
            return False
        if self._committer.truncation:
            return self._contents.is_inline and 0 < self.size_bytes <= inode.inline_bytes_max
        if self._appends:
            return not (self._dirty or self.backlog) and len(self._appends) <= CLOSED_BYTES_MAX
        return self.size_bytes <= CLOSED_BYTES_MAX and (inode.size_bytes > 0 or inode.data_version == 1)

    # --- reading --------------------------------------------------------------------------------------------

    async def read(self, offset_bytes: int, size_bytes: int) -> Buffer:
        """Return at most ``size_bytes`` from this offset, uncommitted writes included; fewer only at the end.

        Raises PosixError(EIO) if no replica returns some of them.
        """
        if self._lost is not None and not is_lack_of_room(self._lost):  # else the file is just shorter
            self._raise_if_lost()
        if self._committer.truncation:
            await self.flush(durable=False)
        end = min(offset_bytes + size_bytes, self.size_bytes)
        if offset_bytes >= end:
            return b""
        inline = self._contents.inline
        if inline is not None and end <= len(inline) and self._contents.is_inline and not self.is_dirty:
            # A small file without changes here: most reads of most datasets. No task is started for it.
            return inline[offset_bytes:end]
        await self.read_ahead(offset_bytes, end)
        if not self.is_dirty and (extent := self._contents.extents.covering(offset_bytes, end)) is not None:
            cached = self._services.reader.cached(extent, offset_bytes, end)
            if cached is not None:
                return cached
        return await self._read_layers(offset_bytes, end, self.committed.read)

    async def _read_layers(self, start: int, end: int, committed: Callable[[int, int], Awaitable[Buffer]]) -> Buffer:
        """Join the bytes [start, end) from memory and, for the gaps, from ``committed``.

        There are fewer if that finds the file shortened.
        """
        pieces, gaps = self.in_memory(start, end)
        written_end = self._uncommitted_end_bytes
        for (low, high), data in zip(gaps, await all_of([partial(committed, *gap) for gap in gaps]), strict=True):
            if data:
                pieces.append((low, data))
            if low + len(data) < high and high > written_end:
                end = max(low + len(data), written_end)  # only the last gap reaches beyond what was written here
        return join(start, end, pieces)

    @property
    def is_lost(self) -> bool:
        return self._lost is not None

    async def read_ahead(self, start: int, end: int, certain_end: int = 0) -> None:
        """Start readahead: [start, end) is being read, and all up to ``certain_end`` will be."""
        cold_bytes = await self.committed.cold_window_bytes(start, end)
        if not self._contents.is_inline:
            self._services.read_ahead(self, start, end, certain_end, cold_bytes)

    # --- writing --------------------------------------------------------------------------------------------

    async def wait_room(self) -> None:
        """Wait while this mount has too many uncommitted bytes; a :meth:`write` that follows at once does not wait.
        Raises the error that prevents earlier bytes of this file from being committed, and the error that prevents this
        mount from committing anything."""
        if self._refused is not None:
            await self.flush(durable=False)  # there may be free space now
        await self._services.budget.wait_room()
        self._raise_if_lost()
        if self._refused is not None:
            raise PosixError(self._refused.errno, str(self._refused))

    async def write(self, offset_bytes: int, data: Buffer, *, is_kept: bool = True) -> int:
        """Accept ``data``; it is visible on this mount at once. Without ``is_kept`` the caller flushes, and the bytes
        are committed unless :attr:`dropped` has changed by then. Raises PosixError(EFBIG), and as :meth:`wait_room`."""
        if offset_bytes + len(data) > FILE_SIZE_BYTES_MAX:
            raise PosixError(errno.EFBIG)
        await self.wait_room()
        self._put(offset_bytes, data, self._services.metadata.now_ns(), is_kept=is_kept)
        return len(data)

    def _put(
        self, offset_bytes: int, data: Buffer, written_ns: int, *, is_given: bool = False, is_kept: bool = True
    ) -> None:
        """Add bytes to the dirty ranges. A fault in doing so loses the file (:meth:`break_off`)."""
        try:
            self._dirty.write(offset_bytes, data, is_given=is_given)
            if self._hole.cost_bytes:
                self._hole.fill(self._dirty.end_bytes)
            self._wrote(written_ns, is_kept=is_kept)
        except Exception as error:
            raise self.break_off(error) from error

    def _wrote(self, written_ns: int, *, is_kept: bool = True) -> None:
        """Account for a write, and tell write-back that the file is dirty."""
        if was_clean := not self._share.cost_bytes:
            self._written_in = self._services.metadata.session
        if is_kept:
            self.kept.add()
        self._times.wrote(written_ns, self._contents.inode, was_clean=was_clean)
        self.recharge()
        self._services.wrote(self)

    def shown(self) -> Inode:
        """Return :attr:`inode` for a program, and see to it that the commit keeps its modification time."""
        now = self.inode
        if not now.size_bytes or (self._times.last_ns and self.is_dirty):
            self._services.metadata.keep_times(now)
        return now

    def dated_for_commit(self) -> Inode | None:
        """Return :attr:`inode` with the times for the command that is being sent. None: this machine does not date it,
        because no write has returned since the mtime was set, or because its clock is behind.

        Only the command with the last bytes has the times that programs see.
        """
        if not (self.kept and self._times.last_ns) or self._times.is_clock_behind:
            return None
        if not (self._dirty or self._committer.leaves_units):
            return self.inode
        mtime_ns, ctime_ns = self._times.after_some(self._contents.inode)
        return replace(self.inode, mtime_ns=mtime_ns, ctime_ns=ctime_ns)

    def fill(self, data: Buffer, written_ns: int, offset_bytes: int = 0) -> None:
        """Take over what the native extension has accepted, with the time of the write (0: the inode has it). The
        extension bounds its memory, so this waits for none. The caller must not change ``data`` afterwards."""
        self._put(offset_bytes, data, written_ns, is_given=True)

    def resize_in_memory(self, size_bytes: int) -> bool:
        """Accept a size, as a kept write is accepted; the caller holds the write lease. False: use :meth:`setattr`,
        above all if it cuts off what the leader has or may have."""
        if self._appends or self._lost or self._refused or self.kept.pauses:
            return False
        committed_bytes = 0 if self._committer.truncation else self._contents.inode.size_bytes
        sent_bytes = max(committed_bytes, self.backlog.end_bytes, self._hole.taken_bytes or 0)
        if not sent_bytes <= size_bytes <= FILE_SIZE_BYTES_MAX:
            return False
        self.resize(size_bytes, self._services.metadata.now_ns())
        return True

    def resize(self, size_bytes: int, at_ns: int) -> None:
        """Take over a size that was accepted, as :meth:`fill` takes over bytes."""
        try:
            self._dirty.truncate(size_bytes)
            self._hole.set(size_bytes)
            self._hole.fill(self._dirty.end_bytes)
            self._wrote(at_ns)
        except Exception as error:
            raise self.break_off(error) from error

    def append_in_memory(self, data: Buffer, *, is_new: bool = False) -> bool:
        """Accept ``data`` for the end of the file, whose write lease the caller holds. ``is_new``: the leader does not
        know the file, so its end is certain. False: use :meth:`append`."""
        appends = self._appends
        if self._lost or self._refused or not self._services.budget.has_room:
            return False
        is_locked = not (self._lock.free or appends.is_committing or self._closes)
        if self._committer.truncation or self._appends_waiting or is_locked:
            return False  # the end may be about to move
        if len(appends) + len(data) > APPENDED_BYTES_MAX or self.size_bytes + len(data) > FILE_SIZE_BYTES_MAX:
            return False
        if not (self._dirty.cost_bytes or self.backlog.cost_bytes or self._hole.cost_bytes):
            appends.add(data)
            self._wrote(self._services.metadata.now_ns())
        elif is_new:
            self._put(self.size_bytes, bytes(data), self._services.metadata.now_ns(), is_given=True)
        else:
            return False
        return True

    async def _commit_appends(self) -> None:
        """Commit the appends, as each commit does first. Later ones may stay, unless other writes follow them."""
        await self._appends.commit(self._doubt_appends)
        if self._appends.cost_bytes and (self._dirty or self.backlog):
            await self._appends.commit(self._doubt_appends)

    def _doubt_appends(self) -> None:
        self.lose(PosixError(errno.EIO, "appended bytes may or may not be in the file: their commit got no reply"))

    async def append(self, data: Buffer) -> int:
        """Append ``data`` to the file in one commit, even if other mounts append too. Returns its offset. Bytes written
        here before are committed first. After PeerUnreachable or DeadlineExceeded the data may have been appended."""
        if self.size_bytes + len(data) > FILE_SIZE_BYTES_MAX:
            raise PosixError(errno.EFBIG)
        session, budget = self._services.metadata.session, self._services.budget
        await budget.wait_room()
        budget.charge(len(data), len(data))  # set aside, because the commit may wait for another client
        self._appends_waiting += 1
        try:
            with self.kept.paused():
                await self.flush(durable=False)
                async with self._exclusive(session):
                    # Bytes written meanwhile go to the offsets that the program gave, as if written after the append.
                    landed = await self._committer.append(data) if data else self.size_bytes
                    self._request_merge()
                    return landed
        finally:
            self._appends_waiting -= 1
            budget.charge(-len(data), -len(data))

    async def flush(self, *, durable: bool) -> None:
        """Commit everything written before this call through any handle of this mount. It is on the disks of
        ``min_ack`` targets and of a quorum of the metadata service when this returns. ``durable``: for an fsync, after
        which more small commits are likely."""
        if not self.is_dirty:
            # No commit is in progress either: bytes stay in the backlog until its reply. Closing a file that was only
            # read comes here, and must not cost a task switch.
            self._raise_if_lost()
            return
        async with self._exclusive():
            kept = self.kept.count
            if self._appends.cost_bytes:
                await self._commit_appends()
            self._take(self._dirty.take_all)
            if durable:  # chunks that wait to grow would make the next fsync longer
                self._dirty.begin_stream(self._dirty.stream.stop)
            hole_bytes = self._take_hole()
            await self._committer.commit(for_fsync=durable)
            await self._commit_hole(hole_bytes)
            self.kept.ended(kept)
            self._request_merge()

    async def check_stored(self) -> None:
        """Have the targets confirm each committed chunk. Raises PosixError(EIO) if one is lost."""
        lacking = await self._services.writer.sync_foreign(await self._fetcher.linked_chunks())
        if lacking and (lacking := lacking & await self._fetcher.linked_chunks()):
            raise PosixError(errno.EIO, f"{len(lacking)} chunks of the file are on no disk that answers")

    def _take_hole(self) -> int | None:
        """Return the size that a commit of the backlog has to add, if any."""
        if self._hole.cost_bytes:
            self._hole.take(self.backlog.end_bytes)
        return self._hole.taken_bytes

    async def _commit_hole(self, size_bytes: int | None) -> None:
        if size_bytes is not None:
            self._raise_if_lost()
            await self._committer.lengthen(size_bytes)
            self._hole.committed(size_bytes)

    def inline_changes(self) -> CommitInline | None:
        """Return all changes as one step; None unless all are kept, fit into the inode, and are in no commit yet."""
        contents = self._contents
        is_idle = self._lock.free and not (self.kept.pauses or self.backlog or self._lost or self._refused)
        is_known = contents.is_inline and (contents.inline is not None or self._committer.truncation)
        if not (self.kept and is_idle and is_known) or self._hole.end_bytes:
            return None
        if (shown := self.inode).size_bytes > contents.inode.inline_bytes_max:
            return None
        patches = tuple(patches_of(sorted(self.in_memory(0, shown.size_bytes)[0])))
        replaces, uid = bool(self._committer.truncation), self.opener.uid
        return CommitInline(self.ino, patches, written_ns=shown.mtime_ns, replaces=replaces, writer=uid)

    def stepped(self, request: CommitInline, inode: Inode) -> None:
        """Count the changes as committed from now on, with ``inode`` as the result."""
        self._contents.stepped(inode, request)
        self._drop_uncommitted(is_stepped=True)

    def lose_steps(self, error: ShoalError, *, is_open: bool) -> None:
        """Lose the file as :meth:`lose` does, because its steps will not be committed after all."""
        self.lose(error)
        self._contents.stepped_version, self._contents.mixed = 0, True
        self._lost = error if is_open else None

    def begin_close(self, *, is_new: bool, only_appends: bool = False) -> ClosedBytes | None:
        """Take all uncommitted bytes for a close that does not wait. Until :meth:`end_close` only closes commit the
        file. ``is_new``: the metadata service does not know it. None: it has to be flushed, because another task is
        at work, or it has other writes than the appends that are asked for."""
        is_busy = self._lock.waiting if self._closes else not self._lock.free
        has_others = self._dirty or self.backlog or self._committer.truncation or self._hole.cost_bytes
        if self._lost is not None or is_busy or (has_others and (only_appends or self._appends)):
            return None
        try:
            if is_new and self._appends:
                self._put(0, self._appends.take(), self._times.last_ns, is_given=True)
            if is_new and (self._times.last_ns or not self.size_bytes):
                self._services.metadata.keep_times(self.inode)  # or files would be ordered by their commits
            if is_new and self._closes and self._dirty:
                self._take_back()
            if self._dirty:
                self._take(self._dirty.take_all)
        except PosixError:
            return None  # the file is lost; the next flush reports it
        if not self._closes:
            self._lock.acquire_nowait()
        self._closes += 1
        hole_bytes = self._take_hole()
        closed = ClosedBytes(
            self.backlog.units, self._appends.added_bytes, self.kept.count, self.cost_bytes, hole_bytes
        )
        return self._committer.whole(closed) if is_new else closed

    def _take_back(self) -> None:
        """Make the backlog dirty again, below the newer bytes, so that a commit has each byte once and in order."""
        dirty = DirtyRanges(self._contents.inode.chunk_bytes)
        for offset_bytes, data in self.in_memory(0, self.size_bytes)[0]:
            dirty.write(offset_bytes, data, is_given=True)
        self._dirty = dirty
        self.backlog.clear()

    def resume_close(self, closed: ClosedBytes) -> None:
        """Go on as if :meth:`begin_close` had returned this for a new file, which had no FileData then."""
        self.refresh(self._contents.inode, b"")
        self._lock.acquire_nowait()
        self._closes = 1
        for unit in closed.units:
            self.backlog.add(unit)
        self._wrote(0)

    def end_close(self) -> None:
        self._closes -= 1
        if not self._closes:
            self._lock.release()

    async def store_closed(self, closed: ClosedBytes, *, is_stale: bool) -> None:
        """As :meth:`Committer.store_closed`."""
        async with self._exclusive(is_of_close=True):
            await self._committer.store_closed(closed, is_stale=is_stale)

    def created_whole(self, closed: ClosedBytes, inode: Inode) -> None:
        """Record that the leader has created the file with this content."""
        try:
            self._committer.committed_whole(closed, inode)
            if closed.hole_end_bytes is not None:
                self._hole.committed(closed.hole_end_bytes)
            self.recharge()
        except Exception as error:
            self.break_off(error)

    def created_empty(self, inode: Inode) -> None:
        """Record that the file was created without its content, perhaps in another pool than that of its chunks."""
        self._contents.learn(inode, b"")
        self._services.writer.discards.add_units(self.backlog.units)
        for unit in self.backlog.units:
            unit.stored = None

    async def commit_closed(self, closed: ClosedBytes) -> None:
        """Commit what :meth:`begin_close` has returned, after what it has returned before."""
        async with self._exclusive(is_of_close=True):
            await self._appends.commit(self._doubt_appends, closed.appended_bytes)
            await self._committer.commit_first(closed.units)
            await self._commit_hole(closed.hole_end_bytes)
            self.kept.ended(closed.writes)
            self._request_merge()

    def created_with(self, stored: Stored) -> None:
        """Record that this mount has created the file with this one chunk."""
        contents = self._contents
        contents.learn_page(contents.inode, (stored.extent(contents.inode.size_bytes),), 0, None)
        contents.is_own, contents.foreign_changes = True, 0

    async def commit_backlog(self, *, is_stored: bool = False) -> None:
        """Commit what is already taken for chunks, but not the window that is still being filled. ``is_stored``: only
        as far as it is stored, if any is."""
        async with self._exclusive():
            await self._commit_appends()
            await self._committer.commit(is_stored=is_stored)
            self._request_merge()

    async def merge(self, start: int, end: int) -> int:
        """Merge the inline extents in [start, end). Returns how many were merged. Raises ShoalError: the outcome
        may be unknown, and the cached extents are invalidated. Cancelled: the outcome is unknown as well."""
        return 0 if self._lost else await self.merger.merge(start, end)

    def _request_merge(self) -> None:
        around = self.merger.ragged()
        if around is not None:
            self._services.merge(self, *around)

    def store_full_windows(self, queue: StoreQueue) -> None:
        """Have each complete chunk's worth of bytes stored in the background, ahead of its commit."""
        session = self._written_in

        def ended(error: Exception | None) -> None:
            if isinstance(error, SessionGone):
                self._failed_under_lock(session, error, of_all=False)
            elif error is not None:  # the bytes stay in the backlog, and the next commit tries again
                self._note_failure(error if isinstance(error, ShoalError) else self._fault(error))
            self.recharge()

        def take() -> list[Unit]:
            dirty, growth = self._dirty, self._services.growth
            return dirty.take_full(growth.limit_bytes(self._contents.inode, dirty.stream, self._room_bytes))

        try:
            for unit in self._take(take):
                self._committer.store_later(unit, queue, ended)
        except PosixError as error:
            ended(error)

    async def setattr(self, request: SetAttr, *, may_wait: bool = False) -> Inode:
        """Change attributes, including the size. Bytes beyond a smaller size are dropped, committed or not. Before any
        attribute but the size changes, written bytes are committed, because a commit sets the times and clears set-id
        bits. ``may_wait``: it is the truncation at an open, under the write lease, which may be committed like
        a write."""
        if may_wait and self._lock.free and not (self.is_dirty or self._lost):
            self._truncate_later(self._services.metadata.now_ns())
            return self.inode
        session = self._services.metadata.session
        if self._committer.truncation:
            await self.flush(durable=False)
        others = (request.mode, request.uid, request.gid) != (None, None, None)
        if self.is_dirty and (request.size_bytes is None or others or request.mtime_ns not in (None, NOW)):
            try:
                await self.flush(durable=False)
            except ShoalError:
                if self._refused is None:
                    raise  # otherwise writers get the error, and the attributes are still set
        if request.size_bytes is not None and request.size_bytes > FILE_SIZE_BYTES_MAX:
            raise PosixError(errno.EFBIG)
        async with self._exclusive(session):
            while self._appends and (request.size_bytes or 0) > self._contents.inode.size_bytes:
                await self._commit_appends()  # the appends would land behind the new end
            entry = await self._services.metadata.mutate(Op.SETATTR, request, Entry, session)
            if request.size_bytes is None:
                self._contents.learn(entry.inode)
            else:
                if self.is_dirty:
                    self._cut(request.size_bytes)
                self._contents.reshaped(entry.inode)
        return self.inode

    def _truncate_later(self, at_ns: int) -> None:
        committed = self._contents.inode
        mtime_ns, changed_ns = mtime_after(at_ns, committed), None if is_far_behind(at_ns, committed) else at_ns
        self._committer.truncation = SetAttr(
            ROOT_CREDENTIALS, self.ino, size_bytes=0, mtime_ns=mtime_ns, by_handle=True, changed_ns=changed_ns
        )
        self._wrote(at_ns)

    def drop_needless_truncation(self) -> None:
        """Forget the truncation of a file with chunks, if new bytes cover all old ones. Without it, one command
        replaces the content. The caller holds the write lease."""
        if not self._committer.truncation or self._contents.is_inline or not (self._lock.free and self._dirty):
            return
        if not self.in_memory(0, self._contents.inode.size_bytes)[1]:
            self._committer.truncation = None
            self.recharge()

    def _cut(self, size_bytes: int) -> None:
        try:
            self._appends.clear()
            self._hole.clear()
            self._dirty.truncate(size_bytes)
            self.backlog.truncate(size_bytes)
        except Exception as error:
            raise self.break_off(error) from error

    async def allocate(self, request: Allocate) -> None:
        """As fallocate(2). Bytes written here are committed first, so that a hole removes them too."""
        session = self._services.metadata.session
        with self.kept.paused():
            await self.flush(durable=False)
            async with self._exclusive(session):
                while True:
                    reply = await self._services.metadata.mutate(Op.ALLOCATE, request, Progress, session)
                    self._contents.reshaped(reply.inode)
                    if isinstance(result := reply.result(request), Committed):
                        return
                    request = result.rest

    async def clone(self, request: CloneRange) -> int:
        """Let a range of this file share the bytes of a range of another, which must be committed. Returns how many
        bytes. Raises LayoutConflict if they have to be copied. A refusal after the first command shortens the result,
        and the next call gets it."""
        session, done_bytes = self._services.metadata.session, 0
        with self.kept.paused():
            await self.flush(durable=False)
            async with self._exclusive(session):
                for _ in range(_CLONE_COMMANDS_MAX):
                    try:
                        size_bytes = await self._clone_part(request.after(done_bytes), session)
                    except ShoalError as error:
                        if done_bytes and (isinstance(error, LayoutConflict) or error.errno in _REFUSALS):
                            break
                        raise
                    done_bytes += size_bytes
                    if not size_bytes or done_bytes == request.length_bytes:
                        break
        return done_bytes

    async def _clone_part(self, request: CloneRange, session: SessionId) -> int:
        reply = await self._services.metadata.mutate(Op.CLONE_RANGE, request, Cloned, session)
        while reply.again:
            reply = await self._services.metadata.mutate(Op.CLONE_RANGE, request, Cloned, session)
        if reply.length_bytes:
            self._contents.reshaped(reply.inode)
        return reply.length_bytes

    async def seek(self, offset_bytes: int, *, hole: bool) -> int:
        """The first offset from ``offset_bytes`` on that is in a hole, or that is in data; the end of the file begins a
        hole. Raises PosixError(ENXIO) beyond the end, and if no data follows. Bytes written here are committed
        first."""
        await self.flush(durable=False)
        return await self._fetcher.seek(offset_bytes, self.size_bytes, hole=hole)

    def discard(self) -> None:
        """Drop uncommitted bytes that no program can read again, as when the file is unlinked and closed."""
        self.merger.tail.clear()
        self._drop_uncommitted()

    def _drop_uncommitted(self, *, is_stepped: bool = False) -> None:
        self._contents.mixed |= not is_stepped and self.is_dirty  # the kernel has pages that were never committed
        self._committer.truncation = None
        self._appends.clear()
        if self._hole.cost_bytes:
            self._hole.clear()
        if self._dirty.cost_bytes:
            self._dirty.truncate(0)
        if self.backlog and not self._closes:
            self._services.writer.discards.add_units(self.backlog.units)
        self.backlog.drop(self.backlog.units)
        self.recharge()

    def mark_refusal_reported(self) -> None:
        """Record that a close has returned the error of the last commit."""
        self._is_refusal_reported = self._refused is not None

    @property
    def is_refused(self) -> bool:
        """Whether this file cannot be committed while others can."""
        return self._refused is not None

    def give_up(self) -> None:
        """Drop the bytes that cannot be committed, at the last close, if a close has returned their error.

        The file keeps its committed content.
        """
        if self._refused is None or not self._is_refusal_reported:
            return
        log.warning("inode %d: truncated, the rest could not be written: %s", self.ino, self._refused)
        self._drop_uncommitted()

    def _fault(self, error: Exception) -> PosixError:
        """Log an unexpected exception of a commit, and return the error to raise. Written bytes are kept."""
        self._contents.forget()
        return Fault(errno_of("a commit", f"inode {self.ino}", error), "a bug in shoalfs: see the mount's log")

    def break_off(self, error: Exception) -> PosixError:
        """Lose the file after an exception in the tracking of its bytes. Returns the error of all further calls."""
        self._lost = lost = self._fault(error)
        if self.kept:
            self._services.lost(self)
        self._dirty = DirtyRanges(self._contents.inode.chunk_bytes)
        self.backlog.clear()
        self._committer.truncation = None
        self._appends.clear()
        self._hole.clear()
        self._contents.forget()
        self.recharge()
        return lost

    def lose(self, error: ShoalError) -> None:
        """Drop the uncommitted bytes, because the session, the lease or the inode no longer exists.

        All further calls on this file fail, because a reader would not get what was written.
        """
        if self.is_dirty:
            log.error("inode %d: uncommitted writes are lost: %s", self.ino, error)
            if self.kept and not self._closes:  # the queue reports the loss of closed bytes
                self._services.lost(self)
            self._lost = error
            self._drop_uncommitted()
        self._contents.forget()

    def refuse(self, error: ShoalError) -> None:
        """Make all further calls fail, because the leader has rejected this file, which was created locally."""
        self._lost = error
        self.discard()
        self._contents.forget()

    def closed(self) -> None:
        """End a loss once all its writers have closed the file: the next open gets the committed content."""
        self._lost, self.opener.users = None, frozenset()

    def _take(self, taken: Callable[[], list[Unit]]) -> list[Unit]:
        """Move dirty bytes to the backlog. Raises PosixError(EIO)."""
        try:
            units = taken()
            for unit in units:
                self.backlog.add(unit)
            self.recharge()
        except Exception as error:
            raise self.break_off(error) from error
        return units

    def recharge(self) -> None:
        """Report to the budget what this file holds now."""
        cost = self.cost_bytes
        if not cost:
            self._refused, self._is_refusal_reported = None, False
            self.kept.ended(self.kept.count)
            self._committer.refused.clear()
            if self._share.cost_bytes:
                self._services.cleaned(self)
        is_kept = cost and self._refused is None and self.kept
        can_drain = is_kept and self._services.writer.can_store(self._contents.inode.pool)
        self._share.set(cost, self.backlog.streamed_bytes, aside=not can_drain)

    def _raise_if_lost(self) -> None:
        if self._lost is not None:
            raise PosixError(self._lost.errno, str(self._lost))

    def _exclusive(self, session: SessionId = NO_SESSION, *, is_of_close: bool = False) -> CommitLock:
        """A context with exclusive access to the committed file: for one call that began under ``session``, or else for
        a commit of written bytes, whose failure concerns all handles. ``is_of_close``: that has the lock already."""
        committer = self._committer

        def begin() -> None:
            committer.session, committer.is_promised = session or self._written_in, not session and bool(self.kept)
            self._times.before_commit_ns = self._times.last_ns

        def failed(error: ShoalError) -> None:
            self._failed_under_lock(committer.session, error, of_all=not session)

        lock = Lock() if is_of_close else self._lock
        closes = partial(self._services.metadata.wait_closed, self.ino)
        return CommitLock(lock, self._raise_if_lost, begin, failed, self._fault, self.recharge, closes)

    def _failed_under_lock(self, session: SessionId, error: ShoalError, *, of_all: bool) -> None:
        """Handle a failure under the lock. ``of_all``: it was a commit of written bytes, and concerns all handles."""
        if isinstance(error, SessionGone) and self._written_in > session:
            return  # the bytes that are here now are of a later session
        if of_all:
            self._note_failure(error)
            if isinstance(error, PosixError) and error.errno in GONE:  # its bytes can never be committed
                self.lose(error)
                self.discard()
            elif self.is_dirty and not self.kept:
                self.dropped = PosixError(error.errno, str(error))
                self._drop_uncommitted()
                self._contents.forget()
        if isinstance(error, SessionGone):
            self.lose(error)

    def _note_failure(self, error: ShoalError) -> None:
        if concerns_one_file(error) and not isinstance(error, HeldUp):
            self._refused = error
        self._services.counters["write_backs_failed"] += 1
        log.warning("inode %d: write-back failed: %s: %s", self.ino, type(error).__name__, error)
