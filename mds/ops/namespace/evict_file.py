"""EVICT_FILE: remove a file from a cache directory. The leader proposes it (`mds/leader/cache_eviction.py`)."""

from shoalfs.base.method import Nothing
from shoalfs.mds.messages import ROOT_CREDENTIALS, EvictFile, Inode, Unlink
from shoalfs.mds.model import mirrors, scratch, usage
from shoalfs.mds.ops.namespace.unlink import unlink
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def evict_file(txn: Txn, context: Context, request: EvictFile) -> Nothing:
    if evictable(txn, request, context.now_ns) is not None:
        removal = Unlink(ROOT_CREDENTIALS, request.parent, request.name)
        file = unlink(txn, context, removal).inode
        if context.changes is not None:
            context.changes.applied(removal, (file,))
    return Nothing()


def evictable(txn: ReadTxn, request: EvictFile, now_ns: int) -> Inode | None:
    """The file; None if it was used, replaced or removed since it was chosen, or is not in a cache any more."""
    if not 0 < request.cache <= keys.U64_MAX or not scratch.cache_bytes(txn, request.cache):
        return None
    if usage.of_directory(request.cache) not in usage.upwards(txn, request.parent) or mirrors.is_read_only(
        txn, request.parent
    ):
        return None
    entry = records.DENTRY.load(txn, keys.dentry(request.parent, request.name))
    inode = None if entry is None else records.INODE.load(txn, keys.inode(entry.ino))
    return inode if inode and not inode.is_dir and scratch.used_ns(inode, now_ns) <= request.used_ns else None
