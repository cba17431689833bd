"""ExpiryScan: one pass over an expiring directory, a bounded number of rows at a time. Pure.

It finds the inodes that are not watched yet, and the files that have expired. The operations check both again.
"""

from contextlib import suppress
from itertools import islice

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import InodeId
from shoalfs.mds import messages as m
from shoalfs.mds.model import mirrors, scratch
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn


class ExpiryScan:
    """The caller empties ``unwatched`` and ``expired``. Other memory grows only with the depth of the tree. Damaged
    rows are left out: fsck reports them."""

    def __init__(self, txn: ReadTxn, top: InodeId) -> None:
        self._top = top
        self.unwatched: list[m.Inode] = []
        self.expired: list[m.ExpireFile] = []
        # The directories being listed, each with its next cookie.
        self._path = [(top, 0, scratch.status_of(txn, scratch.way_to_top(txn, top)))]

    @property
    def is_done(self) -> bool:
        return not self._path

    def advance(self, txn: ReadTxn, rows: int) -> None:
        """Read some more rows. A directory that has left the tree meanwhile, or is a mirror's copy, is given up."""
        while self._path and rows > 0:
            way = scratch.way_to_top(txn, self._path[-1][0])
            rows -= len(way) + 1
            if way and way[-1].ino == self._top and not mirrors.is_read_only(txn, way[0].ino):
                rows -= self._list(txn, max(1, rows))
            else:
                self._path.pop()

    def _list(self, txn: ReadTxn, rows: int) -> int:
        """Continue in the deepest directory, up to its next subdirectory. Returns the number of rows read."""
        directory, cookie, status = self._path[-1]
        listed = islice(txn.range(keys.listing(directory, cookie), keys.under(b"E", directory)[1]), rows)
        count = 0
        for count, (key, value) in enumerate(listed, start=1):
            self._path[-1] = directory, keys.second_field(key) + 1, status
            with suppress(DamagedRecord):
                row = records.LISTING.decode(key, value)
                inode = records.INODE.require(txn, keys.inode(row.ino))
                is_inner = inode.is_dir and not inode.is_scratch and inode.parent == directory
                if not inode.watched_ns and (is_inner or m.may_expire(inode)):
                    self.unwatched.append(inode)
                elif status.left_ns(inode) == 0:
                    self.expired.append(m.ExpireFile(directory, row.name, inode.ino))
                if is_inner and inode.size_bytes:
                    self._path.append((inode.ino, 0, status.below(inode)))
                    return count
        if count < rows:
            self._path.pop()
        return count
