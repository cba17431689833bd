"""KnownFiles: the files that the kernel knows, on a mount for which it reports no opens (``ro,nolock``).

The kernel opens such files, reads them from its page cache and closes them without a request (fs/native/cache/opens.h).
So any file that the kernel knows may be open, from the first reply that names it until the kernel forgets it. For that
time it counts as held, once, and its pages are kept current like those of any open file. Before the kernel opens a file
whose attributes it may not cache, it requests them; if they are still not leased, the mount reports the file to the
leader as open.
"""

from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.fs.fuse.kernel_inodes import KernelInode, KernelInodes
from shoalfs.fs.meta.changing_files import ChangingFiles
from shoalfs.fs.meta.open_handles import OPENED_NATIVELY, OpenHandles
from shoalfs.fs.meta.page_versions import PageVersions
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.fs.vfs.open_files import OpenFiles
from shoalfs.mds.messages import Inode

# To a new leader. Each kernel may know millions of files, of which few are open, and all clients wait for the reports.
REPORTED_MAX: Final = 65_536


class KnownFiles:
    """See the module. Bounded by the inodes that the kernel keeps in memory; this takes as much again."""

    def __init__(
        self,
        files: OpenFiles,
        attributes: Attributes,
        handles: OpenHandles,
        pages: PageVersions,
        changing: ChangingFiles,
        inodes: KernelInodes,
    ) -> None:
        self._files = files
        self._attributes = attributes
        self._handles = handles
        self._pages = pages
        self._changing = changing
        self._inodes = inodes
        self._known = inodes.known
        handles.reported_max = REPORTED_MAX

    def _take_over(self, ino: InodeId) -> KernelInode | None:
        """Python answers for the file from now on. Returns what the kernel knows of it."""
        self._handles.invalidator.opens(ino)
        known = self._known.get(ino)
        if known is not None and known.loaded_version is not None:
            self._pages.read_at(ino, known.loaded_version)
            known.loaded_version = None
        return known

    def _before_attributes(self, inode: Inode) -> KernelInode | None:
        """Record what the kernel gets, which decides whether the native extension may answer for the file."""
        known = self._take_over(inode.ino)
        if known is not None:
            known.size_bytes, known.mtime_ns = inode.size_bytes, inode.mtime_ns
            if self._pages.are_older(inode):
                self._attributes.seen(inode)
                self._changing.before_attributes(inode.ino)  # has them dropped
                self._pages.spoiled(inode.ino)
        return known

    async def before_open(self, inode: Inode) -> None:
        """Must be called before the kernel gets attributes that it requested by inode number, because an open may
        follow."""
        self._before_attributes(inode)
        if inode.ino in self._known and not self._attributes.attributes_left_s(inode.ino):
            await self._files.register(inode.ino)

    def add_reference(self, inode: Inode) -> None:
        """The kernel gets a reference to the inode, from the reply to a LOOKUP or in a listing. Other replies do not
        count."""
        if not inode.is_file:
            return
        known = self._before_attributes(inode)
        if known is not None:
            known.count += 1
            return
        self._known[inode.ino] = KernelInode(1, inode.size_bytes, inode.mtime_ns)
        self._files.hold_known(inode.ino)
        self._attributes.watch_unless_leased(inode)

    def forgotten(self, ino: InodeId, count: int) -> None:
        """The kernel has dropped ``count`` references."""
        if self._inodes.forget(ino, count):
            self._files.forgotten(ino)

    async def reading(self, ino: InodeId) -> int:
        """The kernel reads. Returns the handle that stands for the file, in its current state."""
        number = OPENED_NATIVELY | ino
        file = await self._files.adopt(number, ino)
        if not self._attributes.attributes_left_s(ino):
            await self._files.register(ino)
        self._take_over(ino)
        self._pages.read_at(ino, file.committed_inode.data_version)
        return number
