"""SharedCopies: what the native extension answers of shared directories (`fs/native/cache/shared.h`)."""

from collections.abc import Sequence

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.shared_inodes import NoCopies, Times
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.native.interface import Part
from shoalfs.mds.messages import Inode


class SharedCopies(NoCopies):
    def __init__(self, handles: OpenHandles) -> None:
        self._handles = handles

    def offer(self, directory: Inode, times: Times) -> None:
        if (node := self._node(directory.ino)) is not None:
            state = times.ctime_ns, times.shown_ns, times.changed_s
            self._handles.native.offer_shared(node, wire.attributes(directory), directory.is_bare, state)

    def withdraw(self, ino: InodeId) -> tuple[int, int, float] | None:
        return None if (node := self._node(ino)) is None else self._handles.native.withdraw_shared(node)

    def _node(self, ino: InodeId) -> int | None:
        """The kernel's number of the inode. None for the cluster's root, if a mounted subdirectory has its number."""
        node = self._handles.node_of(ino)
        return node if self._handles.inode_of(node) == ino else None

    def drop_names(self, names: Sequence[tuple[InodeId, bytes | None]]) -> None:
        self._handles.invalidator.invalidate((), names, Part.ATTRIBUTES)
