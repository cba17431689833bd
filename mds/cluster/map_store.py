"""The cluster map in the store: pools, targets, placement groups, and the epoch that every change raises. Pure."""

import errno
from collections.abc import Iterable
from typing import Final

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import TargetId
from shoalfs.base.limits import CONTROL_BYTES_MAX, TARGET_ID_MAX
from shoalfs.mds.messages import ClusterMap, PlacementGroup, Pool, Target, Upkeep
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn, Txn

MAP_BYTES_MAX: Final = CONTROL_BYTES_MAX // 2  # of a map in which one command may change all groups of a pool


def load_epoch(txn: ReadTxn) -> int:
    return records.MAP_EPOCH.require(txn, keys.MAP_EPOCH).epoch


def load_map(txn: ReadTxn) -> ClusterMap:
    return ClusterMap(
        cluster_id=records.FORMAT.require(txn, keys.FORMAT).cluster_id,
        epoch=load_epoch(txn),
        pools=load_pools(txn),
        targets=load_targets(txn),
        groups=load_groups(txn),
    )


def check_size(map_: ClusterMap) -> None:
    """Raise ENOSPC if the map is too large for a command that changes all groups of a pool."""
    if len(msgspec.msgpack.encode(map_)) > MAP_BYTES_MAX:
        raise PosixError(
            errno.ENOSPC, "the pool has too many groups to change them all: create another pool and move the files"
        )


def load_pools(txn: ReadTxn) -> tuple[Pool, ...]:
    return tuple(records.POOL.decode(*row) for row in txn.range(*keys.all_of(b"P")))


def load_targets(txn: ReadTxn) -> tuple[Target, ...]:
    return tuple(records.TARGET.decode(*row) for row in txn.range(*keys.all_of(b"T")))


def require_target(txn: ReadTxn, number: TargetId) -> Target:
    """The target that a request names. Raises ENOENT."""
    target = records.TARGET.load(txn, keys.target(number)) if 0 < number <= TARGET_ID_MAX else None
    if target is None:
        raise PosixError(errno.ENOENT, f"there is no target {number}")
    return target


def load_groups(txn: ReadTxn) -> tuple[PlacementGroup, ...]:
    return tuple(records.GROUP.decode(*row) for row in txn.range(*keys.all_of(b"G")))


def load_upkeep(txn: ReadTxn) -> Upkeep:
    return records.UPKEEP.load(txn, keys.UPKEEP) or Upkeep(rebalance_paused=False, scrub_requested_ns=0)


def store_pool(txn: Txn, pool: Pool) -> None:
    records.POOL.store(txn, keys.pool(pool.id), pool)


def store_target(txn: Txn, target: Target) -> None:
    records.TARGET.store(txn, keys.target(target.id), target)


def store_group(txn: Txn, group: PlacementGroup) -> None:
    records.GROUP.store(txn, keys.group(group.id), group)


def store_new_groups(txn: Txn, groups: Iterable[PlacementGroup], epoch: int) -> None:
    for group in groups:
        store_group(txn, msgspec.structs.replace(group, epoch=epoch))


def store_epoch(txn: Txn, epoch: int) -> None:
    records.MAP_EPOCH.store(txn, keys.MAP_EPOCH, records.MapEpoch(epoch))


def store_upkeep(txn: Txn, upkeep: Upkeep) -> None:
    records.UPKEEP.store(txn, keys.UPKEEP, upkeep)
