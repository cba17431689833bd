"""INDEX_NAMES: add the entries of directories to the index of mirrors (`mds/model/history/tracking.py`)."""

from itertools import islice

from shoalfs.base.method import Nothing
from shoalfs.mds.messages import INDEXED_TOGETHER_MAX, IndexNames
from shoalfs.mds.model.history import tracking
from shoalfs.mds.model.history.recorder import recorder_of
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def index_names(txn: Txn, context: Context, request: IndexNames) -> Nothing:
    """Index as many as one command may; the next one goes on there. Raises ENOSPC."""
    context.check_growth()
    index, left = request.name_index, INDEXED_TOGETHER_MAX
    for directory in request.directories if index == recorder_of(txn).history.name_index else ():
        if (left := left - 1) <= 0:
            break
        if tracking.is_indexed(txn, index, directory):
            continue
        first = keys.listing(directory, int.from_bytes(txn.get(keys.indexed(index, directory)) or b""))
        rows = list(islice(txn.range(first, keys.under(b"E", directory)[1]), left + 1))
        for key, value in rows[:left]:
            txn.put(keys.indexed(index, records.LISTING.decode(key, value).ino, directory, keys.last_field(key)), b"")
        txn.put(keys.indexed(index, directory), rows[left][0][-8:] if len(rows) > left else tracking.WHOLE)
        left -= len(rows)
    return Nothing()
