"""CHANGE_GROUP and SETTLE_GROUP: move a placement group in two steps, between which its chunks are copied.

CHANGE_GROUP adds the new members; the old ones stay readable. Once the leader has seen every chunk on every member,
SETTLE_GROUP removes the old ones. After a crash in between, the group can be read from all of them. Both refuse a
decision that was made before the group's last change, by its epoch.
"""

import errno

import msgspec

from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.ids import PG_MAX, PgId
from shoalfs.base.limits import TARGET_ID_MAX
from shoalfs.mds.cluster import map_store
from shoalfs.mds.messages import ChangeGroup, MapChanged, PlacementGroup, SettleGroup, TargetState
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def change_group(txn: Txn, context: Context, request: ChangeGroup) -> MapChanged:
    """Give a group new members; the outgoing ones stay until it is settled.

    Raises ENOENT, EAGAIN (the group has changed since), BadMessage, and EINVAL for a new member that takes no new data.
    In an erasure-coded pool, a target with fragments of the group keeps its index.
    """
    group = _as_expected(txn, request.group, request.epoch)
    members = request.targets
    pool = records.POOL.require(txn, keys.pool(group.pool))
    if len(set(members)) != len(members) or len(members) not in (len(group.targets), pool.replicas):
        raise BadMessage(f"group {group.id} needs {pool.replicas} different targets")
    for member in sorted(set(members) - set(group.targets)):
        target = records.TARGET.load(txn, keys.target(member)) if 0 < member <= TARGET_ID_MAX else None
        if target is None or target.state not in (TargetState.UP, TargetState.SYNCING):
            raise PosixError(errno.EINVAL, f"target {member} cannot join group {group.id}: it is not up")
    epoch = map_store.load_epoch(txn) + 1
    leaving = tuple(target for target in group.holders if target not in members)
    places: tuple[int, ...] = ()
    if pool.data > 1:
        places = tuple(group.place(target) for target in leaving)
        if any(members.index(target) != group.place(target) for target in set(members) & set(group.holders)):
            raise BadMessage(
                f"group {group.id} stores fragments: a target that stays or comes back must keep its place"
            )
    changed = msgspec.structs.replace(group, targets=members, leaving=leaving, leaving_places=places, epoch=epoch)
    map_store.store_group(txn, changed)
    map_store.store_epoch(txn, epoch)
    return MapChanged(epoch)


def settle_group(txn: Txn, context: Context, request: SettleGroup) -> MapChanged:
    """Remove the outgoing members of a group, except those that are ``kept``.

    Raises ENOENT, EAGAIN. If no outgoing member can be removed, nothing changes.
    """
    group = _as_expected(txn, request.group, request.epoch)
    epoch = map_store.load_epoch(txn)
    kept = tuple(target for target in group.leaving if target in request.kept)
    if kept == group.leaving:
        return MapChanged(epoch)
    places = tuple(group.place(target) for target in kept) if group.leaving_places else ()
    map_store.store_group(txn, msgspec.structs.replace(group, leaving=kept, leaving_places=places))
    map_store.store_epoch(txn, epoch + 1)
    return MapChanged(epoch + 1)


def _as_expected(txn: ReadTxn, number: PgId, epoch: int) -> PlacementGroup:
    group = records.GROUP.load(txn, keys.group(number)) if 0 < number <= PG_MAX else None
    if group is None:
        raise PosixError(errno.ENOENT, f"there is no placement group {number}")
    if group.epoch != epoch:
        raise PosixError(errno.EAGAIN, f"group {number} has changed: it is of epoch {group.epoch}, not {epoch}")
    return group
