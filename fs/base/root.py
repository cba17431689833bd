"""Root: the directory that the kernel sees as root inode: the cluster's root, or the one in the option ``subdir``.

The kernel always calls the root of a mount inode 1. All other numbers are the cluster's own, so only this one is
translated, in requests and in invalidations. Nothing above the directory can be reached through the mount, since the
kernel resolves ``..`` of a root itself. That is a convenience; it does not protect against the user who runs the mount.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from shoalfs.base.ids import ROOT_INODE, InodeId

_KERNEL_ROOT: Final = 1  # FUSE_ROOT_ID


@dataclass(frozen=True, slots=True)
class Root:
    """The translation. The default is for a mount of the whole cluster."""

    ino: InodeId = ROOT_INODE

    def inode(self, node: int) -> InodeId:
        """The inode for a number that the kernel uses."""
        return self.ino if node == _KERNEL_ROOT else InodeId(node)

    @property
    def to_inode(self) -> Callable[[int], InodeId]:
        """:meth:`inode`, or something faster if there is nothing to translate."""
        return InodeId if self.ino == _KERNEL_ROOT else self.inode

    def node(self, ino: InodeId) -> int:
        """The number that the kernel uses for an inode."""
        return _KERNEL_ROOT if ino == self.ino else ino
