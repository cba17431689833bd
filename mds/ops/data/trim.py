"""TRIM: remove extents that a truncation cut off, a bounded number at a time.

The leader proposes it. No client can read these bytes; only the space that the file takes changes.
"""

import msgspec

from shoalfs.base.limits import FILE_SIZE_BYTES_MAX
from shoalfs.mds.messages import NOT_CUT_OFF, Inode, Trim, Trimmed
from shoalfs.mds.model import extents, reserved
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def trim(txn: Txn, context: Context, request: Trim) -> Trimmed:
    """A file that no longer exists, or has no such extents, is done."""
    inode = records.INODE.load(txn, keys.inode(request.ino)) if 0 < request.ino <= keys.U64_MAX else None
    if inode is None or inode.cut_off_bytes == NOT_CUT_OFF:
        return Trimmed(done=True)
    return Trimmed(done=trim_some(txn, context, inode).cut_off_bytes == NOT_CUT_OFF)


def trim_some(txn: Txn, context: Context, inode: Inode) -> Inode:
    """Remove as many of the extents that were cut off as one command may. Returns the inode, which is stored."""
    edit = extents.Edit(txn, inode, context.bounds.cut_max)
    edit.uncover(FILE_SIZE_BYTES_MAX)
    trimmed = reserved.capped(msgspec.structs.replace(inode, version=inode.version + 1, **edit.settle(context.now_ns)))
    inodes.store(txn, trimmed)
    return trimmed
