"""The attributes of files as programs on this mount see them: committed ones, with uncommitted writes applied."""

from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.fs.base.interfaces import Kernel
from shoalfs.fs.data.file_table import FileTable
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.vfs.access_times import AccessTimes
from shoalfs.fs.vfs.deferred_close import DeferredCloses
from shoalfs.mds import messages as m


class Attributes:
    """``closing`` has the closed files that are not committed yet. ``access_times`` None: they are not tracked."""

    def __init__(
        self,
        metadata: MetadataCache,
        file_table: FileTable,
        handles: OpenHandles,
        closing: DeferredCloses,
        kernel: Kernel,
        access_times: AccessTimes | None,
    ) -> None:
        self._metadata = metadata
        self._file_table = file_table
        self._handles = handles
        self._closing = closing
        self._kernel = kernel
        self.access_times = access_times

    async def getattr(self, ino: InodeId) -> m.Inode:
        file = self._file_table.find(ino)
        if file is not None and file.is_young and ino not in self._metadata.new_files:
            await file.commit_young()
        if file is not None and ino in self._closing:
            # The times that a program gets must not change with the commit: it contains them, or comes first.
            if file.is_solid and self._metadata.creates.settle_times(file.dated_inode):
                return file.attributes_set(file.dated_inode, mtime=True)
            await self._closing.settle((ino,))
        return self.seen(await self._metadata.getattr(ino))

    async def stat(self, ino: InodeId) -> m.Inode:
        """As :meth:`getattr`, for the kernel, which trusts its cached pages unless these attributes differ. So pages
        whose invalidation was requested are dropped first, except while a write that waits for the leader keeps them
        locked. So are pages that were read without a lease, if they have changed and the attributes do not differ."""
        if self._kernel.is_forgetting(ino) and not self._handles.has_waiting_write(ino):
            await self._kernel.drop_pages((ino,))
        found = await self.getattr(ino)
        if (file := self._file_table.find(ino)) is not None and file.take_hidden_change():
            if self._handles.has_waiting_write(ino):
                self._kernel.forget_pages(ino)
            else:
                await self._kernel.drop_pages((ino,))
        return found

    async def setattr(self, request: m.SetAttr) -> m.Inode:
        """Change attributes. Earlier writes are committed first, so that this does not change the times that are set
        now."""
        if request.atime_ns is not None and self.access_times is not None:
            self.access_times.set_by_hand(request.ino)
        changed = self.set_here(request)
        if changed is not None:
            return changed
        changed = await self._metadata.names.set_attributes(request)
        if changed is not None:
            return self.seen(changed)
        file = self._file_table.find(request.ino)
        if request.size_bytes is not None:
            self._handles.withdraw(request.ino)  # from now on reads must return the new content
        if file is None:
            return await self.change(m.Op.SETATTR, request)
        return await file.setattr(request)

    def set_here(self, request: m.SetAttr) -> m.Inode | None:
        """Set attributes of a pending file, which are committed with it. None: the request has to go to the leader."""
        file = self._file_table.find(request.ino)
        if file is None or request.ino not in self._metadata.new_files:
            return None
        changed = self._metadata.creates.set_attributes(request, file.committed_inode)
        return changed and file.attributes_set(changed, mtime=request.mtime_ns is not None)

    async def change(self, op: m.Op, request: Message) -> m.Inode:
        """Apply a mutation whose reply is the inode that it created or changed."""
        return self.seen((await self._metadata.mutate(op, request, m.Entry)).inode)

    # --- what the kernel may keep ------------------------------------------------------------------------------------

    def attributes_left_s(self, ino: InodeId) -> float:
        """How long the kernel may cache the attributes that it gets now: while they are leased. It may not cache them
        while this mount has uncommitted bytes, whose times are unknown, or while the kernel may have old pages."""
        if self._metadata.cache.inode(ino) is None or self._kernel.is_forgetting(ino):
            return 0.0
        file = self._file_table.find(ino)
        return 0.0 if file is not None and (file.is_dirty or file.is_change_hidden) else self._metadata.left_s()

    def name_left_s(self, parent: InodeId, name: bytes, ino: InodeId | None) -> float:
        """How long the kernel may cache that the name leads to ``ino`` (None: that it does not exist)."""
        return self._metadata.left_s() if self._metadata.keeps_name(parent, name, ino) else 0.0

    # --- views -------------------------------------------------------------------------------------------------------

    def newest(self, inode: m.Inode) -> m.Inode:
        """The newest known state of the inode, if ``inode`` was received some time ago."""
        known = self._metadata.known(inode.ino)
        return inode if known is None or known.version < inode.version else known

    def view(self, inode: m.Inode) -> m.Inode:
        """The inode with uncommitted writes of this mount applied."""
        file = self._file_table.find(inode.ino)
        seen = inode if file is None else file.shown()
        return seen if self.access_times is None else self.access_times.shown(seen)

    def opened(self, ino: InodeId, flags: int, *, keeps_pages: bool) -> None:
        """A program has opened the file with these flags. ``keeps_pages``: the kernel may have its bytes cached."""
        file = self._file_table.find(ino)
        if file is not None and self.access_times is not None:
            self.access_times.opened(file.committed_inode, flags, keeps_pages=keeps_pages)

    def seen(self, inode: m.Inode) -> m.Inode:
        """Take over an inode from a reply of the metadata service, if the file has data here."""
        file = self._file_table.find(inode.ino)
        if file is None:
            return inode
        # The kernel needs no invalidation: a recall has caused one, or it may not cache the attributes, and drops
        # outdated pages when it gets these. An invalidation now would make it ignore the reply that is being prepared.
        file.refresh(self._metadata.steps.shown(inode))  # steps leave its version as it is
        return file.inode
