"""RepeatedAnswers: lets the native extension repeat the last reply to the kernel about a name or an inode.

By default the kernel may cache names only briefly (`fs/meta/expiring_names.py`), so it looks them up again and
again. What it could cache otherwise, the native extension caches in its place (`fs/native/cache/names.h`). The table
in docs/internals/native.md says when that ends. A file is not offered while it is open: so it has no uncommitted bytes,
and the leader knows it.
"""

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.native.interface import Shown
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.mds.messages import Inode


class RepeatedAnswers:
    """Inodes are given as programs see them (:meth:`Attributes.view`), in the step that replies to the kernel."""

    def __init__(self, handles: OpenHandles, attributes: Attributes) -> None:
        self._handles = handles
        self._attributes = attributes

    def name(self, directory: InodeId, name: bytes, inode: Inode | None) -> None:
        """The name leads to this inode, or (None) does not exist."""
        ino = None if inode is None else inode.ino
        if self._attributes.name_left_s(directory, name, ino) and (inode is None or self._is_steady(inode)):
            self._handles.offer_name(directory, name, b"" if inode is None else wire.attributes(inode))

    def single(self, directory: InodeId, name: bytes, inode: Inode) -> None:
        """As :meth:`name`, if it is leased in a shared directory. No kernel may cache that."""
        if self._attributes.single_name(directory, name) == inode.ino:
            self._handles.native.offer_single(self._handles.node_of(directory), name, inode.ino)
            self.attributes(inode)

    def attributes(self, inode: Inode) -> None:
        """The inode has these attributes."""
        if self._is_steady(inode):
            self._handles.offer_attributes(inode.ino, wire.attributes(inode))

    def written(self, inode: Inode) -> None:
        """This mount has changed the leased file by a call whose reply lacks the attributes, so every kernel asks for
        them again."""
        if inode.nlink and self._is_steady(inode):
            seen = self._attributes.view(self._attributes.seen(inode))
            self._handles.offer_attributes(inode.ino, wire.attributes(seen))

    def listed(self, directory: InodeId, shown: list[Shown]) -> None:
        """The directory has these entries."""
        self._handles.offer_listed(directory, [one for one in shown if not self._handles.is_held(one[1].ino)])

    def _is_steady(self, inode: Inode) -> bool:
        return not self._handles.is_held(inode.ino) and self._attributes.attributes_left_s(inode.ino, inode.version) > 0
