"""Ranges of chunk numbers that are reserved for sessions. Pure."""

from typing import Final

from shoalfs.base.ids import ChunkId, SessionId, chunk_sequence
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn, Txn
from shoalfs.mds.store.write_batch import WriteBatch

_TABLE: Final = ord("N")


def drop_ranges(txn: Txn, listed: list[bytes]) -> None:
    """Delete reserved ranges, given the keys of their ``n`` rows."""
    for key in listed:
        txn.delete(keys.chunk_range(keys.second_field(key)))
        txn.delete(key)


def reserved_by(txn: ReadTxn, chunk: ChunkId) -> SessionId | None:
    """The session for which the chunk's sequence number is reserved, if there is one."""
    return reservation_of(txn, chunk)[0]


def reservation_of(txn: ReadTxn, chunk: ChunkId) -> tuple[SessionId | None, range]:
    """As :func:`reserved_by`, with all numbers of that range."""
    sequence = chunk_sequence(chunk)
    # The chunks of a batch mostly lie in one range. Ranges never overlap, so the last one found is tried first.
    if isinstance(txn, WriteBatch) and (last := txn.derived[_TABLE].get("first")) is not None:
        known = records.RANGE.load(txn, keys.chunk_range(last))
        if known is not None and last <= sequence < last + known.count:
            return known.session, range(last, last + known.count)
    first, _ = keys.all_of(b"N")
    for key, value in txn.range(first, keys.chunk_range(sequence + 1), reverse=True):
        row = records.RANGE.decode(key, value)
        if isinstance(txn, WriteBatch):
            txn.derived[_TABLE]["first"] = keys.first_field(key)
        if sequence in (numbers := range(keys.first_field(key), keys.first_field(key) + row.count)):
            return row.session, numbers
        break
    return None, range(0)
