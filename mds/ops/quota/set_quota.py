"""SET_QUOTA: give a directory, a user or a group limits. Its usage is known already, so nothing is walked."""

import errno

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import LIMIT_MAX, Limits, Quota, SetQuota
from shoalfs.mds.model import quota as quotas
from shoalfs.mds.model import usage
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def set_quota(txn: Txn, context: Context, request: SetQuota) -> Nothing:
    """A grace period that has begun goes on. Raises EINVAL, ESTALE, ENOTDIR, ENOENT."""
    _check(request.limits)
    key = quotas.key_of(txn, request.account)
    before = usage.quota_of(txn, key) or Quota(request.limits)
    if request.limits.size_bytes is not None and request.limits.size_bytes < before.evict_above_bytes:
        raise PosixError(errno.EINVAL, "the limit of a cache directory cannot be below the size at which it evicts")
    after = msgspec.structs.replace(before, limits=request.limits, overdraft_bytes=0, overdraft_files=0)
    usage.put_quota(txn, key, after, context.now_ns)
    return Nothing()


def _check(limits: Limits) -> None:
    pairs = ((limits.soft_size_bytes, limits.size_bytes), (limits.soft_files, limits.files))
    if all(limit is None for pair in pairs for limit in pair):
        raise PosixError(errno.EINVAL, "a quota has at least one limit")
    if any(number is not None and not 0 <= number <= LIMIT_MAX for number in msgspec.structs.astuple(limits)):
        raise PosixError(errno.EINVAL, f"a limit is a number from 0 to {LIMIT_MAX}")
    if any(soft is not None and hard is not None and soft > hard for soft, hard in pairs):
        raise PosixError(errno.EINVAL, "a soft limit cannot be above the hard one")
