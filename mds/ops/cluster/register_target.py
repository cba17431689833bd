"""REGISTER_TARGET: a chunkserver offers a disk.

The same disk (uuid) is the same target, in a new epoch. One that an operator removed is refused: its chunks are as old
as the removal, and the operator does not want it back.
"""

import msgspec

from shoalfs.base.errors import BadMessage, Overloaded, TargetRemoved
from shoalfs.base.ids import TargetId
from shoalfs.base.limits import TARGET_ID_MAX
from shoalfs.mds.cluster import map_store, new_groups, placement
from shoalfs.mds.cluster.map_cache import index_in
from shoalfs.mds.messages import MEDIA, RegisterTarget, Target, TargetRegistered, TargetState
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn

_UUID_BYTES = 16
_NAME_CHARACTERS_MAX = 255
REMOVED = bytes(4)  # stored forever instead of the target's number, which is never 0


def register_target(txn: Txn, context: Context, request: RegisterTarget) -> TargetRegistered:
    """The target is up, or syncing if it was down; if it was draining or out, it stays so. A new target, or one that
    came back, may make new placement groups possible. Raises TargetRemoved."""
    _check(request)
    epoch = map_store.load_epoch(txn) + 1
    before = _find(txn, request.uuid)
    counters = inodes.load_counters(txn)
    if before is None and counters.next_target > TARGET_ID_MAX:
        raise Overloaded("all target numbers have been used")
    state = _after(before) if before else TargetState.UP
    target = Target(
        id=before.id if before else TargetId(counters.next_target),
        uuid=request.uuid,
        node=request.node,
        address=request.address,
        epoch=before.epoch + 1 if before else 1,
        state=state,
        capacity_bytes=request.capacity_bytes,
        rack=request.rack,
        since_ns=before.since_ns if before and before.state is state else context.now_ns,
        owner=request.owner,
        media=before.media if before and before.media_is_set else request.media,
        media_is_set=before is not None and before.media_is_set,
    )
    map_store.store_target(txn, target)
    if before is None:
        txn.put(keys.target_uuid(request.uuid), target.id.to_bytes(4, "big"))
        inodes.store_counters(txn, msgspec.structs.replace(counters, next_target=target.id + 1))
    map_store.store_epoch(txn, epoch)
    index = index_in(txn)
    groups = new_groups.due(index) if context.rules.large_pools else placement.missing_groups(index.map)
    map_store.store_new_groups(txn, groups, epoch)
    return TargetRegistered(target, epoch)


def _after(before: Target) -> TargetState:
    if before.state is not TargetState.DOWN:
        return before.state
    return TargetState.DRAINING if before.draining else TargetState.SYNCING


def _check(request: RegisterTarget) -> None:
    if len(request.uuid) != _UUID_BYTES or request.capacity_bytes < 0:
        raise BadMessage("a target has a uuid of 16 bytes and a capacity")
    if request.media and request.media not in MEDIA:
        raise BadMessage(f"{request.media[:20]!r} is no class of targets")
    if max(len(request.node), len(request.address), len(request.rack)) > _NAME_CHARACTERS_MAX:
        raise BadMessage(f"the names of node and rack, and the address, have at most {_NAME_CHARACTERS_MAX} characters")


def _find(txn: ReadTxn, uuid: bytes) -> Target | None:
    number = txn.get(keys.target_uuid(uuid))
    if number is None:
        return None
    if number == REMOVED:
        raise TargetRemoved("this target was removed from the cluster: empty its directory to use it again")
    return records.TARGET.require(txn, keys.target(TargetId(int.from_bytes(number, "big"))))
