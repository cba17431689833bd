"""COUNT_OPEN: count a removed file again, because a program keeps it open.

A file stops counting when it loses its last name, so that its room can be used at once. Only the leader knows that it
stays open, and proposes this. It is never refused; no cache is invalidated, because programs see no change.
"""

import msgspec

from shoalfs.base.method import Nothing
from shoalfs.mds.messages import CountOpen
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def count_open(txn: Txn, context: Context, request: CountOpen) -> Nothing:
    """Does nothing unless the inode is a regular file and an orphan."""
    if 0 < request.ino <= keys.U64_MAX and txn.get(keys.orphan(request.ino)) is not None:
        inode = inodes.load(txn, request.ino)
        if inode.is_file:
            held = msgspec.structs.replace(inode, is_held=True)
            usage.count(txn, inode, held, context.now_ns)
            records.INODE.store(txn, keys.inode(inode.ino), held)
    return Nothing()
