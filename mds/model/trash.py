"""The trash: removed files and directories that are kept for a while. Pure.

If a retention time is set (``Upkeep.trash_retention_ms``), an inode that loses its last name keeps everything, and row
``Q`` records when that was and what the name was. Programs see the inode as removed; those that have it open go on
using it. When its time is over, or an operator purges it, it becomes an orphan and is removed after its last close. Or
it is restored: by an operator, or by a user (`mds/model/access/own_trash.py`).

Removed directories are kept, too, empty as they were. So the path of each file in a removed tree is still known, and
the tree can be restored from the top.
"""

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.base.versions import OWN_TRASH
from shoalfs.mds.messages import Credentials, Inode
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def row_of(txn: ReadTxn, ino: InodeId) -> records.TrashRow | None:
    return records.TRASH.load(txn, keys.trash(ino)) if 0 < ino <= keys.U64_MAX else None


def retention_ms(txn: ReadTxn) -> int:
    upkeep = records.UPKEEP.load(txn, keys.UPKEEP)
    return (upkeep.trash_retention_ms or 0) if upkeep is not None else 0


def remover(context: Context, who: Credentials) -> int | None:
    """The user to record for a removal by ``who``."""
    return who.uid if OWN_TRASH.is_in(context.cluster_version) else None


def keep(txn: Txn, inode: Inode, now_ns: int, parent: InodeId, name: bytes, remover_uid: int | None) -> bool:
    """Put an inode that just lost its last name into the trash. False: no retention time is set."""
    if not retention_ms(txn):
        return False
    records.TRASH.store(txn, keys.trash(inode.ino), records.TrashRow(now_ns, parent, name, remover_uid))
    txn.put(keys.trash_by_time(now_ns, inode.ino), b"")
    _count(txn, +1)
    return True


def take_out(txn: Txn, ino: InodeId, row: records.TrashRow) -> None:
    """Remove the inode's trash records. The caller decides what happens to the inode."""
    txn.delete(keys.trash(ino))
    txn.delete(keys.trash_by_time(row.deleted_ns, ino))
    _count(txn, -1)


def _count(txn: Txn, delta: int) -> None:
    counters = records.COUNTERS.require(txn, keys.COUNTERS)
    counters = msgspec.structs.replace(counters, trashed=counters.trashed + delta)
    records.COUNTERS.store(txn, keys.COUNTERS, counters)
