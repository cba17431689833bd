"""REMOVE_QUOTA: take all limits from a directory, a user or a group."""

from shoalfs.base.method import Nothing
from shoalfs.mds.messages import RemoveQuota
from shoalfs.mds.model import quota, usage
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def remove_quota(txn: Txn, context: Context, request: RemoveQuota) -> Nothing:
    """Raises EINVAL, ESTALE, ENOTDIR, ENOENT."""
    usage.drop_quota(txn, quota.key_of(txn, request.account))
    return Nothing()
