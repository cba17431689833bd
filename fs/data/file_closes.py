"""FileCloses: hands the uncommitted bytes of one file to the queue, for a close that does not wait.

`fs/pending/closing/` decides on such a close, and calls these methods. Changes that fit into the inode become a step,
and count as committed at once. Other bytes stay with the file until their commit, and the close has its lock meanwhile.
"""

from shoalfs.base.errors import PosixError
from shoalfs.base.limits import CLOSED_BYTES_MAX
from shoalfs.fs.base.interfaces import Stored
from shoalfs.fs.data.dirty_ranges import DirtyRanges
from shoalfs.fs.data.file_flushes import FileFlushes
from shoalfs.fs.data.pending_writes import ClosedBytes, patches_of
from shoalfs.mds.messages import (
    CommitInline,
    Inode,
)


class FileCloses(FileFlushes):
    """What a close that does not wait needs of a file."""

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

    def drop_needless_truncation(self) -> None:
        """Forget the truncation of a file with chunks, if new bytes cover all old ones. Without it, one command
        replaces the content. The caller holds the write lease."""
        if not self._committer.truncation or self._contents.is_inline or not (self._lock.free and self._dirty):
            return
        if not self.in_memory(0, self._contents.inode.size_bytes)[1]:
            self._committer.truncation = None
            self.recharge()

    # --- as a step ---------------------------------------------------------------------------------------------------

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

    # --- with a place in the queue -----------------------------------------------------------------------------------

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
                written_ns = self._times.last_ns
                self._put(0, self._appends.take(), written_ns, is_given=True)
                self._times.last_ns = written_ns  # it is no further write, and a program may have seen the time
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

    async def commit_closed(self, closed: ClosedBytes) -> None:
        """Commit what :meth:`begin_close` has returned, after what it has returned before."""
        async with self._exclusive(is_of_close=True):
            await self._appends.commit(self._doubt_appends, closed.appended_bytes)
            await self._committer.commit_first(closed.units)
            await self._commit_hole(closed.hole_end_bytes)
            self.kept.ended(closed.writes)
            self._request_merge()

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

    def created_with(self, stored: Stored) -> None:
        """Record that this mount has created the file with this one chunk."""
        contents = self._contents
        contents.learn_page(contents.inode, (stored.extent(contents.inode.size_bytes),), 0, None)
        contents.is_own, contents.foreign_changes = True, 0
