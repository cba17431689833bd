"""CloseCommits: the tasks of those closes (`fs/pending/closing/closed_files.py`) that are not stored together with
others: older files, and new ones after a failure. Each task tries until its entry is committed, or lost."""

import errno
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import trio
from msgspec.structs import replace

from shoalfs.base.errors import ChunkNotReserved, DamagedRecord, PosixError, ShoalError, StaleReceipt
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.data.commit_lock import Fault
from shoalfs.fs.data.committer import COMMIT_ATTEMPTS_MAX
from shoalfs.fs.data.extent_fetcher import GONE
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.queue import queue_sender
from shoalfs.fs.pending.queue.file_record import DONE, FileRecord, Result, is_final
from shoalfs.fs.pending.queue.queue_sender import QueueSender
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.closed_files")

_FAULTS_MAX: Final = 3  # a file that meets a bug so often is lost, or it would stop the mount for ever


class CloseCommits:
    """Commits closed files one by one, each in a task. ``closes`` has the records of each file, the oldest first."""

    def __init__(self, core: Core, sender: QueueSender, closes: Mapping[InodeId, Sequence[FileRecord]]) -> None:
        self.replies: dict[FileRecord, Result] = {}  # the replies to the steps for which tasks wait
        self._session = core.session
        self._files = core.files
        self._sender = sender
        self._queue = sender.queue
        self._closes = closes
        self._tasks: dict[FileRecord, trio.CancelScope] = {}

    async def commit(self, record: FileRecord, error: ShoalError | None) -> bool:
        """Commit a close.

        ``error``: why the leader has refused it. True: it is committed. False: it is ready, or lost.
        """
        file = self._files.find(record.ino)
        assert file is not None
        with trio.CancelScope() as self._tasks[record]:
            try:
                if record.closed.is_whole and await self._store_new(record, file, error):
                    return False
                await self._until_done(record, lambda: self._flush(record, file))
            finally:
                del self._tasks[record]
                self.replies.pop(record, None)
        if record.state is not DONE:
            self._sender.remove(record)
        return record.content is not None

    def cancel(self, record: FileRecord) -> None:
        """End the task of a record that is lost."""
        if (task := self._tasks.get(record)) is not None:
            task.cancel()

    async def _store_new(self, record: FileRecord, file: FileData, error: ShoalError | None) -> bool:
        """Store the content of a new file.

        False: only the leader knows into which pool it goes, so its content has to follow its creation.
        """
        content, is_stale = record.closed, isinstance(error, StaleReceipt | ChunkNotReserved)
        record.refusals = 0 if error is None else record.refusals + 1
        if error is not None and (not is_stale or record.refusals >= COMMIT_ATTEMPTS_MAX):
            await self._failed(record, error)
        if content.data is None:
            await self._until_done(record, lambda: file.store_closed(content, is_stale=is_stale))
        if record.state is DONE:
            return True
        if content.data is None and _is_closing(self._session.map, file.committed_inode):
            record.content = replace(content, is_whole=False)
            return False
        self._queue.offer(record, content.held())
        self._sender.send_soon()
        return True

    async def _flush(self, record: FileRecord, file: FileData) -> None:
        """Commit the close through its file, after the file's earlier closes. :meth:`send` gets the commands."""
        content = record.closed
        while self._closes[record.ino][0] is not record:
            await self._sender.progress.wait()
            await trio.lowlevel.checkpoint_if_cancelled()
        if record.is_pending:
            self._sender.offer_empty(record)
            file.created_empty((await self._reply(record)).inode)
        try:
            # failpoint: commit_at_close
            await file.commit_closed(content)
        except PosixError as error:
            if error.errno not in GONE or file.committed_inode.nlink:
                raise  # otherwise the leader has deleted the removed file, and later changes do not depend on it

    async def _until_done(self, record: FileRecord, attempt: Callable[[], Awaitable[None]]) -> None:
        """Repeat the attempt until it succeeds, or the record has left the queue."""
        while record.state is not DONE:
            try:
                return await attempt()
            except ShoalError as error:
                await self._failed(record, error)
            except Exception as fault:
                number = errno_of("committing a closed file", f"inode {record.ino}", fault)
                await self._failed(record, Fault(number, "a bug in shoalfs: see the mount's log"))
        return None

    async def _failed(self, record: FileRecord, error: ShoalError) -> None:
        """Pause before the next attempt. If there is none, lose the record and all behind it."""
        record.faults += isinstance(error, Fault | DamagedRecord)
        if record.state is DONE:
            return
        file = self._files.peek(record.ino)
        if is_final(error) or (file is not None and file.is_lost) or record.faults >= _FAULTS_MAX:
            if await self._first(record):
                self._sender.lose_all(error)
        else:
            log.error("inode %d: closed, and cannot be committed yet, so later changes wait: %s", record.ino, error)
            self._sender.fail(error, record.number)
            await trio.sleep(queue_sender.AGAIN_S)

    # --- the commands of older files ---------------------------------------------------------------------------------

    async def send(self, request: m.CommitInline | m.CommitExtents | m.SetAttr) -> m.Progress | None:
        """The task of a close commits. Returns the reply if the request has travelled as a step. None: it is its turn
        now, and it has to be sent as a command of its own. Raises ShoalError."""
        record = self._closes[request.ino][0]
        if isinstance(request, m.CommitExtents) and self._may_be_step(record):
            self._queue.offer(record, request)
            reply = await self._reply(record)
            assert isinstance(reply, m.Progress)
            return reply
        if not await self._first(record):
            raise PosixError(errno.EIO, "an earlier change is lost")
        return None

    def _may_be_step(self, record: FileRecord) -> bool:
        """Whether one request has all bytes of the close, and the leader takes it as a step. It does not with a full
        metadata store, or under a grant by which no user of this machine may write to the file any more."""
        session, file, content = self._session, self._files.peek(record.ino), record.closed
        if file is None or session.room.is_store_full or record.refusals:
            return False
        inode, is_one_request = file.committed_inode, len(content.units) <= 1 and content.hole_end_bytes is None
        return is_one_request and session.ids.may_open(m.Credentials(inode.uid, inode.gid), inode, False, True)

    async def _reply(self, record: FileRecord) -> m.Created | m.Progress:
        """Wait for the outcome of the step that was just offered, however long that takes. Raises it if it is an
        error."""
        self._sender.send_soon()
        while (reply := self.replies.pop(record, None)) is None:
            await self._sender.progress.wait()
        record.refusals += isinstance(reply, PosixError)
        if isinstance(reply, ShoalError):
            raise reply
        return reply

    async def _first(self, record: FileRecord) -> bool:
        """Wait until no entry is before the record. False: the record is lost."""
        while record.content is not None and self._queue.has_up_to(record.number - 1):
            self._sender.send_soon()
            await self._sender.progress.wait()
        return record.content is not None


def _is_closing(map_: m.ClusterMap, inode: m.Inode) -> bool:
    return any(pool.closing_epoch and pool.id == inode.pool for pool in map_.pools)
