"""Tally: how much each user has in the trash, added up a few entries at a time. Pure; leader memory.

No record has it, because removed files that are still open can grow. Memory grows by 24 bytes for each file with
chunks, and by twice that during a recount.
"""

from array import array
from collections import Counter
from collections.abc import Callable
from itertools import islice
from typing import Final, NamedTuple

from shoalfs.base.ids import InodeId, PoolId
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.model import trash
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import pool_overlap
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_WATCHED_MAX: Final = 1_000  # open files whose growth is counted when they are closed; of others, by the next recount

IsOpen = Callable[[InodeId], bool]


class CountedFile(NamedTuple):
    ino: InodeId
    size_bytes: int
    pools: frozenset[PoolId]


class Share:
    """What one user owns in the trash. All of its ``entries`` come ``after`` that position."""

    def __init__(self, after: tuple[int, int]) -> None:
        self.after = after
        self.entries = 0
        self.sizes = Counter[frozenset[PoolId]]()  # bytes, by the pools that have chunks of the file
        self._files = array("Q")  # the fields of each CountedFile; for its pools, their place among ``sizes``

    def add(self, file: CountedFile) -> None:
        self.sizes[file.pools] += file.size_bytes
        if file.pools:
            self._files.extend((file.ino, file.size_bytes, list(self.sizes).index(file.pools)))

    def file(self, number: int) -> CountedFile | None:
        """One of the files with chunks, which are numbered from the oldest. It may have left the trash."""
        if not (fields := self._files[3 * number : 3 * number + 3]):
            return None
        return CountedFile(InodeId(fields[0]), fields[1], list(self.sizes)[fields[2]])

    def bytes_in(self, pools: set[PoolId]) -> int:
        return sum(size_bytes for there, size_bytes in self.sizes.items() if there & pools)


class Count:
    """The entries up to the position ``after``, by their owners. It does not notice that one leaves the trash.

    ``shared``: the directories that lead to an entry of another user than their owner, who cannot find it without them.
    """

    def __init__(self, is_open: IsOpen) -> None:
        self.after = 0, 0
        self.users: dict[int, Share] = {}
        self.shared: set[InodeId] = set()
        self._is_open = is_open
        self._watched: dict[InodeId, int] = {}  # with the bytes that are counted

    def add(self, txn: ReadTxn, index: MapIndex, count: int) -> bool:
        """Add up to ``count`` more entries. Returns whether these were the last."""
        for ino in [ino for ino in self._watched if not self._is_open(ino)]:
            counted_bytes = self._watched.pop(ino)
            if (entry := trash.find(txn, 0, ino)) is not None and entry.inode.used_bytes > counted_bytes:
                self._add_bytes(txn, index, entry.inode, entry.inode.used_bytes - counted_bytes)
        some = list(islice(trash.positions(txn, self.after, keys.U64_MAX), count + 1))
        for position in some[:count]:
            if (entry := trash.find(txn, *position)) is not None:
                inode = entry.inode
                self._share(inode.uid).entries += 1
                self._note_directory(txn, entry)
                if entry.kind is m.TrashKind.INODE:
                    self._add_bytes(txn, index, inode, inode.used_bytes)
                    if len(self._watched) < _WATCHED_MAX and self._is_open(inode.ino):
                        self._watched[inode.ino] = inode.used_bytes
            self.after = position
        return len(some) <= count

    def _note_directory(self, txn: ReadTxn, entry: records.TrashEntry) -> None:
        """A directory is removed after what was in it, so this reaches all removed ones above an entry in turn."""
        parent = records.INODE.load(txn, keys.inode(entry.row.parent))
        if parent is not None and (parent.uid != entry.inode.uid or entry.inode.ino in self.shared):
            self.shared.add(parent.ino)

    def _share(self, uid: int) -> Share:
        return self.users.get(uid) or self.users.setdefault(uid, Share(self.after))

    def _add_bytes(self, txn: ReadTxn, index: MapIndex, inode: m.Inode, size_bytes: int) -> None:
        self._share(inode.uid).add(CountedFile(inode.ino, size_bytes, pool_overlap.pools_of_file(txn, index, inode)))


class Tally:
    """Keeps ``count`` current: new entries are added as they come, and a recount drops those that have left.
    ``is_open``: whether a living client has a file open."""

    def __init__(self, is_open: IsOpen = lambda _: False) -> None:
        self.is_open = is_open
        self.count = Count(is_open)
        self._recount: Count | None = None
        self._counted_files: int | None = None  # when the last count began; None: the first has not ended
        self._due_ms = 0

    @property
    def total_bytes(self) -> int | None:
        """None: not added up yet."""
        if self._counted_files is None and self.count.users:
            return None
        return sum(user.sizes.total() for user in self.count.users.values())

    def bytes_in(self, pools: set[PoolId]) -> int:
        """Return the size of the removed files with chunks in any of these pools."""
        return sum(user.bytes_in(pools) for user in self.count.users.values())

    def look(self, txn: ReadTxn, index: MapIndex, now_ms: int, count: int, rest_ms: int) -> None:
        """Add up to ``count`` more entries to the count, and as many to a recount. That begins when the number of files
        has changed, and after ``rest_ms``."""
        if not self.count.add(txn, index, count) and self._counted_files is None:
            return
        trashed = scans.counts(txn).trashed
        if self._recount is None and (trashed != self._counted_files or now_ms >= self._due_ms):
            self._recount, self._counted_files = Count(self.is_open), trashed
        if self._recount is not None and self._recount.add(txn, index, count):
            self.count, self._recount, self._due_ms = self._recount, None, now_ms + rest_ms
