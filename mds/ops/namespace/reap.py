"""REAP: remove an orphan, a bounded number of extents and extended attributes at a time.

The leader proposes it once no client has the inode open, but for silent ones that have lost it
(`mds/space/removed_files.py`).
"""

import errno
from itertools import islice

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Inode, Reap, Reaped
from shoalfs.mds.model import extents, inline, trash, usage
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def reap(txn: Txn, context: Context, request: Reap) -> Reaped:
    """An inode that no longer exists is done. Raises EBUSY if the inode still has a name, or is in the trash."""
    inode = _orphan(txn, request.ino)
    if inode is None:
        return Reaped(done=True)
    edit = extents.Edit(txn, inode, context.bounds.reaped_max)
    is_empty = edit.remove_some()
    fields = edit.settle(context.now_ns, removed=True, with_sizes=context.rules.removed_bytes)
    if is_empty:
        is_empty, fields["xattr_bytes"] = _remove_xattrs(txn, inode, context.bounds.xattrs_max)
    if not is_empty:
        inodes.store(txn, inodes.changed(inode, context.now_ns, **fields))
        if inode.is_file and context.rules.partly_reaped:
            txn.put(keys.orphan(inode.ino), inodes.PARTLY_REAPED)
        return Reaped(done=False)
    if inode.is_file:
        inline.store(txn, inode.ino, inline.load(txn, inode.ino), b"")
    elif inode.is_symlink:
        txn.delete(keys.inline(inode.ino))
    usage.removed(txn, inode, context.now_ns)
    txn.delete(keys.orphan(inode.ino))
    txn.delete(keys.inode(inode.ino))
    counters = inodes.load_counters(txn)
    counters = msgspec.structs.replace(counters, inodes=counters.inodes - 1, orphans=counters.orphans - 1)
    inodes.store_counters(txn, counters)
    return Reaped(done=True)


def _remove_xattrs(txn: Txn, inode: Inode, count_max: int) -> tuple[bool, int]:
    """Remove up to ``count_max`` extended attributes. Returns whether these were all, and the bytes of the others."""
    found, left_bytes = list(islice(txn.range(*keys.under(b"A", inode.ino)), count_max + 1)), inode.xattr_bytes
    for key, value in found[:count_max]:
        txn.delete(key)
        left_bytes -= len(keys.name_of(key)) + len(value)
    return len(found) <= count_max, left_bytes


def _orphan(txn: Txn, ino: InodeId) -> Inode | None:
    if not 0 < ino <= keys.U64_MAX:
        return None
    inode = records.INODE.load(txn, keys.inode(ino))
    if inode is not None and inode.nlink > 0:
        raise PosixError(errno.EBUSY, f"inode {ino} has {inode.nlink} links")
    if trash.row_of(txn, ino) is not None:
        raise PosixError(errno.EBUSY, f"inode {ino} is in the trash")
    return inode
