"""NOTE_READS: update the access times of files that programs have read, and the uses of those that can expire.

The leader proposes it for the mounts.
"""

import msgspec

from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import READS_NOTED_MAX, TIME_NS_MAX
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import Inode, NoteReads, ReadFile, used_ns
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def note_reads(txn: Txn, context: Context, request: NoteReads) -> Nothing:
    """Versions stay and leases are not recalled: a client that has cached an inode keeps the older time for a while."""
    if max(len(request.reads), len(request.used)) > READS_NOTED_MAX:
        raise BadMessage(f"at most {READS_NOTED_MAX} reads are noted at a time")
    for read in request.reads:
        if is_news(txn, read):
            inode = inodes.load(txn, read.ino)
            inodes.store(txn, msgspec.structs.replace(inode, atime_ns=min(read.at_ns, context.now_ns)))
    for ino in request.used:
        if (file := _watched(txn, ino)) is not None:
            inodes.store(txn, msgspec.structs.replace(file, watched_ns=context.now_ns))
    return Nothing()


def is_new_use(txn: ReadTxn, ino: InodeId, before_ns: int) -> bool:
    """Whether the file is watched, and its last known use is not later than ``before_ns``."""
    return (file := _watched(txn, ino)) is not None and used_ns(file) <= before_ns


def _watched(txn: ReadTxn, ino: InodeId) -> Inode | None:
    inode = records.INODE.load(txn, keys.inode(ino)) if 0 < ino <= keys.U64_MAX else None
    return inode if inode is not None and inode.watched_ns and inode.nlink and inode.is_file else None


def is_news(txn: ReadTxn, read: ReadFile) -> bool:
    """Whether a read should update the file's access time.

    It should not if the file was removed, or if the time was set after the reader's mount fetched it. In a cache
    directory every read counts.
    """
    if not 0 < read.ino <= keys.U64_MAX or not read.before_ns < read.at_ns <= TIME_NS_MAX:
        return False
    inode = records.INODE.load(txn, keys.inode(read.ino))
    return inode is not None and (inode.in_cache or inode.atime_ns == read.before_ns)
