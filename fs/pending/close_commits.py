"""CloseCommits: the tasks of those closes (`fs/pending/closed_files.py`) that are not stored together with others:
older files, and new ones after a failure. Each task tries until its entry is committed, or lost."""

import errno
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from shoalfs.base.errors import ChunkNotReserved, DamagedRecord, PosixError, ShoalError, StaleReceipt
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.data.commit_lock import Fault
from shoalfs.fs.data.committer import COMMIT_ATTEMPTS_MAX, WholeFile
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.data.pending_writes import ClosedBytes, Held
from shoalfs.fs.data.plain_files import PlainFile
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending import queue_sender
from shoalfs.fs.pending.new_file import Entry, is_final
from shoalfs.fs.pending.queue_sender import QueueSender, Result
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.closed_files")

_FAULTS_MAX: Final = 3  # a file that meets a bug so often is lost, or it would stop the mount for ever


@dataclass(slots=True, eq=False)
class Close:
    """One close. ``plain``: until that gets a FileData. ``whole``: of a new file that one CREATE can carry."""

    entry: Entry
    size_bytes: int
    plain: PlainFile | None = None
    file: FileData | None = None
    written: ClosedBytes | None = None
    whole: WholeFile | None = None
    handles: int = 0  # released handles, which count as open until the commit is done
    begun_s: float | None = None
    faults: int = 0
    refusals: int = 0  # by the leader, in a row
    task: trio.CancelScope | None = None
    replies: list[Result] = field(default_factory=list)  # to the step for which its task waits
    is_alone: bool = False  # the leader has refused it as a step
    is_over: bool = False  # it is committed, lost, or replaced by a later one

    def follow_plain(self) -> None:
        if self.plain is not None and self.plain.file is not None:
            self.file, self.written, self.whole = self.plain.file, self.plain.written, self.plain.whole
            self.plain = None


class CloseCommits:
    """``first_of`` returns the oldest close of a file; ``finish`` gets one whose entry has left the queue."""

    def __init__(
        self, core: Core, sender: QueueSender, first_of: Callable[[InodeId], Close], finish: Callable[[Close], None]
    ) -> None:
        self._session = core.session
        self._sender = sender
        self._queue = sender.queue
        self._first_of = first_of
        self._finish = finish

    async def commit_new(self, closed: Close, error: ShoalError | None) -> None:
        """Store a new file by itself, and make its entry ready. ``error``: with which the leader has refused it."""
        file, whole = closed.file, closed.whole
        assert file is not None
        assert whole is not None
        is_stale = isinstance(error, StaleReceipt | ChunkNotReserved)
        closed.refusals = 0 if error is None else closed.refusals + 1
        if error is not None and (not is_stale or closed.refusals >= COMMIT_ATTEMPTS_MAX):
            await self._failed(closed, error)
        if whole.data is None:
            await self._until_done(closed, lambda: file.store_whole(whole, is_stale=is_stale))
        if closed.is_over:
            return
        if whole.data is None and _is_closing(self._session.map, file.committed_inode):
            closed.whole = None  # only the leader knows into which pool it goes, so its content has to follow
            await self.commit_older(closed)
        else:
            self._queue.offer(closed.entry, whole.linked() if whole.data is None else Held(whole.data))
            self._sender.send_soon()

    async def commit_older(self, closed: Close) -> None:
        """Commit as a flush does; :meth:`send` gets the commands."""
        file, written, entry, sender = closed.file, closed.written, closed.entry, self._sender
        assert file is not None
        assert written is not None

        async def attempt() -> None:
            while self._first_of(entry.ino) is not closed:
                await sender.progress.wait()
                await trio.lowlevel.checkpoint_if_cancelled()
            if entry.ino in self._queue.files:
                sender.offer_empty(entry, has_more=True)
                file.created_empty((await self._reply(closed)).inode)
            if file.committed_inode.nlink:
                await file.commit_closed(written)

        await self._until_done(closed, attempt)
        if not closed.is_over:
            if self._queue.has(entry):
                sender.remove(entry)
            self._finish(closed)
            sender.wake()

    async def _until_done(self, closed: Close, attempt: Callable[[], Awaitable[None]]) -> None:
        """Or until the entry has left the queue."""
        with trio.CancelScope() as closed.task:
            while self._queue.has(closed.entry):
                try:
                    return await attempt()
                except ShoalError as error:
                    await self._failed(closed, error)
                except Exception as fault:
                    number = errno_of("committing a closed file", f"inode {closed.entry.ino}", fault)
                    await self._failed(closed, Fault(number, "a bug in shoalfs: see the mount's log"))
        return None

    async def _failed(self, closed: Close, error: ShoalError) -> None:
        """Pause before the next attempt. If there is none, lose the entry and all behind it."""
        entry, sender = closed.entry, self._sender
        closed.faults += isinstance(error, Fault | DamagedRecord)
        is_lost = closed.file is not None and closed.file.is_lost
        if not self._queue.has(entry):
            return
        if is_final(error) or is_lost or closed.faults >= _FAULTS_MAX:
            await self._first(closed)
            if not closed.is_over:
                sender.lose_all(error)
        else:
            log.error("inode %d: closed, and cannot be committed yet, so later changes wait: %s", entry.ino, error)
            sender.fail(error, entry.number)
            await trio.sleep(queue_sender.AGAIN_S)

    # --- the commands of older files ---------------------------------------------------------------------------------

    async def send(self, request: m.CommitInline | m.CommitExtents | m.SetAttr) -> m.Committed | None:
        """The task of a close commits. Returns the reply if the request has travelled as a step. None: it is its turn
        now, and it has to be sent as a command of its own. Raises ShoalError."""
        closed = self._first_of(request.ino)
        if isinstance(request, m.CommitExtents) and self._may_be_step(closed):
            self._queue.offer(closed.entry, request)
            reply = await self._reply(closed)
            assert isinstance(reply, m.Committed)
            return reply
        await self._first(closed)
        if closed.is_over:
            raise PosixError(errno.EIO, "an earlier change is lost")
        return None

    def _may_be_step(self, closed: Close) -> bool:
        """Only if one request has all its bytes. A full metadata store takes it only as a command. So does a grant, if
        no user of this machine may write to the file any more."""
        assert closed.file is not None
        assert closed.written is not None
        session, inode = self._session, closed.file.committed_inode
        if not session.room.takes_promises or session.room.is_store_full or closed.is_alone:
            return False
        who = m.Credentials(inode.uid, inode.gid)
        is_one_request = len(closed.written.units) <= 1 and closed.written.hole_end_bytes is None
        return is_one_request and session.ids.may_open(who, inode, False, True)

    async def _reply(self, closed: Close) -> m.Created | m.Committed:
        """Wait for the outcome of the step that was just offered, however long that takes. Raises it if it is an
        error."""
        self._sender.send_soon()
        while not closed.replies:
            await self._sender.progress.wait()
        reply = closed.replies.pop()
        closed.is_alone |= isinstance(reply, PosixError)
        if isinstance(reply, ShoalError):
            raise reply
        return reply

    async def _first(self, closed: Close) -> None:
        """Wait until no entry is before its own."""
        while not closed.is_over and self._queue.has_up_to(closed.entry.number - 1):
            self._sender.send_soon()
            await self._sender.progress.wait()


def _is_closing(map_: m.ClusterMap, inode: m.Inode) -> bool:
    return any(pool.closing_epoch and pool.id == inode.pool for pool in map_.pools)
