"""NOTE_SILENCE: record that a session is silent, or that it is not any more.

A silent session's client relies on no lease, so a new leader need not wait a TTL for it. No renewal of the session is
answered before the mark is removed.
"""

import msgspec

from shoalfs.base.method import Nothing
from shoalfs.mds.messages import NoteSilence
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def note_silence(txn: Txn, context: Context, request: NoteSilence) -> Nothing:
    """Changes nothing if the session has ended."""
    if 0 < request.session <= keys.U64_MAX and (row := records.SESSION.load(txn, keys.session(request.session))):
        marked = msgspec.structs.replace(row, is_silent=request.is_silent)
        records.SESSION.store(txn, keys.session(request.session), marked)
    return Nothing()
