"""PageVersions: tracks whether the kernel's cached pages of a file are current. Pure.

The kernel keeps pages from a close to the next open if the reply to the open allows it. They are current if the file
still has the data version at which they were read or written. Commits of this mount raise the version and leave the
pages current; a commit of another client in between does not.
"""

from typing import TYPE_CHECKING

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Inode

if TYPE_CHECKING:
    from collections.abc import Mapping

_ENTRIES_MAX = 262_144  # about 30 MiB; inodes beyond are only read again


class PageVersions:
    """The data version of the pages that the kernel may have of each inode."""

    def __init__(self, share: float = 1.0) -> None:
        self._versions = BoundedDict[InodeId, int](_ENTRIES_MAX * share)
        self.versions: Mapping[InodeId, int] = self._versions

    def __contains__(self, ino: InodeId) -> bool:
        return ino in self._versions

    def still_good(self, inode: Inode) -> bool:
        """Whether cached pages of this inode are its current content."""
        return self._versions.get(inode.ino) == inode.data_version

    def valid_at(self, ino: InodeId, data_version: int) -> None:
        """The kernel's pages are of this version now."""
        self._versions[ino] = data_version

    def spoiled(self, ino: InodeId) -> None:
        """Another client changed the file while it was open here: the pages are of different versions."""
        self._versions.pop(ino, None)
