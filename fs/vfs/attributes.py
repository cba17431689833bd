"""The attributes of files as programs on this mount see them: committed ones, with uncommitted writes applied."""

import errno
import logging
from collections.abc import Sequence
from functools import partial
from typing import Final, Never

import trio
from msgspec.structs import replace

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.access_times import AccessTimes
from shoalfs.fs.vfs.trimming import again_after_trim
from shoalfs.mds import messages as m
from shoalfs.mds.client import permission

log = logging.getLogger("shoal.fs.attributes")

_POLL_S: Final = 0.1


def _only_size(request: m.SetAttr) -> int | None:
    """The size, if the request sets nothing else."""
    has_more = (request.mode, request.uid, request.gid, request.atime_ns) != (None,) * 4
    return None if has_more or request.mtime_ns not in (None, m.NOW) else request.size_bytes


def has_claims(shown: m.Inode) -> bool:
    """Whether this is a shared directory whose size and times may lack uncommitted changes."""
    return shown.is_dir and shown.nlink == 1  # see Claims.shown() in `mds/leases/claims.py`


class Attributes:
    """Answers stat(2) and lookups with the attributes that programs should see.

    ``access_times`` is None if they are not tracked.
    """

    def __init__(self, core: Core, pending: PendingChanges, access_times: AccessTimes | None) -> None:
        self._cache = core.cache
        self._metadata = core.metadata
        self._file_table = core.files
        self._unopened = core.files.unopened
        self._handles = core.handles
        self._kernel = core.kernel
        self._changing = core.changing
        self.before_unconditional_reply = core.changing.before_unconditional_reply
        self.single_name = core.cache.shared.name
        self._pending = pending
        self.access_times = access_times

    async def getattr(self, ino: InodeId, *, may_lag: bool = False, counts_up: bool = False) -> m.Inode:
        file = self._file_table.find(ino)
        if file is not None and (closed := await self._pending.closing.closed_attributes(file)) is not None:
            return closed
        return self.seen(await self._metadata.getattr(ino, may_lag=may_lag, counts_up=counts_up))

    async def by_handle(self, ino: InodeId) -> m.Inode:
        """As :meth:`getattr`, for a number from a file handle. Another mount may have just created that file."""
        try:
            return await self.getattr(ino)
        except PosixError as error:
            if error.errno != errno.ESTALE:
                raise
        await self._metadata.read_in_session(m.GETATTR, m.GetAttr(ino, self._metadata.session, is_by_handle=True))
        return await self.getattr(ino)

    async def stat(self, ino: InodeId, *, is_for_read: bool = False, thread: int | None = None) -> m.Inode:
        """As :meth:`getattr`, for the kernel: see :meth:`ChangingFiles.update_kernel`."""
        if ino in self._unopened:
            return self._of_unopened(ino)
        counts_up = thread is not None and self._handles.native.is_in_long_run(thread)
        if (news := self._metadata.shared.news(ino, counts_up=counts_up)) is not None:
            return news
        found = await self.getattr(ino, may_lag=True, counts_up=counts_up)  # the kernel asks in each path
        await self.update_kernel(ino, is_for_read=is_for_read)
        return found

    async def settled(self, directory: m.Inode) -> m.Inode:
        """Return a result of :meth:`stat` with the changes that were made under claims, once they are committed."""
        if not has_claims(directory):
            return directory
        return await self._metadata.getattr(directory.ino, may_lag=True, is_exact=True)

    async def directory(self, ino: InodeId) -> m.Inode:
        """As :meth:`getattr`, for a caller that needs neither the size nor the times."""
        return self._metadata.shared.directory(ino) or await self.getattr(ino)

    async def update_kernel(self, ino: InodeId, *, is_for_read: bool = False) -> None:
        """As :meth:`ChangingFiles.update_kernel`."""
        await self._changing.update_kernel(ino, is_for_read=is_for_read)
        if ino in self._changing.inodes and (known := self._metadata.known(ino)) is not None:
            self.seen(known)
            self._changing.leased(ino)

    def has_shrunk(self, ino: InodeId) -> bool:
        """As :meth:`ChangingFiles.has_shrunk`."""
        return self._changing.has_shrunk(ino)

    def may_grow(self, ino: InodeId) -> bool:
        """Whether the open file has had a writer here, or has grown elsewhere."""
        return ino in self._changing.with_writers or ino in self._changing.extended

    async def poll_unleased(self) -> Never:
        """Check regularly whether files whose pages were read without a lease have changed.

        No recall ends pages that were read without a lease, and a mapping uses them without any request.
        """
        while True:
            await self._changing.wait_for_unleased()
            await trio.sleep(_POLL_S)
            for ino in list(self._changing.unleased):
                try:
                    await self.stat(ino)
                except ShoalError as error:
                    log.debug("inode %d: cannot check its pages, so they are dropped: %s", ino, error)
                    if ino in self._changing.inodes:
                        self._changing.recalled(ino, None)

    async def setattr(self, request: m.SetAttr, handle: int | None = None) -> m.Inode:
        """Change attributes. Earlier writes are committed first, so that this does not change the times that are set
        now. ``handle``: of an ftruncate(2), which relies on its locks as a write does."""
        if request.asks_nothing:
            await self._check_empty_chown(request)
        if request.atime_ns is not None and self.access_times is not None:
            self.access_times.set_by_hand(request.ino)
        if handle is not None and self._handles.has(handle) and (size_bytes := _only_size(request)) is not None:
            opened = self._handles.file(handle)
            if self._pending.sizes.truncate(opened, size_bytes):
                return opened.file.inode
        await self._pending.credits.before_owner(request)
        changed = self._pending.set_file_attributes(request)
        if changed is not None:
            return changed
        changed = await self._pending.set_attributes(request)
        if changed is not None:
            return self.seen(changed)
        change = partial(self._set_at_leader, request, handle)
        if (request.uid, request.gid) == (None, None):
            return await change()
        return await again_after_trim(change, partial(self._metadata.getattr, request.ino))

    async def _set_at_leader(self, request: m.SetAttr, handle: int | None) -> m.Inode:
        file = self._file_table.find(request.ino)
        if request.size_bytes is not None:
            self._handles.invalidator.opens(request.ino)  # from now on reads must return the new content
        if file is None:
            changed = await self.change(m.Op.SETATTR, request)
        else:
            with file.kept.paused():
                await self._pending.ranges.give_up(request.ino)
                if handle is not None and self._handles.has(handle):
                    self._handles.file(handle).check_locks()
                self._file_table.fence.check_call()
                changed = await file.setattr(request)
        if (request.uid, request.gid) != (None, None):
            self._file_table.reservation.accounts_changed()
        return changed

    async def _check_empty_chown(self, request: m.SetAttr) -> None:
        """The kernel lets anybody call chown(-1, -1), and leaves it to the mount to clear the set-id bits. Unless the
        file is open for writing, the request cannot be that of a write."""
        inode = await self.getattr(request.ino)
        takes_bits = not inode.is_dir and permission.without_set_id(inode.mode) != inode.mode
        if takes_bits and inode.ino not in self._handles.open_for_writing():
            permission.check_owner(replace(request.who, is_checked=False), inode)

    async def change(self, op: m.Op, request: Message) -> m.Inode:
        """Apply a mutation whose reply is the inode that it created or changed."""
        return self.seen((await self._metadata.mutate(op, request, m.Entry)).inode)

    # --- what the kernel may keep ------------------------------------------------------------------------------------

    def for_kernel(self, inode: m.Inode, thread: int | None = None) -> tuple[m.Inode, float]:
        """The attributes for a reply that is written in this step, and how long the kernel may cache them.
        ``thread``: see :meth:`ChangingFiles.before_attributes`."""
        seen = self.view(inode)
        must_keep_pages = self._handles.mappings.must_keep_pages(seen)
        if not self._changing.before_attributes(inode.ino, thread):
            # stat(2) still returns the reply, and a program may map as many bytes as that says.
            return seen if seen.size_bytes == inode.size_bytes else inode, 0.0
        if must_keep_pages:
            self._kernel.forget_attributes(inode.ino)
            return seen, 0.0
        return seen, self.attributes_left_s(seen.ino, seen.version)

    def watch_unless_leased(self, inode: m.Inode) -> None:
        """The file is open, and the kernel has these attributes."""
        if self._cache.inode(inode.ino) is None and not self._metadata.has_write_lease(inode.ino):
            self._changing.watch(inode.ino, inode)

    def attributes_left_s(self, ino: InodeId, version: int | None = None) -> float:
        """How long the kernel may cache the attributes that it gets now: while they are leased. It may not cache them
        while this mount has uncommitted bytes, whose times are unknown, or while the kernel may have old pages.
        ``version``: theirs. A later request may have leased a newer one, and no recall would end the older."""
        leased = self._cache.inode(ino)
        if leased is None or (version is not None and version < leased.version):
            return 0.0
        if self._kernel.is_forgetting(ino) or ino in self._unopened:
            return 0.0
        file = self._file_table.peek(ino)
        return 0.0 if file is not None and file.is_dirty else self._metadata.left_s()

    def name_left_s(self, parent: InodeId, name: bytes, ino: InodeId | None) -> float:
        """How long the kernel may cache that the name leads to ``ino`` (None: that it does not exist)."""
        return self._metadata.left_s() if self._metadata.keeps_name(parent, name, ino) else 0.0

    # --- views -------------------------------------------------------------------------------------------------------

    def last_shown(self, ino: InodeId) -> m.Inode | None:
        """A shared file with its present rights, and with the size and times that the kernel has got last."""
        rights = self._metadata.shared.rights_of(ino)
        file = None if rights is None else self._file_table.find(ino)
        return file.committed_inode if rights and file and file.committed_inode.version >= rights.version else None

    def newest(self, inode: m.Inode) -> m.Inode:
        """The newest known state of the inode, if ``inode`` was received some time ago."""
        known = self._metadata.known(inode.ino)
        return inode if known is None or known.version < inode.version else known

    def view(self, inode: m.Inode) -> m.Inode:
        """The inode with uncommitted writes of this mount applied."""
        if inode.ino in self._unopened:
            return self._of_unopened(inode.ino)
        file = self._file_table.peek(inode.ino)
        seen = inode if file is None else self.of_file(file, inode)
        if not seen.used_bytes and seen.size_bytes and self._handles.mappings.may_fill_holes(seen.ino):
            seen = replace(seen, used_bytes=1)  # `tar --sparse` does not read a file without blocks
        return seen if self.access_times is None else self.access_times.shown(seen)

    def _of_unopened(self, ino: InodeId) -> m.Inode:
        """The attributes of a closed file that has no FileData. Its commit keeps them."""
        inode, closed = self._unopened[ino]
        return self._metadata.shown(replace(inode, size_bytes=closed.size_bytes, used_bytes=closed.size_bytes))

    def of_file(self, file: FileData, inode: m.Inode) -> m.Inode:
        """As :meth:`FileData.shown`. ``inode`` may be newer: a prefetch leases inodes without telling their files."""
        if file.committed_inode.version < inode.version:
            self.seen(inode)
        # failpoint: steps_overtake_reply
        elif inode.ino in self._pending.stepped:
            self.seen(file.committed_inode)  # it may be from a reply that the steps have overtaken
        return file.shown()

    def changed_here(self, inos: Sequence[InodeId]) -> set[InodeId]:
        """The inodes for which :meth:`view` may make a difference."""
        kept = self._file_table.kept_among(inos)
        return kept if self.access_times is None else kept | self.access_times.unsent_among(inos)

    def opened(self, ino: InodeId, flags: int, *, keeps_pages: bool) -> None:
        """A program has opened the file with these flags. ``keeps_pages``: the kernel may have its bytes cached."""
        file = self._file_table.find(ino)
        if file is not None and self.access_times is not None:
            self.access_times.opened(file.committed_inode, flags, keeps_pages=keeps_pages)

    def seen(self, inode: m.Inode) -> m.Inode:
        """Take over an inode from a reply of the metadata service, if the file has data here."""
        closed = self._unopened.get(inode.ino)
        if (
            closed is not None
            and closed[0].data_version == inode.data_version
            and inode.ino not in self._changing.inodes
        ):
            return self.view(inode)  # there is nothing new, so it stays without a FileData
        file = self._file_table.file(inode) if inode.ino in self._changing.inodes else self._file_table.find(inode.ino)
        if file is None:
            return inode
        if self._handles.is_held(inode.ino) and file.changed_elsewhere(inode):
            self._changing.watch(inode.ino)
        # Compaction raises the version without a recall, so the file may know a later one than a lease or a step has.
        # failpoint: newest_inode
        newest = inode if inode.version >= file.committed_inode.version else file.committed_inode
        if (shown := self._metadata.shown(newest)) is not file.committed_inode:
            file.refresh(shown)  # steps leave its version as it is
        return file.inode
