"""SET_QUOTA: give a directory, a user or a group limits, or set a default. Usage is known, so nothing is walked."""

import errno

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import LIMIT_MAX, AccountKind, Limits, Quota, SetQuota
from shoalfs.mds.model import quota as quotas
from shoalfs.mds.model import usage
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def set_quota(txn: Txn, context: Context, request: SetQuota) -> Nothing:
    """A grace period that has begun goes on, but those under a default begin again if that changes. Raises EINVAL,
    ESTALE, ENOTDIR, ENOENT."""
    account, has_defaults = request.account, context.rules.default_quotas
    may_exempt = has_defaults and account.kind is not AccountKind.DIRECTORY and not account.is_default
    if request.limits.is_unlimited and not may_exempt:
        raise PosixError(errno.EINVAL, "a quota has at least one limit")
    _check(request.limits)
    key = quotas.key_of(txn, account, takes_default=has_defaults)
    before = usage.quota_of(txn, key) or Quota(request.limits)
    default_ns = 0
    if account.is_default:
        default_ns = (before.default_ns if before.limits == request.limits else 0) or max(1, context.now_ns)
    if request.limits.size_bytes is not None and request.limits.size_bytes < before.evict_above_bytes:
        raise PosixError(errno.EINVAL, "the limit of a cache directory cannot be below the size at which it evicts")
    after = msgspec.structs.replace(
        before, limits=request.limits, overdraft_bytes=0, overdraft_files=0, default_ns=default_ns
    )
    usage.put_quota(txn, key, after, context.now_ns)
    return Nothing()


def _check(limits: Limits) -> None:
    pairs = ((limits.soft_size_bytes, limits.size_bytes), (limits.soft_files, limits.files))
    if any(number is not None and not 0 <= number <= LIMIT_MAX for number in msgspec.structs.astuple(limits)):
        raise PosixError(errno.EINVAL, f"a limit is a number from 0 to {LIMIT_MAX}")
    if any(soft is not None and hard is not None and soft > hard for soft, hard in pairs):
        raise PosixError(errno.EINVAL, "a soft limit cannot be above the hard one")
