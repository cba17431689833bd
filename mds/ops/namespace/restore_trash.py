"""RESTORE_TRASH: give a removed file or directory a name again. It keeps everything except its other hard links."""

import errno

from shoalfs.base.errors import PosixError
from shoalfs.mds.messages import ROOT_CREDENTIALS, Entry, Link, RestoreTrash
from shoalfs.mds.model import dentry, quota, trash
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import realm
from shoalfs.mds.ops.namespace import make_entry
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def restore_trash(txn: Txn, context: Context, request: RestoreTrash) -> Entry:
    """Raises ENOENT if the inode is not in the trash or its directory no longer exists, and what mkdir(2) raises for
    the name, and EDQUOT."""
    row = trash.row_of(txn, request.ino)
    if row is None:
        raise PosixError(errno.ENOENT, f"inode {request.ino} is not in the trash")
    inode = inodes.load(txn, request.ino)
    place = (request.parent, request.name) if request.parent else (row.parent, row.name)
    try:
        parent = make_entry.check_new(txn, ROOT_CREDENTIALS, *place, subdirectory=inode.is_dir)
    except PosixError as error:
        if error.errno == errno.ESTALE:
            raise PosixError(errno.ENOENT, "the directory that it was in is gone") from error
        raise
    nlink = 2 if inode.is_dir else 1
    restored = inodes.changed(inode, context.now_ns, nlink=nlink, parent=parent.ino, realm=realm.within(parent, inode))
    quota.check(txn, context, (inode, restored))
    trash.take_out(txn, inode.ino, row)
    inodes.store(txn, restored)
    inodes.store(txn, dentry.insert(txn, parent, place[1], restored, context.now_ns, context.cluster_version))
    if context.changes is not None:
        context.changes.applied(Link(ROOT_CREDENTIALS, inode.ino, *place), (restored,))
    return Entry(restored)
