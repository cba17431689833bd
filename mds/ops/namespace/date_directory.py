"""DATE_DIRECTORY: set the mtime and ctime of a directory to the present, because mounts have shown times that ran ahead
of the stored ones (`mds/leases/running_times.py`)."""

from shoalfs.base.method import Nothing
from shoalfs.mds.messages import DateDirectory
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def date_directory(txn: Txn, context: Context, request: DateDirectory) -> Nothing:
    """Raises ESTALE. Changes nothing but a directory that has a name."""
    inode = inodes.load(txn, request.ino)
    if inode.is_dir and inode.nlink:
        inodes.store_changed(txn, inode, context.now_ns, mtime_ns=context.now_ns)
    return Nothing()
