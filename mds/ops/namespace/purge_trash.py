"""PURGE_TRASH: remove inodes from the trash, which makes them orphans."""

from shoalfs.base.errors import BadMessage
from shoalfs.base.limits import TRASH_LIST_MAX
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import PurgeTrash
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import trash
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def purge_trash(txn: Txn, context: Context, request: PurgeTrash) -> Nothing:
    if len(request.inos) > TRASH_LIST_MAX:
        raise BadMessage(f"at most {TRASH_LIST_MAX} are purged at a time")
    for ino in dict.fromkeys(request.inos):
        row = trash.row_of(txn, ino)
        if row is not None:
            trash.take_out(txn, ino, row)
            inodes.add_orphan(txn, inodes.load(txn, ino))
    return Nothing()
