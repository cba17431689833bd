"""NOTE_READS: update the access times of files that programs have read.

The leader proposes it for the mounts.
"""

import msgspec

from shoalfs.base.errors import BadMessage
from shoalfs.base.limits import READS_NOTED_MAX, TIME_NS_MAX
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import NoteReads, ReadFile
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def note_reads(txn: Txn, context: Context, request: NoteReads) -> Nothing:
    """Versions stay and leases are not recalled: a client that has cached an inode keeps the older time for a while."""
    if len(request.reads) > READS_NOTED_MAX:
        raise BadMessage(f"at most {READS_NOTED_MAX} reads are noted at a time")
    for read in request.reads:
        if is_news(txn, read):
            inode = inodes.load(txn, read.ino)
            inodes.store(txn, msgspec.structs.replace(inode, atime_ns=min(read.at_ns, context.now_ns)))
    return Nothing()


def is_news(txn: ReadTxn, read: ReadFile) -> bool:
    """Whether a read should update the file's access time.

    It should not if the file was removed, or if the time was set after the reader's mount fetched it. In a cache
    directory every read counts.
    """
    if not 0 < read.ino <= keys.U64_MAX or not read.before_ns < read.at_ns <= TIME_NS_MAX:
        return False
    inode = records.INODE.load(txn, keys.inode(read.ino))
    return inode is not None and (inode.in_cache or inode.atime_ns == read.before_ns)
