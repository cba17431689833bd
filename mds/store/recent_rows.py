"""Transactions on the store together with its **recent rows**: those that are written, and not yet in LMDB. Pure.

A small log entry changes the same few rows as the one before it, and a commit of LMDB copies every page above them. The
log has made the entry durable already. So its rows stay in memory, and are committed with those of the next entries.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from operator import ge, le
from typing import Final

from shoalfs.base.errors import DamagedRecord
from shoalfs.mds.store.txn import BulkTxn, LayeredTxn, ReadTxn, Txn

RECENT_ROWS_MAX: Final = 256  # few enough to copy them for each transaction, and to search them for each range

Rows = Mapping[bytes, bytes | None]
"""None: the row is deleted."""


class RecentView:
    """A BulkTxn in which ``rows`` replace those of ``below``."""

    decoded: Final = None

    def __init__(self, below: BulkTxn, rows: Rows) -> None:
        self._below = below
        self._rows = rows

    def get(self, key: bytes) -> bytes | None:
        return self._rows[key] if key in self._rows else self._below.get(key)

    def range(self, first: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return _range(self._below, self._rows, first, end, reverse=reverse)

    def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        return list(map(self._rows.get, keys, self._below.get_many(keys)))

    def page(self, first: bytes, end: bytes, count: int) -> tuple[list[bytes], list[bytes]]:
        if not _keys_in(self._rows, first, end):
            return self._below.page(first, end, count)
        found = dict(islice(self.range(first, end), count))
        return list(found), list(found.values())

    def read_ahead(self, keys: Sequence[bytes]) -> None:
        self._below.read_ahead(keys)


class RecentTxn(LayeredTxn):
    """A Txn that changes a copy of the recent rows, ``rows``. Beyond RECENT_ROWS_MAX it calls ``begin``, moves them
    all into that transaction, and writes there from then on."""

    def __init__(self, below: ReadTxn, rows: Rows, begin: Callable[[], Txn]) -> None:
        self.rows = dict(rows)
        self._below = below
        self._begin = begin
        self._begun: Txn | None = None

    def get(self, key: bytes) -> bytes | None:
        return self.rows[key] if key in self.rows else self._below.get(key)

    def range(self, first: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return _range(self._below, self.rows, first, end, reverse=reverse)

    def write_many(self, rows: Rows) -> None:
        if self._begun is None:
            self.rows.update(rows)
            if len(self.rows) <= RECENT_ROWS_MAX:
                return
            self._below = self._begun = self._begin()
            rows, self.rows = self.rows, {}
        self._begun.write_many(rows)


def _keys_in(rows: Rows, first: bytes, end: bytes) -> list[bytes]:
    return [key for key in rows if first <= key < end]


def _range(below: ReadTxn, rows: Rows, first: bytes, end: bytes, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
    if keys := _keys_in(rows, first, end):
        return _merged(below, {key: rows[key] for key in sorted(keys, reverse=reverse)}, first, end, reverse=reverse)
    return below.range(first, end, reverse=reverse)


def _merged(below: ReadTxn, rows: Rows, first: bytes, end: bytes, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
    """``rows`` lie in the range, in its order. Damage shows exactly as it will after their commit: behind the rows
    before it, and not at all in a row that they replace."""
    left = deque((key, value) for key, value in rows.items() if value is not None)
    precedes = ge if reverse else le
    while True:
        try:
            for key, value in below.range(first, end, reverse=reverse):
                while left and precedes(left[0][0], key):
                    yield left.popleft()
                if key not in rows:
                    yield key, value
        except DamagedRecord as error:
            is_inside = first <= error.key < end
            while is_inside and left and precedes(left[0][0], error.key):
                yield left.popleft()
            if not is_inside or error.key not in rows:
                raise
            first, end = (first, error.key) if reverse else (error.key + b"\0", end)
        else:
            yield from left
            return
