"""CHANGE_GRANTS: give or withdraw grants of one name, set whether names without any are refused, or name the
networks for cleartext.

Only the leader proposes this, because it adds the key, and ends the sessions that the change concerns. A request that
changes nothing writes nothing.
"""

import errno
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import KIB
from shoalfs.base.method import Nothing
from shoalfs.mds.messages.grants import (
    GRANTS_PER_NAME_MAX,
    ID_MAX,
    PERMIT_KEY_BYTES,
    ChangeGrants,
    Grant,
    Grants,
    Withdraw,
)
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import grants
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn

_NAME_BYTES_MAX: Final = 255
ROW_BYTES_MAX: Final = 128 * KIB


def change_grants(txn: Txn, context: Context, request: ChangeGrants) -> Nothing:
    """Apply a change of one name's grants, or of the policy.

    Raises BadMessage; ESTALE, EINVAL and ENOSPC for a grant that cannot be given.
    """
    if len(request.key) != PERMIT_KEY_BYTES or (request.allow and request.withdraw):
        raise BadMessage("a change of grants has a key, and gives or withdraws")
    policy = grants.load_policy(txn)
    changed = policy if request.enforce is None else replace(policy, is_enforced=request.enforce)
    if request.cleartext_networks is not None and context.rules.cleartext:
        changed = replace(changed, cleartext_networks=request.cleartext_networks)
    has_changed = _change_name(txn, request, policy.changes + 1)
    if has_changed or changed != policy:
        changed = replace(changed, key=policy.key or request.key, changes=policy.changes + 1)
        records.GRANT_POLICY.store(txn, keys.GRANT_POLICY, changed)
    return Nothing()


def _change_name(txn: Txn, request: ChangeGrants, serial: int) -> bool:
    change = request.allow or request.withdraw
    if change is None:
        return False
    if not change.name.isprintable() or len(change.name.encode()) > _NAME_BYTES_MAX:
        raise PosixError(errno.EINVAL, "that is no name of a certificate")
    key = keys.grants(change.name)
    before = records.GRANTS.load(txn, key)
    held = () if before is None else before.grants
    if isinstance(change, Withdraw):
        after = None if change.forgets else Grants(tuple(one for one in held if one.root not in change.roots))
    else:
        after = _with_grant(txn, held, replace(change.grant, serial=serial))
    if after is None:
        txn.delete(key)
    elif after != before:
        records.GRANTS.store(txn, key, after)
    return after != before


def _with_grant(txn: ReadTxn, held: tuple[Grant, ...], grant: Grant) -> Grants:
    """The grants of a name with one more, which replaces those of the same directory and of the same path.

    One with the same terms keeps its serial. Raises ESTALE, EINVAL, ENOSPC.
    """
    _check_grant(txn, grant)
    for one in held:
        if replace(one, serial=0, path=b"") == replace(grant, serial=0, path=b""):
            grant = replace(grant, serial=one.serial)
    others = (one for one in held if one.root != grant.root and one.path != grant.path)
    after = Grants(tuple(sorted((*others, grant), key=lambda one: one.path)))
    if len(after.grants) > GRANTS_PER_NAME_MAX or len(records.GRANTS.encode(after)) > ROW_BYTES_MAX:
        raise PosixError(
            errno.ENOSPC, f"a name has at most {GRANTS_PER_NAME_MAX} grants, of {ROW_BYTES_MAX // KIB} KiB together"
        )
    return after


def _check_grant(txn: ReadTxn, grant: Grant) -> None:
    root = inodes.load(txn, grant.root)
    if not root.nlink or not (root.ino == ROOT_INODE or root.is_marked):
        raise PosixError(errno.EINVAL, "the directory was removed, or is no realm")
    for ranges in (grant.uids, grant.gids):
        if any(one.first > one.last or grants.last_stored(one) > ID_MAX for one in ranges):
            raise PosixError(errno.EINVAL, f"a range of ids goes backwards, or beyond {ID_MAX}")
        if grants.overlap(ranges):
            raise PosixError(errno.EINVAL, "ranges of ids overlap, on the machine or in the cluster")
