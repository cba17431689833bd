"""FileFlushes: commits the uncommitted bytes of one file, for a call that waits or for write-back.

A commit takes the appends first, then the bytes at fixed offsets (`fs/data/committer.py`), then the hole at the end.
"""

import errno

from msgspec.structs import replace

from shoalfs.base.errors import PosixError, SessionGone, ShoalError
from shoalfs.fs.chunks.store_queue import StoreQueue
from shoalfs.fs.data.dirty_file import DirtyFile
from shoalfs.fs.data.pending_writes import Unit
from shoalfs.mds.messages import (
    Inode,
)


class FileFlushes(DirtyFile):
    """Commits a file's bytes.

    A commit that fails in the background leaves kept bytes (`fs/data/kept_writes.py`) dirty and is tried again; the
    next flush tries it too, and raises the error. Cancelled: written bytes stay; a commit in progress may have
    happened, and is repeated.
    """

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

    async def commit_backlog(self, *, is_stored: bool = False) -> None:
        """Commit what is already taken for chunks, but not the window that is still being filled. ``is_stored``: only
        as far as it is stored, if any is."""
        async with self._exclusive():
            await self._commit_appends()
            await self._committer.commit(is_stored=is_stored)
            self._request_merge()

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

    async def _commit_appends(self) -> None:
        """Commit the appends, as each commit does first. Later ones may stay, unless other writes follow them."""
        await self._appends.commit(self._doubt_appends)
        if self._appends.cost_bytes and (self._dirty or self.backlog):
            await self._appends.commit(self._doubt_appends)

    def _doubt_appends(self) -> None:
        self.lose(PosixError(errno.EIO, "appended bytes may or may not be in the file: their commit got no reply"))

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

    # --- times -------------------------------------------------------------------------------------------------------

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

    # --- committed bytes ---------------------------------------------------------------------------------------------

    async def check_stored(self) -> None:
        """Have the targets confirm each committed chunk. Raises PosixError(EIO) if one is lost."""
        lacking = await self._services.writer.sync_foreign(await self._fetcher.linked_chunks())
        if lacking and (lacking := lacking & await self._fetcher.linked_chunks()):
            raise PosixError(errno.EIO, f"{len(lacking)} chunks of the file are on no disk that answers")

    async def merge(self, start: int, end: int) -> int:
        """Merge the inline extents in [start, end). Returns how many were merged. Raises ShoalError: the outcome
        may be unknown, and the cached extents are invalidated. Cancelled: the outcome is unknown as well."""
        return 0 if self._lost else await self.merger.merge(start, end)

    def _request_merge(self) -> None:
        around = self.merger.ragged()
        if around is not None:
            self._services.merge(self, *around)
