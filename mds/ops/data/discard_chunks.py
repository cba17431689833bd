"""DISCARD_CHUNKS: make chunks garbage that the session has stored and will not commit.

Otherwise they would take space outside of any quota for as long as the session lives.
"""

from shoalfs.base.ids import chunk_pg
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import DiscardChunks
from shoalfs.mds.model import extents
from shoalfs.mds.model.chunk_ranges import reserved_by
from shoalfs.mds.ops.data.add_garbage import check_list
from shoalfs.mds.store import keys
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def discard_chunks(txn: Txn, context: Context, request: DiscardChunks) -> Nothing:
    """Leaves out chunks that a file uses, that are garbage already, or that are not the session's. Raises
    BadMessage."""
    check_list(request, context.bounds.discarded_max)
    unused = [
        chunk
        for chunk in dict.fromkeys(request.chunks)
        if reserved_by(txn, chunk) == context.session
        and txn.get(keys.group(chunk_pg(chunk))) is not None
        and txn.get(keys.chunk_use(chunk)) is None
        and txn.get(keys.garbage(chunk)) is None
    ]
    extents.add_garbage(txn, unused, context.now_ns)
    return Nothing()
