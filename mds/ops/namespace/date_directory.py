"""DATE_DIRECTORY: store the times that a shared directory has shown (`mds/leases/claim_times.py`), unless it has later
ones. Before cluster version 16 the ctime becomes the present instead."""

from shoalfs.base.method import Nothing
from shoalfs.mds.messages import DateDirectory
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def date_directory(txn: Txn, context: Context, request: DateDirectory) -> Nothing:
    """Raises ESTALE. Changes nothing but a directory that has a name."""
    inode = inodes.load(txn, request.ino)
    if not (inode.is_dir and inode.nlink):
        return Nothing()
    mtime_ns, ctime_ns = request.times_ns
    if not context.rules.shown_times:
        mtime_ns = inode.mtime_ns if context.rules.claim_times else context.now_ns
        inodes.store_changed(txn, inode, context.now_ns, mtime_ns=mtime_ns)
    elif ctime_ns > inode.ctime_ns:
        inodes.store_changed(txn, inode, ctime_ns, mtime_ns=mtime_ns)
    return Nothing()
