"""DROP_GARBAGE: remove the records of garbage chunks that all their targets have deleted."""

from shoalfs.base.method import Nothing
from shoalfs.mds.messages import ChunkList
from shoalfs.mds.model import extents
from shoalfs.mds.ops.data.add_garbage import check_list
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn
from shoalfs.mds.store.write_batch import WriteBatch


def drop_garbage(txn: Txn, context: Context, request: ChunkList) -> Nothing:
    """Ignores chunks that are not garbage: the leader made the list from an older view."""
    check_list(request)
    assert isinstance(txn, WriteBatch)  # the state machine applies all commands in one
    found = records.GARBAGE.load_many(txn, list(map(keys.garbage, request.chunks)))
    rows = {chunk: row for chunk, row in zip(request.chunks, found, strict=True) if row is not None}
    by_time = [keys.garbage_by_time(row.since_ns, chunk) for chunk, row in rows.items()]
    txn.write_through(dict.fromkeys((*map(keys.garbage, rows), *by_time)))
    extents.count_garbage(txn, rows.values(), -1)
    return Nothing()
