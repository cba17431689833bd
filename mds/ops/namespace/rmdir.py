"""RMDIR: remove an empty directory, as rmdir(2).

It becomes an orphan, because it may be the working directory of a process.

A mount with the write leases applies it locally first: `fs/pending/queue/step_effects.py` must give the same result.
"""

import errno

from shoalfs.base.errors import PosixError
from shoalfs.mds.messages import Rmdir, Unlinked
from shoalfs.mds.model import dentry
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def rmdir(txn: Txn, context: Context, request: Rmdir) -> Unlinked:
    parent = dentry.search(txn, request.who, request.parent)
    dentry.check_name(request.name)
    if request.name in dentry.DOTS:
        raise PosixError(errno.EINVAL if request.name == b"." else errno.ENOTEMPTY)
    entry = dentry.require(txn, parent, request.name)
    child = inodes.load(txn, entry.ino)
    dentry.check_remove(request.who, parent, child, directory=True)
    if child.size_bytes:
        raise PosixError(errno.ENOTEMPTY)
    inodes.store(txn, dentry.remove(txn, parent, request.name, entry, context.now_ns))
    return Unlinked(inodes.unlinked(txn, context, request.who, child, parent.ino, request.name, request.removal))
