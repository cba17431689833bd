"""FileData: the bytes of one open file on this mount, shared by all its handles.

It has the calls of programs. Its other jobs are in its base classes, each of which uses only those before it:

=============== =========================================================================
`file_view`     the layers of the file, and its size and times, as programs see them
`dirty_file`    tracks uncommitted bytes: their memory, their lock, refusals and losses
`file_flushes`  commits them, for a call that waits or for write-back
`file_closes`   hands them to the queue, for a close that does not wait
=============== =========================================================================

They are one object, because parts that point back at their file would keep it until the next garbage collection.

Cached extents are valid while the inode is leased (docs/internals/leases.md). Without a lease each read checks the data
version first, so a reader sees every write that has returned on another mount.
"""

import errno
from collections.abc import Awaitable, Callable
from functools import partial
from mmap import PAGESIZE

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import LayoutConflict, PosixError, ShoalError
from shoalfs.base.ids import SessionId
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX
from shoalfs.fs.base.gather import all_of
from shoalfs.fs.data.appends import APPENDED_BYTES_MAX
from shoalfs.fs.data.commit_lock import is_lack_of_room
from shoalfs.fs.data.committed_reads import CommittedReads
from shoalfs.fs.data.dirty_file import FileServices
from shoalfs.fs.data.file_closes import FileCloses
from shoalfs.fs.data.read_merge import join
from shoalfs.fs.data.write_times import is_far_behind, mtime_after
from shoalfs.mds.messages import (
    NOW,
    ROOT_CREDENTIALS,
    Allocate,
    Cloned,
    CloneRange,
    Committed,
    Entry,
    Inode,
    Op,
    Progress,
    SetAttr,
)

_CLONE_COMMANDS_MAX = 16  # the commands of one call, which no signal interrupts
_REFUSALS = (errno.EDQUOT, errno.ENOSPC, errno.EFBIG, errno.EPERM, errno.EACCES, errno.EROFS)

Services = FileServices["FileData"]


class FileData(FileCloses):
    """Reads and changes the bytes of one file. Every method that does so raises ShoalError."""

    def __init__(self, services: Services, inode: Inode) -> None:
        super().__init__(services, inode)
        self.committed = CommittedReads(
            services.metadata, services.reader, services.counters, self._contents, self._fetcher
        )
        self.is_gathered = False  # the native extension accepts writes to this file, and may have some
        self._appends_waiting = 0  # calls of :meth:`append` in progress

    # --- reading -----------------------------------------------------------------------------------------------------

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

    async def read_ahead(self, start: int, end: int, certain_end: int = 0) -> None:
        """Start readahead: [start, end) is being read, and all up to ``certain_end`` will be."""
        cold_bytes = await self.committed.cold_window_bytes(start, end)
        if not self._contents.is_inline:
            self._services.read_ahead(self, start, end, certain_end, cold_bytes)

    async def seek(self, offset_bytes: int, *, hole: bool) -> int:
        """The first offset from ``offset_bytes`` on that is in a hole, or that is in data; the end of the file begins a
        hole. Raises PosixError(ENXIO) beyond the end, and if no data follows. Bytes written here are committed
        first."""
        await self.flush(durable=False)
        return await self._fetcher.seek(offset_bytes, self.size_bytes, hole=hole)

    # --- writing -----------------------------------------------------------------------------------------------------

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

    def fill(self, data: Buffer, written_ns: int, offset_bytes: int = 0) -> None:
        """Take over what the native extension has accepted, with the time of the write (0: the inode has it). The
        extension bounds its memory, so this waits for none. The caller must not change ``data`` afterwards."""
        self._put(offset_bytes, data, written_ns, is_given=True)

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

    # --- sizes and ranges --------------------------------------------------------------------------------------------

    def resize_in_memory(self, size_bytes: int) -> bool:
        """Accept a size, as a kept write is accepted; the caller holds the write lease. False: use :meth:`setattr`,
        above all if it cuts off what the leader has or may have."""
        if self._appends or self._lost or self._refused or self.kept.pauses:
            return False
        committed_bytes = 0 if self._committer.truncation else self._contents.inode.size_bytes
        sent_bytes = max(committed_bytes, self.backlog.end_bytes, self._hole.taken_bytes or 0)
        if not sent_bytes <= size_bytes <= FILE_SIZE_BYTES_MAX:
            return False
        if size_bytes < min(self.size_bytes, self.opener.allocated_bytes):
            self.promise(size_bytes)
        self.resize(size_bytes, self._services.metadata.now_ns())
        return True

    def page_end(self, end_bytes: int) -> int:
        """Where a store to a mapping that ends there is written back to: the end of its page, or of the file."""
        return max(end_bytes, min(end_bytes + -end_bytes % PAGESIZE, self.size_bytes))

    def promise(self, end_bytes: int) -> None:
        """Until the last close, writes up to here have room that the leader need not know of."""
        self.opener.allocated_bytes = end_bytes

    def resize(self, size_bytes: int, at_ns: int) -> None:
        """Take over a size that was accepted, as :meth:`fill` takes over bytes."""
        try:
            self._dirty.truncate(size_bytes)
            self._hole.set(size_bytes)
            self._hole.fill(self._dirty.end_bytes)
            self._wrote(at_ns)
        except Exception as error:
            raise self.break_off(error) from error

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
            kept_bytes = min(self.size_bytes, self.opener.allocated_bytes)
            entry = await self._services.metadata.mutate(Op.SETATTR, request, Entry, session)
            if request.size_bytes is None:
                self._contents.learn(entry.inode)
            else:
                if request.size_bytes < kept_bytes:
                    self.promise(request.size_bytes)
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
