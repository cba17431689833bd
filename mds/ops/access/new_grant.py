"""Whether a grant can be given, and the grants of its name with it."""

import errno
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import KIB
from shoalfs.mds.messages.grants import (
    GRANTS_PER_NAME_MAX,
    ID_MAX,
    Grant,
    Grants,
)
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import grants
from shoalfs.mds.store import records
from shoalfs.mds.store.txn import ReadTxn

ROW_BYTES_MAX: Final = 128 * KIB


def added(txn: ReadTxn, held: tuple[Grant, ...], grant: Grant) -> Grants:
    """Replaces those of the same directory and of the same path. One with the same terms keeps its serial. Raises
    ESTALE, EINVAL, ENOSPC."""
    _check(txn, grant)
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


def _check(txn: ReadTxn, grant: Grant) -> None:
    root = inodes.load(txn, grant.root)
    if not root.nlink or not (root.ino == ROOT_INODE or root.is_marked):
        raise PosixError(errno.EINVAL, "the directory was removed, or is no realm")
    for ranges in (grant.uids, grant.gids):
        if any(one.first > one.last or grants.last_stored(one) > ID_MAX for one in ranges):
            raise PosixError(errno.EINVAL, f"a range of ids goes backwards, or beyond {ID_MAX}")
        if grants.overlap(ranges):
            raise PosixError(errno.EINVAL, "ranges of ids overlap, on the machine or in the cluster")
