"""REMOVE_QUOTA: remove the quota of a directory, a user or a group, or a default."""

from shoalfs.base.method import Nothing
from shoalfs.mds.messages import RemoveQuota
from shoalfs.mds.model import quota, usage
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def remove_quota(txn: Txn, context: Context, request: RemoveQuota) -> Nothing:
    """Remove an account's quota; its default applies again. Raises EINVAL, ESTALE, ENOTDIR, ENOENT."""
    has_defaults = context.rules.default_quotas
    key = quota.key_of(txn, request.account, takes_default=has_defaults)
    if has_defaults:
        usage.fall_back(txn, key, context.now_ns)
    else:
        usage.drop_quota(txn, key)
    return Nothing()
