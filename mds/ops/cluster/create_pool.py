"""CREATE_POOL: add a pool, which directories can then choose (mds/model/layout.py)."""

import errno
from typing import Final

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import PoolId
from shoalfs.mds.cluster import map_store, new_groups, placement, pools
from shoalfs.mds.cluster.map_cache import index_in
from shoalfs.mds.messages import CreatePool, Pool, PoolChanged
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn

POOLS_MAX: Final = 16


def create_pool(txn: Txn, context: Context, request: CreatePool) -> PoolChanged:
    """Add a pool, with its groups. Raises EINVAL, EEXIST, and ENOSPC if there are too few targets or too many pools."""
    index = index_in(txn)
    map_ = index.map
    pool = Pool(
        id=PoolId(max((pool.id for pool in map_.pools), default=0) + 1),
        name=request.name,
        replicas=request.replicas,
        min_ack=request.min_ack or pools.usual_min_ack(request.replicas, request.data),
        data=request.data,
        media=request.media,
        cost=request.cost,
    )
    pools.check(map_.pools, pool)
    if len(map_.pools) >= POOLS_MAX:
        raise PosixError(errno.ENOSPC, f"there are {POOLS_MAX} pools already, which is the most")
    placement.check_targets(map_, pool)
    grown = msgspec.structs.replace(map_, pools=(*map_.pools, pool))
    if context.rules.large_pools:
        groups = new_groups.due(index.changed(index.epoch, {pool.id: pool}, {}, {}))
    else:
        groups = placement.missing_groups(grown)
    if not any(group.pool == pool.id for group in groups):
        raise PosixError(errno.ENOSPC, "all numbers of placement groups are used")
    if not context.rules.large_pools:
        map_store.check_size(msgspec.structs.replace(grown, groups=(*map_.groups, *groups)))

    map_store.store_pool(txn, pool)
    map_store.store_new_groups(txn, groups, map_.epoch + 1)
    map_store.store_epoch(txn, map_.epoch + 1)
    return PoolChanged(pool, map_.epoch + 1)
