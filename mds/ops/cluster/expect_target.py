"""EXPECT_TARGET: announce when a target will be back, so that the leader does not replace it before then.

The announcement ends when the target registers, or when its time is over.
"""

import errno

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.limits import BACK_IN_MS_MAX
from shoalfs.mds.cluster import map_store
from shoalfs.mds.messages import ExpectTarget, MapChanged
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def expect_target(txn: Txn, context: Context, request: ExpectTarget) -> MapChanged:
    """Replace a target's announcement. Raises ENOENT for an unknown target, and EINVAL for a time out of range."""
    target = map_store.require_target(txn, request.target)
    if not 0 <= request.back_in_ms <= BACK_IN_MS_MAX:
        raise PosixError(errno.EINVAL, f"a target can be expected back in 0 to {BACK_IN_MS_MAX} ms")
    back_by_ns = context.now_ns + request.back_in_ms * 1_000_000 if request.back_in_ms else 0
    map_store.store_target(txn, msgspec.structs.replace(target, back_by_ns=back_by_ns))
    epoch = map_store.load_epoch(txn) + 1
    map_store.store_epoch(txn, epoch)
    return MapChanged(epoch)
