"""RESERVE_INODES: give a session a range of inode numbers that no other session ever gets."""

import errno

import msgspec

from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import INODE_RANGE_MAX, INODE_RANGES_KEPT
from shoalfs.mds.messages import InodesReserved, ReserveInodes
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def reserve_inodes(txn: Txn, context: Context, request: ReserveInodes) -> InodesReserved:
    """Numbers that the session does not use are lost: there are 2^63 of them."""
    if not 0 < request.count <= INODE_RANGE_MAX:
        raise BadMessage(f"1 to {INODE_RANGE_MAX} inode numbers are reserved at a time")
    context.check_growth()  # mounts create files with such numbers before the leader knows them
    counters = inodes.load_counters(txn)
    first, end = counters.next_ino, counters.next_ino + request.count
    if end > 1 << 63:
        raise PosixError(errno.ENOSPC, "all inode numbers have been used")
    inodes.store_counters(txn, msgspec.structs.replace(counters, next_ino=end))
    row = records.SESSION.require(txn, keys.session(context.session))
    ranges = (*row.inodes, (first, end))[-INODE_RANGES_KEPT:]
    records.SESSION.store(txn, keys.session(context.session), msgspec.structs.replace(row, inodes=ranges))
    return InodesReserved(InodeId(first), request.count)
