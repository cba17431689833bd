"""Root: the directory that the kernel sees as root inode: the cluster's root, or the one in the option ``subdir``.

The kernel always calls the root of a mount inode 1. All other numbers are the cluster's own, so only this one is
translated, in requests and in invalidations. Nothing above the directory can be reached through the mount, since the
kernel resolves ``..`` of a root itself. That is a convenience; it does not protect against the user who runs the mount.
"""

import errno
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from shoalfs.base.errors import PosixError, UserError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.snapshot_numbers import SNAPSHOTS_NAME
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.mds.messages import ROOT_CREDENTIALS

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


async def find_root(vfs: Vfs, subdir: str) -> Root:
    """The directory ``subdir``, a path from the cluster's root; symlinks are not followed.

    Raises UserError if there is no such directory, ShoalError if the metadata service does not respond.
    """
    ino = ROOT_INODE
    try:
        for name in filter(None, subdir.encode(errors="surrogateescape").split(b"/")):
            inode = await vfs.lookup(ROOT_CREDENTIALS, ino, name)
            if not inode.is_dir:
                raise UserError(f"mount: subdir={subdir}: not a directory in the cluster: name a directory")
            ino = inode.ino
    except PosixError as error:
        remedy = "mount without subdir and make the directory first"
        if error.errno == errno.EACCES:
            remedy = "name a directory that this client may use"
        if f"/{SNAPSHOTS_NAME.decode()}/" in subdir:
            remedy = "see `shoal snapshot versions DIR`; a restricted client also gives subdir=DIR"
        raise UserError(f"mount: subdir={subdir}: {error}: {remedy}") from error
    return Root(ino)
