"""DATE_DIRECTORY: set the ctime of a directory to the present, because mounts have shown times that ran ahead of the
stored ones (`mds/leases/running_times.py`). Before cluster version 13 it sets the mtime, too."""

from shoalfs.base.method import Nothing
from shoalfs.base.versions import CHANGE_TIMES
from shoalfs.mds.messages import DateDirectory
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def date_directory(txn: Txn, context: Context, request: DateDirectory) -> Nothing:
    """Give a directory the present time. Raises ESTALE. Changes nothing but a directory that has a name."""
    inode = inodes.load(txn, request.ino)
    if inode.is_dir and inode.nlink:
        mtime_ns = inode.mtime_ns if CHANGE_TIMES.is_in(context.cluster_version) else context.now_ns
        inodes.store_changed(txn, inode, context.now_ns, mtime_ns=mtime_ns)
    return Nothing()
