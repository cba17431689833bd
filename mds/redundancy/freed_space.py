"""Estimates what deleting a removed file frees: chunks that a snapshot or another file has stay. Pure."""

from collections import Counter
from collections.abc import Collection
from itertools import islice
from typing import Final, NamedTuple

from shoalfs.base.ids import ChunkId, InodeId, PoolId, chunk_pg
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.model.history.coverage import History
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_SHARERS_MAX: Final = 100_000  # pairs of chunk and file that are remembered
_CHUNK_SHARERS_MAX: Final = 64  # a chunk of more files stays


class Freed(NamedTuple):
    size_bytes: int  # on the disks
    partners: set[InodeId]  # removed clones that have to go with it
    is_shared: bool  # some of its chunks stay
    rows: int  # that were read


class FreedSpace:
    """Judges each file by ``end_rows`` extents at each of its ends. Clones that are all removed free their chunks
    together, so it remembers the shared chunks of the files that it was asked about."""

    def __init__(self, end_rows: int) -> None:
        self._end_rows = end_rows
        self._sharers: dict[ChunkId, dict[InodeId, int]] = {}  # with their numbers of extents
        self._remembered = 0

    def of(self, txn: ReadTxn, index: MapIndex, history: History, inode: m.Inode, pools: Collection[PoolId]) -> Freed:
        """Estimate what deleting a file would free in these pools."""
        sample = self._sample(txn, inode)
        is_whole = len(sample) >= inode.extents
        in_pools = [one for one in sample if not one.is_inline and _pool_of(index, one.chunk) in pools]
        own = [one for one in in_pools if not history.sees_extent(txn, inode.ino, one.offset_bytes)]
        counts, partners = Counter(one.chunk for one in own), set[InodeId]()
        freed, rows = set[ChunkId](), 1 + len(sample)
        for chunk, extent in {one.chunk: one for one in own}.items():
            if (use := records.CHUNK_USE.load(txn, keys.chunk_use(chunk))) is None or use.kept:
                continue
            # The other parts of a chunk may be among the extents that were not read.
            is_alone = use.extents <= counts[chunk] or not (is_whole or extent.length_bytes == extent.chunk_bytes)
            others = {} if is_alone else self._removed_sharers(txn, chunk, inode.ino, counts[chunk])
            rows += 1 + len(others)
            if is_alone or use.extents <= counts[chunk] + sum(others.values()):
                freed.add(chunk)
                partners.update(others)
        gone = [one for one in own if one.chunk in freed]
        size_bytes = sum({one.chunk: _disk_bytes(index, one.chunk, one.chunk_bytes) for one in gone}.values())
        if not is_whole and gone:
            live_bytes = sum(_disk_bytes(index, one.chunk, one.length_bytes) for one in gone)
            size_bytes = max(size_bytes, live_bytes * inode.used_bytes // sum(one.length_bytes for one in sample))
        return Freed(size_bytes, partners, len(gone) < len(in_pools), rows)

    def _sample(self, txn: ReadTxn, inode: m.Inode) -> list[m.Extent]:
        first, end = keys.under(b"X", inode.ino)
        rows = dict(islice(txn.range(first, end), self._end_rows))
        if len(rows) == self._end_rows:
            rows.update(islice(txn.range(first, end, reverse=True), self._end_rows))
        return [records.EXTENT.decode(*row) for row in rows.items()]

    def _removed_sharers(self, txn: ReadTxn, chunk: ChunkId, ino: InodeId, count: int) -> dict[InodeId, int]:
        """The other files with this chunk that were seen, and are still there without a name."""
        seen = self._sharers.get(chunk, {})
        others = {one: extents for one, extents in seen.items() if one != ino and _is_removed(txn, one)}
        if self._remembered < _SHARERS_MAX and len(seen) < _CHUNK_SHARERS_MAX:
            self._sharers.setdefault(chunk, {})[ino] = count
            self._remembered += 1
        return others


def _is_removed(txn: ReadTxn, ino: InodeId) -> bool:
    return (inode := records.INODE.load(txn, keys.inode(ino))) is not None and not inode.nlink


def _pool_of(index: MapIndex, chunk: ChunkId) -> PoolId | None:
    return None if (group := index.groups.get(chunk_pg(chunk))) is None else group.pool


def _disk_bytes(index: MapIndex, chunk: ChunkId, size_bytes: int) -> int:
    pool = index.pools[index.groups[chunk_pg(chunk)].pool]
    return size_bytes * pool.replicas // pool.data
