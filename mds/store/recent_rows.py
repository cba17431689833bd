"""Transactions on the store together with its **recent rows**: those that are written, and not yet in LMDB. Pure.

A small log entry changes the same few rows as the one before it, and a commit of LMDB copies every page above them. The
log has made the entry durable already. So its rows stay in memory, and are committed with those of the next entries.

Requests read the same few rows, too. So the thread that writes has one lasting view, which remembers what it has read.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice, repeat
from operator import ge, le
from typing import Any, Final, Protocol

from shoalfs.base.errors import DamagedRecord
from shoalfs.mds.store.txn import BulkTxn, LayeredTxn, ReadTxn, Txn

RECENT_ROWS_MAX: Final = 256  # few enough to copy them for each transaction, and to search them for each range
_KNOWN_ROWS_MAX: Final = 16_384
_KNOWN_BYTES_MAX: Final = 1_024  # of one value: longer ones are contents, which a client reads once

Rows = Mapping[bytes, bytes | None]
"""None: the row is deleted."""


class RecentView:
    """A BulkTxn in which ``rows`` replace those of ``below``."""

    decoded: dict[bytes, Any] | None = None

    def __init__(self, below: BulkTxn, rows: Rows) -> None:
        self._below = below
        self.rows = rows

    def get(self, key: bytes) -> bytes | None:
        return self.rows[key] if key in self.rows else self._below.get(key)

    def range(self, first: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return _range(self._below, self.rows, first, end, reverse=reverse)

    def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        are_recent = all(map(self.rows.__contains__, keys))
        return list(map(self.rows.get, keys, repeat(None) if are_recent else self._below.get_many(keys), strict=False))

    def page(self, first: bytes, end: bytes, count: int) -> tuple[list[bytes], list[bytes]]:
        if not _keys_in(self.rows, first, end):
            return self._below.page(first, end, count)
        found = dict(islice(self.range(first, end), count))
        return list(found), list(found.values())

    def read_ahead(self, keys: Sequence[bytes]) -> None:
        self._below.read_ahead(keys)


class _KnownRows(dict[bytes, bytes | None]):
    """All recent rows, and some of those ``below``."""

    below: ReadTxn

    def __missing__(self, key: bytes) -> bytes | None:
        value = self.below.get(key)
        if len(self) < _KNOWN_ROWS_MAX and len(value or b"") <= _KNOWN_BYTES_MAX:
            self[key] = value
        return value


class LargeTxn(BulkTxn, Txn, Protocol):
    """A transaction of the store below."""


class PresentRows(RecentView, LayeredTxn):
    """A BulkTxn that always shows the present state, and the Txn that changes it. For one thread.

    A write replaces ``rows``, so other threads may keep the earlier ones. Beyond RECENT_ROWS_MAX it calls ``begin``,
    moves them all into that transaction, and writes there until the next :meth:`reset`."""

    decoded: dict[bytes, Any]
    _below: LargeTxn

    def __init__(self, below: LargeTxn, begin: Callable[[], LargeTxn]) -> None:
        self._begin = begin
        self._known = _KnownRows()
        self.get = self._known.__getitem__  # type: ignore[method-assign, assignment]  # a known row takes no bytecode
        self.decoded = {}
        self.reset(below, {})

    def reset(self, below: LargeTxn, rows: Rows) -> None:
        """Show this state, and forget what was read."""
        self._below = self._known.below = below
        self._begun: Txn | None = None
        self.rows = rows
        self._known.clear()
        self._known.update(rows)
        self.decoded.clear()

    def has_any(self, keys: Sequence[bytes]) -> bool:
        if not self.rows or not (recent := self.rows.keys() & keys):
            return self._below.has_any(keys)
        if any(self.rows[key] is not None for key in recent):
            return True
        return self._below.has_any([key for key in keys if key not in recent])

    def write_many(self, rows: Rows) -> None:
        for key in self.decoded.keys() & rows.keys():
            del self.decoded[key]
        if self._begun is None:
            self.rows = {**self.rows, **rows}
            if len(self.rows) <= RECENT_ROWS_MAX:
                self._known.update(rows)
                return
            self._below = self._known.below = self._begun = self._begin()
            rows, self.rows = self.rows, {}
        self._known.clear()
        self._begun.write_many(rows)


def _keys_in(rows: Rows, first: bytes, end: bytes) -> list[bytes]:
    return [key for key in rows if first <= key < end]


def _range(below: ReadTxn, rows: Rows, first: bytes, end: bytes, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
    if keys := _keys_in(rows, first, end):
        return _merged(below, {key: rows[key] for key in sorted(keys, reverse=reverse)}, first, end, reverse=reverse)
    return below.range(first, end, reverse=reverse)


def _merged(below: ReadTxn, rows: Rows, first: bytes, end: bytes, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows of a range of ``below``, with the recent ``rows`` laid over them.

    ``rows`` lie in the range, in its order. Damage shows exactly as it will after their commit: behind the rows before
    it, and not at all in a row that they replace.
    """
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
