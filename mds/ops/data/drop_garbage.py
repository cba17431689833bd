"""DROP_GARBAGE: remove the records of garbage chunks that all their targets have deleted."""

from shoalfs.base.method import Nothing
from shoalfs.mds.messages import ChunkList
from shoalfs.mds.model import extents
from shoalfs.mds.ops.data.add_garbage import check_list
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def drop_garbage(txn: Txn, context: Context, request: ChunkList) -> Nothing:
    """Ignores chunks that are not garbage: the leader made the list from an older view."""
    check_list(request)
    found = {chunk: records.GARBAGE.load(txn, keys.garbage(chunk)) for chunk in request.chunks}
    rows = {chunk: row for chunk, row in found.items() if row is not None}
    for chunk, row in rows.items():
        txn.delete(keys.garbage(chunk))
        txn.delete(keys.garbage_by_time(row.since_ns, chunk))
    extents.count_garbage(txn, rows.values(), -1)
    return Nothing()
