"""In which directory a file counts: its ``parent``. Pure.

Of the directories that have a name for the file it is the one with the lowest number, so it depends on the names alone,
and not on their history. To find the next one when a name goes, a file with several names has a row ``H`` for each of
their directories.

A file without a name has the nearest directory with a quota that was above its last one, or 0: its own directory may be
removed while it is still open.

A **quota tree** is a directory with a quota and all below it, except other such trees; the rest is one, too. A file
gets no name in a second tree, as with project quotas of XFS: it would take no room there until its first name goes, and
a removal cannot be refused.
"""

import errno
from itertools import islice
from typing import Final

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Inode
from shoalfs.mds.model import usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context, Quotas
from shoalfs.mds.store.txn import ReadTxn, Txn

NOWHERE: Final = InodeId(0)


def parent_after(txn: ReadTxn, inode: Inode, *, lost: InodeId = NOWHERE, gained: InodeId = NOWHERE) -> InodeId:
    """The inode's parent once it has lost a name in one directory, gained one in another, or both."""
    if inode.is_dir:
        return gained or inode.parent
    if inode.nlink <= bool(lost):
        return gained or nearest_limited(txn, lost)
    parent = inode.parent
    if lost == parent != gained and _names(txn, inode.ino, lost) <= 1:
        parent = next((other for other in _first_directories(txn, inode.ino) if other != lost), parent)
    return min(parent, gained or parent)


def move(txn: Txn, inode: Inode, *, lost: InodeId = NOWHERE, gained: InodeId = NOWHERE) -> InodeId:
    """As :func:`parent_after`, and change the rows ``H``. The caller stores the inode."""
    parent = parent_after(txn, inode, lost=lost, gained=gained)
    nlink = inode.nlink + bool(gained) - bool(lost)
    if inode.is_dir or lost == gained or max(inode.nlink, nlink) < 2:
        return parent
    if nlink < 2:
        for directory in _first_directories(txn, inode.ino):
            txn.delete(keys.links(inode.ino, directory))
        return parent
    if inode.nlink < 2:
        count(txn, inode.ino, inode.parent, 1)
    for directory, more in ((lost, -1), (gained, 1)):
        if directory:
            count(txn, inode.ino, directory, more)
    return parent


def count(txn: Txn, ino: InodeId, directory: InodeId, more: int) -> None:
    """The file has this many additional names in the directory."""
    names = _names(txn, ino, directory) + more
    if names > 0:
        records.LINKS.store(txn, keys.links(ino, directory), records.Links(names))
    else:
        txn.delete(keys.links(ino, directory))


def nearest_limited(txn: ReadTxn, directory: InodeId) -> InodeId:
    """The directory, or the first above it, that has a quota; NOWHERE if none has."""
    for key in usage.upwards(txn, directory) if usage.has_quotas(txn) else ():
        if usage.quota_of(txn, key) is not None:
            return InodeId(keys.account_of(key)[1])
    return NOWHERE


def quota_tree(txn: ReadTxn, directory: InodeId) -> InodeId:
    """As :func:`nearest_limited`, without caches: package managers link their files into environments."""
    for key in usage.upwards(txn, directory) if usage.has_quotas(txn) else ():
        if (quota := usage.quota_of(txn, key)) is not None and not quota.evict_above_bytes:
            return InodeId(keys.account_of(key)[1])
    return NOWHERE


def check_same_tree(txn: ReadTxn, context: Context, one: InodeId, other: InodeId) -> None:
    """Raise EXDEV unless one file may have names in both directories. For a step, its mount has checked that."""
    is_checked = one != other and context.quotas is Quotas.STRICT and context.rules.strict_quotas
    if is_checked and quota_tree(txn, one) != quota_tree(txn, other):
        raise PosixError(errno.EXDEV, "a hard link cannot cross the border of a directory with a quota: copy the file")


def _names(txn: ReadTxn, ino: InodeId, directory: InodeId) -> int:
    row = records.LINKS.load(txn, keys.links(ino, directory))
    return 0 if row is None else row.names


def _first_directories(txn: ReadTxn, ino: InodeId) -> list[InodeId]:
    return [InodeId(keys.second_field(key)) for key, _ in islice(txn.range(*keys.under(b"H", ino)), 2)]
