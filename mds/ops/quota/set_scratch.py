"""SET_SCRATCH: make a directory a scratch directory, a bounded cache, or an ordinary one (`mds/model/scratch.py`).

The size of a cache is in its quota. The hard limit lies a tenth above, and holds when writers outrun the eviction.
"""

import errno

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.limits import MIB
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import LIMIT_MAX, Account, AccountKind, Limits, Quota, ScratchRule, SetScratch
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import quota as quotas
from shoalfs.mds.model import scratch, usage
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def set_scratch(txn: Txn, context: Context, request: SetScratch) -> Nothing:
    """Mark or unmark a directory as scratch, or as a cache. An ordinary directory has no rule.

    Raises EINVAL, ESTALE, ENOTDIR, ENOENT, and ENOTEMPTY, so that a mistyped path evicts no files.
    """
    key, size_bytes = quotas.key_of(txn, Account(AccountKind.DIRECTORY, request.ino)), request.evict_above_bytes
    directory = inodes.load(txn, request.ino)
    quota = usage.quota_of(txn, key) or Quota(Limits())
    if size_bytes and not (request.is_scratch and MIB <= size_bytes <= LIMIT_MAX // 2):
        raise PosixError(errno.EINVAL, "a cache is a scratch directory of 1 MiB to 2 EiB")
    if size_bytes and directory.size_bytes and not quota.evict_above_bytes:
        raise PosixError(errno.ENOTEMPTY, "only an empty directory can become a cache")
    if size_bytes or quota.evict_above_bytes:
        limits = replace(quota.limits, size_bytes=size_bytes * 11 // 10 or None, soft_size_bytes=None)
        if size_bytes or (limits.files, limits.soft_files) != (None, None):
            usage.put_quota(txn, key, replace(quota, limits=limits, evict_above_bytes=size_bytes), context.now_ns)
        else:
            usage.drop_quota(txn, key)
    in_cache = bool(size_bytes) or (directory.in_cache and not quota.evict_above_bytes)
    fields = {"is_scratch": request.is_scratch, "in_cache": in_cache, "watched_ns": directory.watched_ns}
    if directory.is_scratch and not request.is_scratch:
        scratch.put_rule(txn, ScratchRule(request.ino))
        fields["watched_ns"] = scratch.arrived_ns(directory, context.now_ns)
    inodes.store_if_changed(txn, directory, context.now_ns, **fields)
    return Nothing()
