"""Ranges of chunk numbers that are reserved for sessions. Pure."""

from shoalfs.base.ids import ChunkId, SessionId, chunk_sequence
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn


def reserved_by(txn: ReadTxn, chunk: ChunkId) -> SessionId | None:
    """The session for which the chunk's sequence number is reserved, if there is one."""
    sequence = chunk_sequence(chunk)
    first, _ = keys.all_of(b"N")
    for key, value in txn.range(first, keys.chunk_range(sequence + 1), reverse=True):
        row = records.RANGE.decode(key, value)
        return row.session if sequence < keys.first_field(key) + row.count else None
    return None
