"""The Txn interface: the ordered key-value transaction that operations use.

So the same operations run over LMDB under Raft, over a dictionary in tests, and one day over an external transactional
store. Keys and values are bytes. A key has at most 509 bytes, of which the first is not 255; a value has at most 64 KiB
plus a record's header. These are the limits over LMDB; every implementation asserts them.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from shoalfs.base.errors import DamagedRecord


class ReadTxn(Protocol):
    """A consistent view of the store."""

    @property
    def decoded(self) -> dict[bytes, Any] | None:
        """The present records by key, decoded, if this transaction keeps any. Only
        shoalfs.mds.store.records.Codec adds to them."""

    def get(self, key: bytes) -> bytes | None:
        """The value, or None. Raises DamagedRecord if it does not match its checksum."""

    def range(self, first: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Pairs with first <= key < end, in key order (or from the last one down).

        Raises DamagedRecord at a pair that does not match its checksum. The caller must not write while it iterates.
        """


class BulkTxn(ReadTxn, Protocol):
    """A view that also reads many rows in one call, at a fraction of the cost."""

    def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """The values. None for a row that is missing or damaged: :meth:`get` says which."""

    def page(self, first: bytes, end: bytes, count: int) -> tuple[list[bytes], list[bytes]]:
        """The keys and the values of the first ``count`` pairs of :meth:`range`. Raises DamagedRecord."""

    def read_ahead(self, keys: Sequence[bytes]) -> None:
        """A hint: these rows will be read next."""


class Txn(ReadTxn, Protocol):
    """A transaction that can write; its changes become visible and durable together, or not at all."""

    def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """As in :class:`BulkTxn`, for rows of one table. It may also raise DamagedRecord."""

    def has_any(self, keys: Sequence[bytes]) -> bool:
        """Whether any of these rows of one table exists. A damaged one does, or raises DamagedRecord."""

    def put(self, key: bytes, value: bytes) -> None: ...

    def put_record(self, key: bytes, record: Any, encode: Callable[[Any], bytes]) -> None:
        """Put ``encode(record)``, encoded now or when it is needed."""

    def delete(self, key: bytes) -> bool:
        """Remove the key. False if it did not exist."""

    def write_many(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Put these values, and delete the keys with None, at a fraction of the cost."""


class LayeredTxn:
    """The base of a Txn on top of another one: each write goes through its ``write_many``."""

    decoded: dict[bytes, Any] | None = None

    def put(self: Txn, key: bytes, value: bytes) -> None:
        self.write_many({key: value})

    def put_record(self: Txn, key: bytes, record: Any, encode: Callable[[Any], bytes]) -> None:
        self.write_many({key: encode(record)})

    def delete(self: Txn, key: bytes) -> bool:
        try:
            existed = self.get(key) is not None
        except DamagedRecord:
            existed = True
        self.write_many({key: None})
        return existed


class Store(Protocol):
    """What the state machine needs of a store."""

    def read(self) -> AbstractContextManager[ReadTxn]: ...

    def write(self) -> AbstractContextManager[Txn]: ...

    def durable_applied(self) -> int: ...


def _is_in_place(txn: ReadTxn, damaged: bytes) -> bool:
    """Whether a search for what follows this damaged row ends right behind it."""
    try:
        next(txn.range(damaged, damaged + b"\0", reverse=True), None)
    except DamagedRecord as error:
        return error.key == damaged
    return False


def readable_rows(
    txn: ReadTxn, first: bytes, end: bytes, report: Callable[[DamagedRecord], None]
) -> Iterator[tuple[bytes, bytes]]:
    """A range without its damaged rows. Raises DamagedRecord if a key is out of order: rows would be skipped."""
    while True:
        try:
            yield from txn.range(first, end)
            return
        except DamagedRecord as error:
            if not (first <= error.key < end and _is_in_place(txn, error.key)):
                remedy = "replace this node (`shoal mds join`), or load a dump"
                raise DamagedRecord(f"{error}, and is out of order: {remedy}", error.key) from error
            report(error)
            first = error.key + b"\0"
