"""REMOVE_TARGET: remove a target permanently.

Its number is never reused. If its disk returns, or is still served, it is refused, and its server drops it. With an
emptied directory it is a new target.
"""

import errno

from shoalfs.base.errors import PosixError
from shoalfs.mds.cluster import map_store
from shoalfs.mds.messages import MapChanged, RemoveTarget, TargetState
from shoalfs.mds.ops.cluster.register_target import REMOVED
from shoalfs.mds.store import keys
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def remove_target(txn: Txn, context: Context, request: RemoveTarget) -> MapChanged:
    """Remove a target from the map.

    Raises ENOENT; EBUSY while it is in service or a group names it: it may have the last copy of a chunk.
    """
    target = map_store.require_target(txn, request.target)
    held = sum(target.id in group.holders for group in map_store.load_groups(txn))
    if held:
        raise PosixError(
            errno.EBUSY,
            f"target {target.id} still holds {held} placement groups: drain it and wait until they have moved",
        )
    if target.state in (TargetState.UP, TargetState.SYNCING):
        raise PosixError(errno.EBUSY, f"target {target.id} is in service: drain it first")
    txn.delete(keys.target(target.id))
    txn.put(keys.target_uuid(target.uuid), REMOVED)
    epoch = map_store.load_epoch(txn) + 1
    map_store.store_epoch(txn, epoch)
    return MapChanged(epoch)
