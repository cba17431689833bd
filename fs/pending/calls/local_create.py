"""LocalCreates: creates files without a request to the leader, under names that are this mount's own.

Other clients cannot observe the difference (docs/internals/steps.md). Until such a **pending file** is committed, its
attributes and its name are changed here, as long as no other call comes between (`fs/pending/queue/change_queue.py`).
"""

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.new_inodes import empty_file, with_attributes
from shoalfs.fs.pending.calls.native_creates import NativeCreates
from shoalfs.fs.pending.closing.file_changes import FileChanges
from shoalfs.fs.pending.ownership.ownership import Ownership
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.fs.pending.queue.queue_sender import QueueSender
from shoalfs.mds import messages as m
from shoalfs.mds.messages.inheritance import group_in


class LocalCreates:
    def __init__(
        self,
        core: Core,
        sender: QueueSender,
        commits: Commits,
        own: Ownership,
        native: NativeCreates,
        files: FileChanges,
    ) -> None:
        self._metadata = core.metadata
        self._owners = core.session.owners
        self._claims = own.claims
        self._cache = core.cache
        self._files = files
        self._sender = sender
        self._queue = sender.queue
        self._view = own.view
        self._native = native
        self._commits = commits
        self._directories = own.directories
        self._entries = own.entries
        self._records = core.records

    async def make(self, request: m.Create) -> m.Inode | None:
        """Create a file locally, if no other client can observe the difference. None: the leader has to create it.
        Raises ShoalError."""
        if await self._directories.ask_first(request.parent):
            await self._entries.ask_free(request.parent)
        await self._directories.before_create(request.parent)
        await self._claims.before_making(request.who, name := (request.parent, request.name))
        if not self._view.may_make(request):
            return None
        await self._commits.few_files()
        if not await self._commits.prepare():
            return None
        self._view.to_change(request.parent)
        if not self._view.may_make(request) or (allowed := self._view.allowed(request)) is None:
            return None  # the directory changed while this waited for a number, or the grant decides
        directory = self._view.directory_of(name)
        assert directory is not None
        if not self._owners.has(allowed.who.uid, group_in(directory, allowed.who)):
            return None
        self._native.admit(request.parent, request.who)
        self._native.changed(request.parent)
        self._native.may_exist(*name)
        numbered, now_ns = msgspec.structs.replace(allowed, ino=self._commits.number()), self._metadata.now_ns()
        is_claimed = self._view.is_claimed(name)
        self._cache.own_name(*name, numbered.ino)
        if is_claimed:
            dated = msgspec.structs.replace(allowed.attributes or m.NewAttributes(), claimed_ns=directory.mtime_ns)
            made = self._files.add(directory, msgspec.structs.replace(numbered, attributes=dated), now_ns, None)
            self._cache.shared.changed(request.parent, directory.mtime_ns)
            self._metadata.offer_bare(made.ino)  # the kernel asks before the first write
        else:
            made = self._files.add(directory, numbered, now_ns, self._directory_ns(directory, now_ns))
            self._directories.made(request.parent)
        self._records.applied(m.Op.CREATE, m.Created(made, created=True))
        return made

    def _directory_ns(self, directory: m.Inode, now_ns: int) -> int:
        """The time that a new name gives the directory. Its ctime rises, whatever the clock says."""
        return max(now_ns, self._queue.files.dated(directory, directory.size_bytes).ctime_ns + 1)

    def set_attributes(self, request: m.SetAttr, inode: m.Inode) -> m.Inode | None:
        """Set attributes of a pending file. Returns ``inode`` with them. None: the leader has to set them."""
        file = self._queue.files.get(request.ino)
        if file is None or not self._queue.may_amend(file):
            return None
        now_ns, allowed = self._metadata.now_ns(), self._view.allowed(request, file.request.who)
        asked = None if allowed is None else file.set_attributes(allowed, now_ns)
        if asked is None:
            return None
        self._queue.record(file)
        changed = with_attributes(inode, asked, now_ns)
        self._sender.times.relearn(changed)
        return changed

    def rename(self, request: m.Rename) -> InodeId | None:
        """Rename a pending file within its directory, if no other client can observe the difference. Returns the file;
        None: the leader has to rename it."""
        old, new = (request.parent, request.name), (request.new_parent, request.new_name)
        if request.parent != request.new_parent or request.flags & ~m.RenameFlags.NOREPLACE:
            return None
        directory, ino = self._view.directory_of(new), self._view.name(old)
        if directory is None or self._view.is_changing(old) or self._view.is_changing(new):
            return None
        if not isinstance(ino, int) or self._view.name(new) is not None or request.new_name in (b".", b".."):
            return None
        file, is_claimed = self._queue.files.get(ino), self._view.is_claimed(new)
        if file is None or not is_claimed == file.has_claim == self._view.is_claimed(old):
            return None
        directory_ns = None if is_claimed else self._directory_ns(directory, self._metadata.now_ns())
        if self._view.allowed(request) is None or not self._queue.rename_file(ino, request.new_name, directory_ns):
            return None
        if is_claimed:
            file.attach(m.NewAttributes(claimed_ns=directory.mtime_ns), 0)
            self._cache.shared.changed(request.parent, directory.mtime_ns)
            self._queue.record(file)
        else:
            self._native.changed(request.parent)
            self._directories.made(request.parent)
        self._cache.own_name(*old, None)
        self._cache.own_name(*new, ino)
        self._native.may_exist(*new)
        moved = self._cache.inode(ino) or empty_file(directory, file.request, 0)
        self._records.applied(m.Op.RENAME, m.Renamed(moved, None))
        return ino
