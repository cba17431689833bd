"""Realms: how an inode, which does not know its names, says below which granted directory it is. Pure.

A directory becomes the *root* of a realm when it is first granted, and stays one: its ``realm`` is its own number.
Every other inode has the realm of its directories, 0 outside of all. New inodes inherit it, and no name moves or is
linked from one realm to another. Realms nest: one lies in the realm of its root's parent.

While a root is not ``is_marked``, inodes below it may still have the realm that they had before. It gets no grant until
then (mds/ops/access/mark_realm.py).
"""

import errno
from collections.abc import Iterator

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.mds.messages import Inode
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn


def is_root(inode: Inode) -> bool:
    return inode.realm == inode.ino


def within(directory: Inode, inode: Inode) -> InodeId:
    """The realm that ``inode`` has to have with a name in ``directory``."""
    return inode.ino if is_root(inode) else directory.realm


def check_same(one: Inode, other: Inode) -> None:
    """Raise EXDEV if two inodes are in different realms. Programs then copy, as between two filesystems."""
    if one.realm != other.realm:
        raise PosixError(errno.EXDEV, "a name cannot enter or leave a directory that was granted")


def enclosing(txn: ReadTxn, realm: InodeId) -> Iterator[InodeId]:
    """The roots of this realm and of those around it, the nearest first, and last the root directory. Reads a record
    only if the caller goes on."""
    seen = set()
    while realm and realm not in seen:
        yield realm
        seen.add(realm)
        root = records.INODE.load(txn, keys.inode(realm))
        parent = None if root is None else records.INODE.load(txn, keys.inode(root.parent))
        realm = InodeId(0) if parent is None else parent.realm
    yield ROOT_INODE
