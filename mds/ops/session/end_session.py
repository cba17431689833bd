"""END_SESSION: remove a session, its recorded outcomes and its reserved chunk numbers.

Ending it again changes nothing. Nothing that it sends later is applied. Chunks that it stored and never committed are
unreferenced; the leader finds them in the chunkservers' inventories.
"""

import msgspec

from shoalfs.base.errors import NotAllowed
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import EndSession
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.chunk_ranges import drop_ranges
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def end_session(txn: Txn, context: Context, request: EndSession) -> Nothing:
    session = request.session
    if context.session not in (0, session):
        raise NotAllowed("a session ends only itself")
    if not 0 < session <= keys.U64_MAX:
        return Nothing()
    row = records.SESSION.load(txn, keys.session(session))
    if row is None:
        return Nothing()
    slots = [key for key, _ in txn.range(*keys.under(b"R", session))]
    ranges = [key for key, _ in txn.range(*keys.under(b"n", session))]
    counters = inodes.load_counters(txn)
    for key in slots:
        txn.delete(key)
    drop_ranges(txn, ranges)
    txn.delete(keys.nonce(row.nonce))
    txn.delete(keys.session(session))
    inodes.store_counters(txn, msgspec.structs.replace(counters, sessions=counters.sessions - 1))
    return Nothing()
