"""SharedView: :class:`~shoalfs.fs.meta.shared_inodes.SharedInodes` with the clocks that it needs."""

import math
import time
from collections.abc import Callable

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.lease_table import Asking
from shoalfs.fs.meta.shared_inodes import Rights, SharedInodes
from shoalfs.mds.messages import WHOLE_FILE, Inode


class SharedView:
    """Answers from the cached parts of shared inodes, while their leases are valid.

    ``left_s`` returns how long leases stay valid. ``is_in_doubt`` returns whether a mutation without a reply may yet be
    applied.
    """

    def __init__(
        self,
        inodes: SharedInodes,
        left_s: Callable[[], float],
        is_in_doubt: Callable[[], bool],
        clock: Callable[[], float],
    ) -> None:
        self._inodes = inodes
        self._left_s = left_s
        self._is_in_doubt = is_in_doubt
        self.clock = clock
        self.withhold = inodes.withhold

    def learn(self, asking: Asking, inode: Inode, sent_s: float, *, is_whole: bool = False) -> None:
        """The reply to a request of that time has leased the rights."""
        if asking.everything or inode.ino in asking.directories:
            return
        if not asking.may_learn_inode(inode.ino):
            self._inodes.learn_leased(inode)
        else:
            self._inodes.learn_rights(Rights(inode, inode.ctime_ns, sent_s, self.clock()))
            if is_whole:
                self.learn_name(asking, inode.ino, WHOLE_FILE, inode.ino)

    def grown(self, asking: Asking, directory: Inode, sent_s: float) -> None:
        """As :meth:`learn`, and this mount has made a file there since, which the leader does not count yet."""
        known = self._inodes.rights_of(directory.ino)
        if asking.may_learn_inode(directory.ino) and (known is None or known.ctime_ns <= directory.ctime_ns):
            self.learn(asking, replace(directory, size_bytes=directory.size_bytes + 1), sent_s)
        else:
            self._inodes.resized(directory.ino, 1, math.inf)

    def learn_name(self, asking: Asking, directory: InodeId, name: bytes, ino: InodeId) -> None:
        if asking.may_learn_name(directory, name) and not self._is_in_doubt():
            self._inodes.learn_name(directory, name, ino)

    def whole_file(self, ino: InodeId) -> Inode | None:
        return self._inodes.whole_file(ino) if ino in self._inodes.leased and self._left_s() else None

    def rights_of(self, ino: InodeId) -> Inode | None:
        return self._inodes.rights_of(ino) if ino in self._inodes.leased and self._left_s() else None

    def directory(self, ino: InodeId) -> Inode | None:
        """As :meth:`rights_of`, but None for a file: the kernel would take over its outdated size."""
        inode = self.rights_of(ino)
        return inode if inode is not None and inode.is_dir else None

    def stat(self, ino: InodeId) -> Inode | None:
        if ino not in self._inodes.leased or self.directory(ino) is None:
            return None
        return self._inodes.stat(ino, self.clock(), time.time_ns(), self.clock())
