"""SET_JOB_QUOTA: set the quota of a job's directory, for a client that is no operator."""

import errno

from shoalfs.base.errors import PosixError
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import Account, AccountKind, RemoveQuota, SetJobQuota, SetQuota
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import scratch
from shoalfs.mds.ops.quota.remove_quota import remove_quota
from shoalfs.mds.ops.quota.set_quota import set_quota
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def set_job_quota(txn: Txn, context: Context, request: SetJobQuota) -> Nothing:
    """The owner of the job's directory may not: that is whom the quota limits. Raises EPERM, and as SET_QUOTA."""
    directory, parent = inodes.load(txn, request.ino), inodes.load(txn, request.parent)
    is_below = directory.parent == parent.ino != directory.ino
    if not (is_below and scratch.rule_of(txn, parent.ino).has_job_quotas) or directory.is_scratch:
        raise PosixError(errno.EPERM, "it is not directly in a scratch directory with job quotas")
    if request.who.uid not in (0, parent.uid):
        raise PosixError(errno.EPERM, "only root and the owner of the scratch directory may set its quota")
    account = Account(AccountKind.DIRECTORY, request.ino)
    if request.limits.is_unlimited:
        return remove_quota(txn, context, RemoveQuota(account))
    context.check_growth()
    return set_quota(txn, context, SetQuota(account, request.limits))
