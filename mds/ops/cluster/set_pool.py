"""SET_POOL and REMOVE_POOL: change or remove a pool.

A new number of replicas changes the size of all groups of the pool: in a small cluster in the same step, in a large one
by the leader's later CHANGE_GROUPs. Re-replication fills new members. Removed members are outgoing: they are read from
until the leader has seen all chunks on every other member, and their copies are deleted after the grace period. So no
chunk has fewer copies than before until the others are complete.

Removing a pool takes two steps, because no operation may scan all inodes to find out whether one uses the pool.
SET_POOL closes the pool: no directory can choose it, and new files in directories that had chosen it go to the root's
pool. So the inodes that use the pool only become fewer. If the caller then scans all inodes, in any order, and none
uses it, it sends REMOVE_POOL. The closing epoch in it shows that the pool was not reopened since. REMOVE_POOL checks
what inodes cannot show: that no group of the pool has a chunk that is in use or still to be deleted.
"""

import errno
from typing import Final

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import CHUNK_SEQUENCE_MAX, chunk_id
from shoalfs.mds.cluster import map_store, new_groups, placement, pools
from shoalfs.mds.cluster.map_cache import index_in
from shoalfs.mds.messages import ClusterMap, MapChanged, PlacementGroup, Pool, PoolChanged, RemovePool, SetPool
from shoalfs.mds.store import keys
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn

_WAITING: Final = "still to be deleted: try again when `shoal gc status` shows that none waits"


def set_pool(txn: Txn, context: Context, request: SetPool) -> PoolChanged:
    """Change a pool's settings.

    Raises ENOENT, EINVAL, EEXIST, and ENOSPC if there are too few targets for more replicas. If nothing changes, the
    map keeps its epoch.
    """
    pool = named(txn, request.name)
    epoch = map_store.load_epoch(txn)
    if request.adds_groups and context.rules.large_pools:
        return PoolChanged(pool, _add_groups(txn, epoch))
    replicas = pool.replicas if request.replicas is None else request.replicas
    if replicas != pool.replicas and pool.data > 1:
        raise PosixError(
            errno.EINVAL,
            f"pool {pool.name} is of {pool.redundancy}, which cannot be changed: "
            "make another pool and copy the files to a directory of it",
        )
    changed = msgspec.structs.replace(
        pool,
        name=pool.name if request.new_name is None else request.new_name,
        replicas=replicas,
        min_ack=min(pool.min_ack, replicas) if request.min_ack is None else request.min_ack,
        closing_epoch=_closing_epoch(pool, request.closing, epoch + 1),
        media=pool.media if request.media is None else request.media,
        cost=pool.cost if request.cost is None else request.cost,
    )
    if changed == pool:
        return PoolChanged(pool, epoch)
    index = index_in(txn)
    map_ = index.map
    pools.check([other for other in map_.pools if other.id != pool.id], changed)
    if changed.media != pool.media:
        placement.check_targets(map_, changed)
    is_large = context.rules.large_pools and len(index.targets) > new_groups.SMALL_POOL_TARGETS_MAX
    if changed.replicas != pool.replicas and not is_large:
        _resize(txn, map_, changed, epoch + 1)
    elif changed.replicas != pool.replicas:
        placement.check_targets(map_, changed)
    if changed.min_ack > pool.min_ack and (is_large or changed.replicas == pool.replicas):
        _check_min_ack(changed, min(index.sizes_in(pool.id), default=changed.replicas))
    map_store.store_pool(txn, changed)
    map_store.store_epoch(txn, epoch + 1)
    return PoolChanged(changed, epoch + 1)


def _check_min_ack(pool: Pool, members_min: int) -> None:
    """Raise EINVAL if a group has fewer members than must acknowledge a chunk: nothing could be written to it."""
    if members_min < pool.min_ack:
        raise PosixError(
            errno.EINVAL,
            f"groups of pool {pool.name} have {members_min} members: raise the replicas first, and min_ack when "
            "`shoal rebalance status` shows that no group moves",
        )


def _add_groups(txn: Txn, epoch: int) -> int:
    """Add the groups that are due, and return the map's epoch afterwards."""
    groups = new_groups.due(index_in(txn))
    if not groups:
        return epoch
    map_store.store_new_groups(txn, groups, epoch + 1)
    map_store.store_epoch(txn, epoch + 1)
    return epoch + 1


def _closing_epoch(pool: Pool, closing: bool | None, epoch: int) -> int:
    if closing is None:
        return pool.closing_epoch
    return (pool.closing_epoch or epoch) if closing else 0


def _resize(txn: Txn, map_: ClusterMap, pool: Pool, epoch: int) -> None:
    """Give every group of the pool as many members as the pool now has replicas."""
    placement.check_targets(map_, pool)
    roster = placement.Roster.of(map_, pool)
    changed: dict[int, PlacementGroup] = {}
    for group in map_.groups:
        if group.pool != pool.id:
            continue
        members = placement.resized(roster, group, pool)
        roster.moved(group.targets, members)
        leaving = tuple(target for target in group.holders if target not in members)
        changed[group.id] = msgspec.structs.replace(group, targets=members, leaving=leaving, epoch=epoch)
    groups = tuple(changed.get(group.id, group) for group in map_.groups)
    map_store.check_size(msgspec.structs.replace(map_, groups=groups))
    for group in changed.values():
        map_store.store_group(txn, group)


def remove_pool(txn: Txn, context: Context, request: RemovePool) -> MapChanged:
    """Remove a pool and its groups.

    Raises ENOENT; EAGAIN unless the pool is closing since this epoch; EBUSY while one of its groups has a chunk.
    """
    pool = named(txn, request.name)
    if not pool.closing_epoch or pool.closing_epoch != request.closing_epoch:
        raise PosixError(errno.EAGAIN, f"pool {pool.name} was opened again while its use was checked: try again")
    groups = [group for group in map_store.load_groups(txn) if group.pool == pool.id]
    for group in groups:
        for what, row in (("used by files or snapshots", keys.chunk_use), (_WAITING, keys.garbage)):
            first, last = row(chunk_id(group.id, 1)), row(chunk_id(group.id, CHUNK_SEQUENCE_MAX))
            if next(iter(txn.range(first, last + b"\0")), None) is not None:
                raise PosixError(errno.EBUSY, f"pool {pool.name} has chunks that are {what}")
    for group in groups:
        txn.delete(keys.group(group.id))
    txn.delete(keys.pool(pool.id))
    epoch = map_store.load_epoch(txn) + 1
    map_store.store_epoch(txn, epoch)
    return MapChanged(epoch)


def named(txn: ReadTxn, name: str) -> Pool:
    """The pool of this name. Raises ENOENT."""
    for pool in map_store.load_pools(txn):
        if pool.name == name:
            return pool
    raise PosixError(errno.ENOENT, f"there is no pool {name}")
