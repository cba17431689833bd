"""MARK_REALM: one step in making a directory the root of a realm (mds/model/access/realm.py).

An operator's command walks the tree and sends the names. Whatever it sends, and whatever was renamed since, an inode
only ever gets the realm of the directories that have all its names. Programs see no change.
"""

import errno
from collections import defaultdict

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import Inode
from shoalfs.mds.messages.grants import MarkRealm
from shoalfs.mds.model import dentry
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import realm
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def mark_realm(txn: Txn, context: Context, request: MarkRealm) -> Nothing:
    """Names that are gone are skipped. Raises ESTALE, ENOTDIR, EINVAL."""
    root = inodes.load(txn, request.root)
    if not root.is_dir:
        raise PosixError(errno.ENOTDIR)
    if root.ino == ROOT_INODE:
        raise PosixError(errno.EINVAL, "the root directory is granted without a realm")
    for _, name in request.names:
        dentry.check_name(name)
    if not realm.is_root(root) or (request.is_last and not root.is_marked):
        _store(txn, root, realm=root.ino, is_marked=request.is_last)
    for ino, realms in _realms_of_names(txn, request).items():
        inode = inodes.load(txn, ino)
        has_all_names = inode.is_dir or len(realms) == inode.nlink
        if has_all_names and len(set(realms)) == 1 and not realm.is_root(inode) and inode.realm != realms[0]:
            _store(txn, inode, realm=realms[0])
    return Nothing()


def _realms_of_names(txn: ReadTxn, request: MarkRealm) -> dict[InodeId, list[InodeId]]:
    """For each inode that is named, the realm of the directory of each of these names."""
    found = defaultdict(list)
    for parent, name in dict.fromkeys(request.names):
        directory = records.INODE.load(txn, keys.inode(parent)) if 0 < parent <= keys.U64_MAX else None
        entry = None if directory is None else dentry.find(txn, directory, name)
        if directory is not None and entry is not None and txn.get(keys.inode(entry.ino)) is not None:
            found[entry.ino].append(directory.realm)
    return found


def _store(txn: Txn, inode: Inode, **fields: object) -> None:
    inodes.store(txn, msgspec.structs.replace(inode, version=inode.version + 1, **fields))
