"""Who may take snapshots without being an operator, and SET_USER_SNAPSHOTS, which says how many and for how long."""

import errno

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.method import Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.history import charges
from shoalfs.mds.model.history.coverage import History, load_state, user_rules
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def set_user_snapshots(txn: Txn, context: Context, request: m.UserRules) -> Nothing:
    """A shorter life holds for the snapshots that exist, too; a lower count does not. Raises EINVAL."""
    if not 0 <= request.count <= m.OWN_SNAPSHOTS_MAX or not 0 < request.life_s <= m.USER_LIFE_S_MAX:
        raise PosixError(errno.EINVAL, f"a user has at most {m.OWN_SNAPSHOTS_MAX} snapshots, for at most a year")
    records.HISTORY.store(txn, keys.HISTORY, replace(load_state(txn), user_rules=request))
    return Nothing()


def check_user(txn: ReadTxn, history: History, request: m.CreateSnapshot, now_ns: int) -> None:
    """Raise EPERM, EMLINK, EBUSY or EDQUOT unless the request's owner may have this snapshot."""
    assert request.owner is not None
    rules, root = user_rules(txn), inodes.load(txn, request.root)
    if not rules.count:
        raise PosixError(errno.EPERM, "only operators take snapshots in this cluster: ask one")
    if not inodes.is_id(request.owner) or request.owner not in (0, root.uid):
        raise PosixError(errno.EPERM, "the directory is not yours: ask its owner, or an operator")
    name = m.user_name(request.name, request.owner)
    stored = charges.of_owner(txn, request.owner)
    # One of the same name is pending, and is replaced by this repetition of its request.
    living = [one for one in stored if one.state is not m.SnapshotState.REMOVED and one.name != name]
    if len(living) >= rules.count:
        text = f"a user can have {rules.count} snapshots in the whole cluster"
        raise PosixError(errno.EMLINK, f"{text}: remove one (`shoal snapshot list`)")
    replaced = sum(one.state is not m.SnapshotState.REMOVED for one in stored) - len(living)
    if history.of_users.bit_count() - replaced >= m.USER_SNAPSHOTS_MAX:
        limit = f"the cluster has reached its limit of {m.USER_SNAPSHOTS_MAX} user snapshots"
        raise PosixError(errno.EMLINK, f"{limit}: remove one of yours, or ask an operator to remove some")
    if len(stored) >= 2 * rules.count:  # the sweep sets the pace of a loop
        raise PosixError(errno.EBUSY, "your removed snapshots are not cleared away yet: try again in a minute")
    charges.check_room(txn, living, request.owner, root, now_ns)
