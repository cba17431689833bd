"""Which pools and files take space on the same targets. Pure."""

from collections.abc import Collection
from itertools import chain, islice
from typing import Final

from shoalfs.base.ids import PoolId, TargetId, chunk_pg
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_END_ROWS: Final = 4


def targets_of(index: MapIndex, pools: Collection[PoolId]) -> set[TargetId]:
    known = [pool for pool in index.pools.values() if pool.id in pools]
    return {number for pool in known for number, target in index.targets.items() if pool.uses(target)}


def pools_on(index: MapIndex, targets: Collection[TargetId]) -> set[PoolId]:
    return {pool.id for pool in index.pools.values() if any(pool.uses(index.targets[t]) for t in targets)}


def pools_of_file(txn: ReadTxn, index: MapIndex, inode: m.Inode) -> frozenset[PoolId]:
    """Where its chunks are, judged by its first and last extents: a move leaves ``inode.pool`` as it was. Those
    between them may be of later writes, which go to that pool."""
    if not inode.extents:
        return frozenset()
    if len(index.pools) == 1:
        return frozenset(index.pools)
    first, end = keys.under(b"X", inode.ino)
    last_rows = islice(txn.range(first, end, reverse=True), _END_ROWS) if inode.extents > _END_ROWS else ()
    found = (records.EXTENT.decode(*row) for row in chain(islice(txn.range(first, end), _END_ROWS), last_rows))
    groups = (index.groups.get(chunk_pg(extent.chunk)) for extent in found)
    pools = frozenset(group.pool if group else inode.pool for group in groups)
    return pools | {inode.pool} if inode.extents > 2 * _END_ROWS else pools
