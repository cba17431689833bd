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
from shoalfs.fs.pending.file_changes import FileChanges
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
        files: FileChanges,
    ) -> None:
        self._cache = core.cache
        self._files = files
        self._queue = queue
        self._view = view
        self._native = native
        self._commits = commits
        self._directories = directories
        self._entries = entries
        self._records = core.records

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
        self._view.to_change(request.parent)  # keeps the order in which files were created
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
        """As :meth:`FileChanges.add`, for the kernel's current request."""
        made = self._files.add(directory, request, made_ns, directory_ns)
        if directory_ns is not None:
            self._directories.made(request.parent)
        self._records.applied(m.Op.CREATE, m.Created(made, created=True))
        return made

    def _directory_ns(self, directory: m.Inode, now_ns: int) -> int:
        """The time that a new name gives the directory. Its ctime rises, whatever this machine's clock says."""
        return max(now_ns, self._queue.files.dated(directory, directory.size_bytes).ctime_ns + 1)

    def set_attributes(self, request: m.SetAttr, inode: m.Inode) -> m.Inode | None:
        """Set attributes of a pending file. Returns ``inode`` with them. None: the leader has to set them."""
        file = self._queue.files.get(request.ino)
        if file is None or not self._queue.may_amend(file):
            return None
        now_ns, allowed = time.time_ns(), self._view.allowed(request, file.request.who)
        asked = None if allowed is None else file.set_attributes(allowed, now_ns)
        if asked is None:
            return None
        self._queue.record(file)
        changed = with_attributes(inode, asked, now_ns)
        self._commits.times.relearn(changed)
        return changed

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
