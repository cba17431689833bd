"""Kept rows: the values that rows had before they changed. Pure.

A kept row has the generation of the newest snapshot that needs it as its *label*. A snapshot sees the kept row with the
lowest label that is at least its own generation; without one, the live row. Rows ``b`` have the values, ordered by key
and label; rows ``B`` have the same keys by label, for the removal of a snapshot.

An extent in a kept row counts in its chunk's row ``K``, so re-replication and garbage collection need not know it.
"""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import DamagedRecord
from shoalfs.mds.messages import Extent
from shoalfs.mds.model import extents
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.row_checksum import readable
from shoalfs.mds.store.txn import ReadTxn, Txn

_PRESENT: Final = b"+"  # before the value; a row that did not exist is kept as no bytes
_EXTENT, _INLINE = b"XL"


def value_of(kept_key: bytes, stored: bytes) -> bytes | None:
    """Return the value that a kept row preserves, or None if the row did not exist. Raises DamagedRecord."""
    if stored[:1] not in (b"", _PRESENT):
        raise DamagedRecord(f"the metadata record {readable(kept_key)} does not decode", kept_key)
    return stored[1:] if stored else None


def of_key(txn: ReadTxn, key: bytes, label_min: int = 0) -> Iterator[tuple[int, bytes | None]]:
    """The labels and values of one key, the oldest first."""
    for kept_key, stored in txn.range(keys.kept(key, label_min), keys.behind_kept(key)):
        yield keys.label_of(kept_key), value_of(kept_key, stored)


def last_label(txn: ReadTxn, key: bytes) -> int:
    """The snapshots after this generation see the live row."""
    rows = txn.range(keys.kept(key, 0), keys.behind_kept(key), reverse=True)
    return next((keys.label_of(kept_key) for kept_key, _ in rows), 0)


def seen_by(txn: ReadTxn, key: bytes, generation: int) -> bytes | None:
    """The value for the snapshot of this generation."""
    for _, value in of_key(txn, key, generation):
        return value
    return txn.get(key)


def extent_in(kept_key: bytes, stored: bytes) -> Extent | None:
    """The extent in a row ``b`` of a row ``X``. Raises DamagedRecord."""
    value = value_of(kept_key, stored)
    return None if value is None else records.EXTENT.decode(kept_key, value)


def add(txn: Txn, key: bytes, label: int, value: bytes | None) -> None:
    _put(txn, key, label, value)
    _count(txn, key, value, 1, 0)


def relabel(txn: Txn, key: bytes, label: int, value: bytes | None, older: int) -> None:
    _delete(txn, key, label)
    _put(txn, key, older, value)


def drop(txn: Txn, key: bytes, label: int, value: bytes | None, now_ns: int) -> None:
    _delete(txn, key, label)
    _count(txn, key, value, -1, now_ns)


def _put(txn: Txn, key: bytes, label: int, value: bytes | None) -> None:
    txn.put(keys.kept(key, label), b"" if value is None else _PRESENT + value)
    txn.put(keys.kept_by_label(label, key), b"")
    if value and key[0] in (_EXTENT, _INLINE):
        size_bytes = len(value) if key[0] == _INLINE else records.EXTENT.decode(key, value).length_bytes
        if (snapshot := records.SNAPSHOT.load(txn, keys.snapshot(label))) is not None:
            counted = replace(snapshot, kept_bytes=min(snapshot.kept_bytes + size_bytes, keys.U64_MAX))
            records.SNAPSHOT.store(txn, keys.snapshot(label), counted)


def _delete(txn: Txn, key: bytes, label: int) -> None:
    txn.write_many({keys.kept(key, label): None, keys.kept_by_label(label, key): None})


def _count(txn: Txn, key: bytes, value: bytes | None, sign: int, now_ns: int) -> None:
    if value and key[0] == _INLINE:
        extents.count_held(txn, sign * len(value))
    elif value and key[0] == _EXTENT:
        extents.count_kept(txn, records.EXTENT.decode(key, value), sign, now_ns)
