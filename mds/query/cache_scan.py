"""Finds cache directories, and in each the files that were unused for longest. Pure.

There is no index by time of use, which every read would have to change. One pass over the tree keeps the oldest
CANDIDATES_MAX files, and these last for as many evictions. A use only makes a file younger, so those candidates that
were not used since are still the oldest of all.
"""

import heapq
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import AccountKind, EvictFile, Inode
from shoalfs.mds.model import scratch
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

CANDIDATES_MAX: Final = 100_000

_Candidate = tuple[int, InodeId, bytes]  # the negated time of the last use, the directory, the name


def caches(txn: ReadTxn) -> Iterator[InodeId]:
    """Leaves out damaged rows, as the scan does: fsck reports them."""
    for key, value in txn.range(*keys.all_of(b"W")):
        kind, number = keys.account_of(key)
        if kind != AccountKind.DIRECTORY:
            return
        with suppress(DamagedRecord):
            if records.QUOTA.decode(key, value).evict_above_bytes:
                yield InodeId(number)


class CacheScan:
    """The candidates of one cache, and the pass that finds the next ones. ``spares``: whether a file must stay."""

    def __init__(
        self,
        cache: InodeId,
        candidates_max: int = CANDIDATES_MAX,
        spares: Callable[[Inode], bool] = lambda inode: False,
    ) -> None:
        self._spares = spares
        self._cache = cache
        self._candidates_max = candidates_max
        self._ready: list[_Candidate] = []  # the oldest last
        self._refill_at = 0
        self._found: list[_Candidate] = []  # a heap with the youngest on top
        self._path: list[tuple[InodeId, int]] = []  # the directories being listed, each with its next cookie

    def advance(self, txn: ReadTxn, now_ns: int, rows: int) -> bool:
        """Read some more rows, once half of the candidates are taken. Returns whether a pass is under way."""
        if not self._path:
            if len(self._ready) > self._refill_at:
                return False
            self._path.append((self._cache, 0))
        while self._path and rows > 0:
            rows -= self._list(txn, now_ns, rows)
        if not self._path:
            self._ready, self._found = sorted(self._found), []
            self._refill_at = len(self._ready) // 2
        return bool(self._path)

    def settle_for_sample(self) -> None:
        """Take the oldest tenth of the files found so far, if there are no candidates and no time to finish the
        pass."""
        if not self._ready:
            self._found.sort()  # which is still a heap
            kept = len(self._found) * 9 // 10
            self._found, self._ready = self._found[:kept], self._found[kept:]

    def take(self) -> EvictFile | None:
        """The oldest candidate. It may have been used or removed meanwhile."""
        if not self._ready:
            return None
        negated_ns, parent, name = self._ready.pop()
        return EvictFile(self._cache, parent, name, -negated_ns)

    def _list(self, txn: ReadTxn, now_ns: int, rows: int) -> int:
        """Continue in the deepest directory, up to its next subdirectory. Returns the number of rows read."""
        directory, cookie = self._path[-1]
        listed = islice(txn.range(keys.listing(directory, cookie), keys.under(b"E", directory)[1]), rows)
        count = 0
        for count, (key, value) in enumerate(listed, start=1):
            self._path[-1] = directory, keys.second_field(key) + 1
            with suppress(DamagedRecord):
                row = records.LISTING.decode(key, value)
                inode = records.INODE.require(txn, keys.inode(row.ino))
                if not inode.is_dir:
                    if self._spares(inode):
                        continue
                    push = heapq.heappush if len(self._found) < self._candidates_max else heapq.heappushpop
                    push(self._found, (-scratch.used_ns(inode, now_ns), directory, row.name))
                elif inode.size_bytes and inode.parent == directory:
                    self._path.append((inode.ino, 0))
                    return count
        if count < rows:
            self._path.pop()
        return count + 1
