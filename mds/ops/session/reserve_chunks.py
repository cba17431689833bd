"""RESERVE_CHUNKS: give a session a range of chunk sequence numbers that no other session ever gets.

One command removes all ranges at the end of a session, so a session keeps only its newest. If it commits a chunk of an
older one, millions of chunks later, that is refused and the client stores the bytes again.
"""

import errno
from itertools import islice

import msgspec

from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.ids import CHUNK_SEQUENCE_MAX
from shoalfs.base.limits import CHUNK_RANGE_MAX, STEP_ITEMS_MAX
from shoalfs.mds.messages import ChunksReserved, ReserveChunks
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.chunk_ranges import drop_ranges
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def reserve_chunks(txn: Txn, context: Context, request: ReserveChunks) -> ChunksReserved:
    if not 0 < request.count <= CHUNK_RANGE_MAX:
        raise BadMessage(f"1 to {CHUNK_RANGE_MAX} chunks are reserved at a time")
    counters = inodes.load_counters(txn)
    first = counters.next_sequence
    if first + request.count - 1 > CHUNK_SEQUENCE_MAX:
        raise PosixError(errno.ENOSPC, "all chunk numbers have been used")
    row = records.RangeRow(context.session, request.count)
    records.RANGE.store(txn, keys.chunk_range(first), row)
    txn.put(keys.chunk_range_of(context.session, first), b"")
    if context.rules.dropped_ranges:
        rows, kept = txn.range(*keys.under(b"n", context.session)), context.bounds.ranges_max
        drop_ranges(txn, [key for key, _ in islice(rows, kept + STEP_ITEMS_MAX)][:-kept])
    inodes.store_counters(txn, msgspec.structs.replace(counters, next_sequence=first + request.count))
    return ChunksReserved(first, request.count)
