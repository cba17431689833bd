"""Scratch directories, whose removed files skip the trash and the mass-deletion limit, and caches among them. Pure.

Only the top of a scratch tree is marked. What counts is where a file is when it loses its last name, so a file or
directory that was moved out is protected like any other.
"""

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Inode
from shoalfs.mds.model import usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn


def covers(txn: ReadTxn, directory: InodeId) -> bool:
    """Whether the directory is in a scratch tree."""
    seen: set[InodeId] = set()
    while directory not in seen and (inode := records.INODE.load(txn, keys.inode(directory))) is not None:
        if inode.is_scratch:
            return True
        seen.add(directory)
        directory = inode.parent
    return False


def cache_bytes(txn: ReadTxn, directory: InodeId) -> int:
    """The size above which the directory's files are evicted; 0: it is no cache."""
    quota = usage.quota_of(txn, usage.of_directory(directory))
    return 0 if quota is None else quota.evict_above_bytes


def used_ns(inode: Inode, now_ns: int) -> int:
    """Return when the file was last read, written or renamed.

    An access time in the future cannot keep it in a cache.
    """
    return inode.atime_ns if inode.ctime_ns < inode.atime_ns <= now_ns else inode.ctime_ns
