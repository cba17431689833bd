"""OPEN_SESSION: open a session, or return the one that this nonce opened.

Only the client knows the nonce, so a client that sends it owns the session from then on, even with another certificate:
a mount that follows a killed one may have one.
"""

from typing import Final

import msgspec

from shoalfs.base.errors import BadMessage, Overloaded
from shoalfs.base.ids import SessionId
from shoalfs.base.limits import SESSION_TTL_MS
from shoalfs.mds.cluster.map_cache import index_in
from shoalfs.mds.messages import ClusterMap, OpenSession, SessionOpened
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn

SESSIONS_MAX: Final = 16_384

_NO_MAP: Final = ClusterMap(b"", 0, (), (), ())
_NONCE_BYTES = 16
_CLIENT_CHARACTERS_MAX = 512


def open_session(txn: Txn, context: Context, request: OpenSession) -> SessionOpened:
    if len(request.nonce) != _NONCE_BYTES:
        raise BadMessage(f"a session's nonce has {_NONCE_BYTES} bytes")
    if len(request.client) > _CLIENT_CHARACTERS_MAX:
        raise BadMessage(f"a client's name has at most {_CLIENT_CHARACTERS_MAX} characters")
    map_ = index_in(txn).map if request.wants_map else _NO_MAP
    before = txn.get(keys.nonce(request.nonce))
    if before is not None:
        found = SessionId(int.from_bytes(before, "big"))
        row = records.SESSION.require(txn, keys.session(found))
        if row.owner != request.owner:
            records.SESSION.store(txn, keys.session(found), msgspec.structs.replace(row, owner=request.owner))
        return SessionOpened(found, SESSION_TTL_MS, map_)
    counters = inodes.load_counters(txn)
    if counters.sessions >= SESSIONS_MAX:
        raise Overloaded(f"the cluster has {SESSIONS_MAX} sessions already")
    session = SessionId(counters.next_session)
    row = records.SessionRow(
        request.nonce, request.client, context.now_ns, owner=request.owner, is_copier=request.is_copier
    )
    records.SESSION.store(txn, keys.session(session), row)
    txn.put(keys.nonce(request.nonce), session.to_bytes(8, "big"))
    counters = msgspec.structs.replace(counters, next_session=session + 1, sessions=counters.sessions + 1)
    inodes.store_counters(txn, counters)
    return SessionOpened(session, SESSION_TTL_MS, map_)
