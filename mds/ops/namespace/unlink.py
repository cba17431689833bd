"""UNLINK: remove a name of anything but a directory, as unlink(2).

A mount with the write leases applies it locally first: `fs/pending/queue/step_effects.py` must give the same result.
So must `mds/ops/namespace/file_run.py`.
"""

import errno

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.mds.messages import Unlink, Unlinked
from shoalfs.mds.model import dentry
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def unlink(txn: Txn, context: Context, request: Unlink) -> Unlinked:
    parent = dentry.search(txn, request.who, request.parent)
    dentry.check_name(request.name)
    if request.name in dentry.DOTS:
        raise PosixError(errno.EISDIR)
    entry = dentry.require(txn, parent, request.name)
    child = inodes.load(txn, entry.ino)
    dentry.check_remove(request.who, parent, child, directory=False)
    inodes.store(txn, dentry.remove(txn, parent, request.name, entry, context.now_ns))
    if request.stays_open and child.is_file and child.nlink == 1:
        child = replace(child, is_held=True)
    return Unlinked(inodes.unlinked(txn, context, request.who, child, parent.ino, request.name, request.removal))
