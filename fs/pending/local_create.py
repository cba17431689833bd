"""LocalCreates: creates files without a request to the leader, in directories under a write lease of this mount.

Other clients cannot observe the difference (docs/internals/steps.md). Until such a **pending file** is committed, its
attributes and its name are changed here, as long as no other call comes between (`fs/pending/change_queue.py`).
"""

import time

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.new_inodes import empty_file, with_attributes
from shoalfs.fs.pending.change_queue import ChangeQueue
from shoalfs.fs.pending.commits import Commits
from shoalfs.fs.pending.directory_leases import DirectoryLeases
from shoalfs.fs.pending.entry_leases import EntryLeases
from shoalfs.fs.pending.leased_view import LeasedView
from shoalfs.fs.pending.native_creates import NativeCreates
from shoalfs.mds import messages as m


class LocalCreates:
    def __init__(
        self,
        core: Core,
        queue: ChangeQueue,
        view: LeasedView,
        native: NativeCreates,
        commits: Commits,
        directories: DirectoryLeases,
        entries: EntryLeases,
    ) -> None:
        self._cache = core.cache
        self._files = core.files
        self._queue = queue
        self._view = view
        self._native = native
        self._commits = commits
        self._directories = directories
        self._entries = entries
        self._records = core.records
        # Of files with uncommitted bytes, the mtime and ctime that must not change with the commit. Bounded by the open
        # files.
        self._kept_times_ns: dict[InodeId, tuple[int, int | None]] = {}

    async def make(self, request: m.Create) -> m.Inode | None:
        """Create a file locally, if no other client can observe the difference. None: the leader has to create it.
        Raises ShoalError."""
        if await self._directories.ask_first(request.parent):
            await self._entries.ask_free(request.parent)
        await self._directories.before_create(request.parent)
        if not self._view.may_make(request):
            return None
        await self._commits.few_files()
        if not await self._commits.prepare():
            return None
        self._native.take(request.parent)  # keeps the order in which files were created
        if not self._view.may_make(request) or (allowed := self._view.allowed(request)) is None:
            return None  # the directory changed while this waited for a number, or the grant decides
        self._native.admit(request.parent, request.who)
        directory = self._view.under_lease(request.parent)
        assert directory is not None
        self._native.changed(request.parent)
        self._native.may_exist(request.parent, request.name)
        numbered, now_ns = msgspec.structs.replace(allowed, ino=self._commits.number()), time.time_ns()
        return self.add_asked(directory, numbered, now_ns, self._directory_ns(directory, now_ns))

    def add_asked(self, directory: m.Inode, request: m.Create, made_ns: int, directory_ns: int | None) -> m.Inode:
        """As :meth:`add`, for the kernel's current request."""
        made = self.add(directory, request, made_ns, directory_ns)
        self._records.applied(m.Op.CREATE, m.Created(made, created=True))
        return made

    def _directory_ns(self, directory: m.Inode, now_ns: int) -> int:
        """The time that a new name gives the directory. Its ctime rises, whatever this machine's clock says."""
        return max(now_ns, self._queue.files.dated(directory, directory.size_bytes).ctime_ns + 1)

    def set_attributes(self, request: m.SetAttr, inode: m.Inode) -> m.Inode | None:
        """Set attributes of a pending file. Returns ``inode`` with them. None: the leader has to set them."""
        file = self._queue.files.get(request.ino)
        if file is None:
            return None
        if file.entry is not None:
            self._native.take_closed()
        if not self._queue.may_amend(file):
            return None
        now_ns, allowed = time.time_ns(), self._view.allowed(request, file.request.who)
        asked = None if allowed is None else file.set_attributes(allowed, now_ns)
        if asked is None:
            return None
        self._queue.record(file)
        changed = with_attributes(inode, asked, now_ns)
        self.relearn(changed)
        return changed

    def settle_times(self, inode: m.Inode) -> bool:
        """A program gets these times of a closed, pending file, so they are committed with it. False: the leader sets
        them."""
        if not self._sends_times(inode):
            return False
        self.relearn(inode)
        return True

    def keep_times(self, inode: m.Inode) -> None:
        """Keep these times of a file that is empty or has uncommitted bytes: it still has them after its commit. The
        leader sets the ctime if this machine's clock has not moved it."""
        if self._sends_times(inode) or not inode.size_bytes:
            return
        committed, kept = self._cache.inode(inode.ino), self._kept_times_ns.get(inode.ino)
        has_moved = committed is not None and inode.ctime_ns > committed.ctime_ns
        self._kept_times_ns[inode.ino] = (
            inode.mtime_ns if kept is None else kept[0],
            inode.ctime_ns if has_moved else None,
        )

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

    def rename(self, request: m.Rename) -> InodeId | None:
        """Rename a pending file within its directory, if no other client can observe the difference. Returns the file;
        None: the leader has to rename it."""
        old, new = (request.parent, request.name), (request.new_parent, request.new_name)
        if request.parent != request.new_parent or request.flags & ~m.RenameFlags.NOREPLACE:
            return None
        directory = self._view.may_make_in(request.parent)
        if directory is None or self._view.is_changing(old) or self._view.is_changing(new):
            return None
        ino = self._cache.name(*old)
        if not isinstance(ino, int) or self._cache.name(*new) is not None or request.new_name in (b".", b".."):
            return None
        if self._view.allowed(request) is None:
            return None
        self._native.take_closed()
        if not self._queue.rename_file(InodeId(ino), request.new_name, self._directory_ns(directory, time.time_ns())):
            return None
        asking = self._cache.ask()
        self._cache.moved_name(asking, *old, None)
        self._cache.moved_name(asking, *new, InodeId(ino))
        self._cache.answered(asking)
        self._native.changed(request.parent)
        self._native.may_exist(*new)
        self._directories.made(request.parent)
        return self.renamed(InodeId(ino), directory)

    def renamed(self, ino: InodeId, directory: m.Inode) -> InodeId:
        """The kernel's current request has given the pending file another name there."""
        moved = self._cache.inode(ino) or empty_file(directory, self._queue.files[ino].request, 0)
        self._records.applied(m.Op.RENAME, m.Renamed(moved, None))
        return ino

    def with_kept_time(self, request: m.CommitInline | m.CommitExtents) -> m.CommitInline | m.CommitExtents:
        """Add the times that the file has to keep to its commit."""
        if (kept := self._kept_times_ns.get(request.ino)) is None:
            return request
        return msgspec.structs.replace(request, written_ns=kept[0], changed_ns=kept[1])

    def forget(self, ino: InodeId) -> None:
        """The last handle is closed, and all bytes of the file are committed."""
        self._kept_times_ns.pop(ino, None)

    def created(self, request: m.Create) -> None:
        """The leader has the file, perhaps without some of its bytes. Their commit keeps an mtime that was set."""
        given = request.attributes
        if given is not None and given.mtime_ns is not None and self._files.is_dirty(request.ino):
            self._kept_times_ns[request.ino] = given.mtime_ns, given.ctime_ns

    def session_lost(self) -> None:
        self._kept_times_ns.clear()

    def add(self, directory: m.Inode, request: m.Create, made_ns: int, directory_ns: int | None) -> m.Inode:
        """Add a pending file. ``request`` has its number. ``directory_ns``: see :meth:`ChangeQueue.add_file`."""
        ino = request.ino
        inode = empty_file(directory, request, made_ns)
        self._commits.add_file(request, directory_ns, max(0, time.time_ns() - made_ns) / 1e9, len(inode.acl))
        self._cache.own_name(request.parent, request.name, ino)
        self._cache.born(inode)
        if directory_ns is not None:
            self._directories.made(request.parent)
        return inode
