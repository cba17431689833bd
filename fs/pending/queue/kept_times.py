"""KeptTimes: the times of a file with uncommitted bytes, which its commit must keep.

`tar` takes a file whose ctime moves for one that has changed. A pending file has these times in its record.
"""

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.queue.change_queue import ChangeQueue
from shoalfs.mds import messages as m


class KeptTimes:
    def __init__(self, core: Core, queue: ChangeQueue) -> None:
        self._cache = core.cache
        self._files = core.files
        self._queue = queue
        self._kept_times_ns: dict[InodeId, tuple[int, int | None]] = {}  # mtime and ctime; bounded by the open files

    def settle_times(self, inode: m.Inode) -> bool:
        """A program gets these times of a closed, pending file, so they are committed with it. False: the leader sets
        them."""
        if not self._sends_times(inode):
            return False
        self.relearn(inode)
        return True

    def keep_times(self, inode: m.Inode) -> None:
        """Keep these times of a file that is empty or has uncommitted bytes: it still has them after its commit. The
        leader sets the ctime if this machine's clock has not moved it, and none is kept yet."""
        if self._sends_times(inode) or not inode.size_bytes:
            return
        mtime_ns, ctime_ns = self._kept_times_ns.get(inode.ino, (inode.mtime_ns, None))
        committed = self._cache.inode(inode.ino)
        if committed is None and (file := self._files.peek(inode.ino)) is not None:
            committed = file.committed_inode  # a claimed or contended file has no lease on its attributes
        has_moved = committed is not None and inode.ctime_ns > committed.ctime_ns + 1  # a late clock adds one
        self._kept_times_ns[inode.ino] = mtime_ns, inode.ctime_ns if has_moved else ctime_ns

    def keep_date(self, ino: InodeId) -> None:
        """The file keeps its times through its commit, as if a program had seen them. An unopened one always does."""
        if (file := self._files.peek(ino)) is not None:
            file.shown()

    def _sends_times(self, inode: m.Inode) -> bool:
        if (file := self._queue.files.get(inode.ino)) is None or not file.settle_times(inode):
            return False
        self._queue.record(file)
        return True

    def relearn(self, changed: m.Inode) -> None:
        """A pending file has these attributes now."""
        if self._cache.inode(changed.ino) is not None:
            asking = self._cache.ask()
            self._cache.learn_inode(asking, changed)
            self._cache.answered(asking)

    def written(self, ino: InodeId) -> None:
        """A program writes to the file or changes its size: an mtime that was set before is no longer valid."""
        if (file := self._queue.files.get(ino)) is not None:
            file.written()
            self._queue.record(file)
        self._kept_times_ns.pop(ino, None)

    def with_kept_time(self, request: m.CommitInline | m.CommitExtents) -> m.CommitInline | m.CommitExtents:
        """Add the times that the file has to keep to its commit.

        Those of its last write count even if no program has seen them: one may while the commit is on its way. The
        commit of a clean file is an append whose call still waits, and the leader dates that.
        """
        if (file := self._files.peek(request.ino)) is None or not file.is_dirty:
            return request
        mtime_ns, ctime_ns = self._kept_times_ns.get(request.ino, (None, None))
        if (dated := file.dated_for_commit()) is not None:
            mtime_ns, ctime_ns = dated.mtime_ns, dated.ctime_ns
            self._sends_times(dated)
        if mtime_ns is None:
            return request
        # failpoint: commit_keeps_times
        return msgspec.structs.replace(request, written_ns=mtime_ns, changed_ns=ctime_ns)

    def forget(self, ino: InodeId) -> None:
        """The last handle is closed, and all bytes of the file are committed."""
        self._kept_times_ns.pop(ino, None)

    def created(self, request: m.Create) -> None:
        """The leader has the file, perhaps without some of its bytes. Their commit keeps an mtime that was set."""
        given = request.attributes
        if given is None or given.mtime_ns is None or not self._files.is_dirty(request.ino):
            return
        if (file := self._files.peek(request.ino)) is None or not file.is_written_after(given.mtime_ns):
            self._kept_times_ns[request.ino] = given.mtime_ns, given.ctime_ns

    def session_lost(self) -> None:
        self._kept_times_ns.clear()
