"""COUNT_OPEN: count a removed file again because a program keeps it open, or stop that after its last close.

That close also ends what fallocate has reserved for a file, with a name or without.

A file stops counting when it loses its last name, so that its room can be used at once. Only the leader knows that it
stays open, and proposes this. It is never refused; no cache is invalidated, because programs see no change.
"""

from msgspec.structs import replace

from shoalfs.base.method import Nothing
from shoalfs.mds.messages import CountOpen
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import trash
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def count_open(txn: Txn, context: Context, request: CountOpen) -> Nothing:
    """Does nothing unless the inode is a regular file without a name; before cluster version 16, an orphan."""
    ino, is_strict = request.ino, context.rules.strict_quotas
    if not 0 < ino <= keys.U64_MAX:
        return Nothing()
    if request.is_closed:
        if (inode := records.INODE.load(txn, keys.inode(ino))) is not None and inode.counts_until_close:
            version = inode.version + (inode.reserved is not None)
            inodes.store(txn, replace(inode, version=version, is_held=False, reserved=None), context.now_ns)
        txn.delete(keys.held(ino))
    elif txn.get(keys.orphan(ino)) is not None or (is_strict and trash.row_of(txn, ino) is not None):
        inode = inodes.load(txn, ino)
        if inode.is_file:
            inodes.store(txn, replace(inode, is_held=True), context.now_ns)
    return Nothing()
