"""A store in memory: a sorted dictionary with transactions. Pure.

Rows have checksums as in the real store. Readers keep their view: a writer copies the rows first if there are readers.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any, Final

from sortedcontainers import SortedDict

from shoalfs.base.errors import DamagedRecord
from shoalfs.mds.store.row_checksum import seal, unseal
from shoalfs.mds.store.txn import ReadTxn, Txn


class MemoryTxn:
    """``_undo`` has the stored value of each changed key before the change, or None."""

    decoded: Final = None

    def __init__(self, rows: SortedDict) -> None:
        self._rows = rows
        self._undo: dict[bytes, bytes | None] = {}

    def get(self, key: bytes) -> bytes | None:
        stored = self._rows.get(key)
        return None if stored is None else unseal(key, stored)

    def range(self, first: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        for key in self._rows.irange(first, end, inclusive=(True, False), reverse=reverse):
            yield key, unseal(key, self._rows[key])

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        found = {}
        for key in keys:
            with suppress(DamagedRecord):
                found[key] = self.get(key)
        return list(map(found.get, keys))

    def has_any(self, keys: Sequence[bytes]) -> bool:
        return any(key in self._rows for key in keys)

    def page(self, first: bytes, end: bytes, count: int) -> tuple[list[bytes], list[bytes]]:
        rows = dict(islice(self.range(first, end), count))
        return list(rows), list(rows.values())

    def read_ahead(self, keys):
        pass

    def put(self, key: bytes, value: bytes) -> None:
        self._undo.setdefault(key, self._rows.get(key))
        self._rows[key] = seal(key, value)

    def put_record(self, key: bytes, record: Any, encode: Callable[[Any], bytes]) -> None:
        self.put(key, encode(record))

    def write_many(self, rows) -> None:
        for key, value in rows.items():
            if value is None:
                self.delete(key)
            else:
                self.put(key, value)

    def delete(self, key: bytes) -> bool:
        stored = self._rows.pop(key, None)
        if stored is None:
            return False
        self._undo.setdefault(key, stored)
        return True

    def abort(self) -> None:
        for key, stored in self._undo.items():
            if stored is None:
                self._rows.pop(key, None)
            else:
                self._rows[key] = stored


class _Present(MemoryTxn):
    def __init__(self, store: MemoryStore) -> None:
        self._store = store

    @property
    def _rows(self) -> SortedDict:
        return self._store.rows


class MemoryStore:
    def __init__(self) -> None:
        self.rows = SortedDict()  # key -> value with its checksum; tests damage it
        self.now = _Present(self)
        self._readers = 0
        self._writing = False

    @contextmanager
    def read(self) -> Iterator[ReadTxn]:
        assert not self._writing, "a reader would see what the open transaction has written"
        self._readers += 1
        try:
            yield MemoryTxn(self.rows)
        finally:
            self._readers -= 1

    @contextmanager
    def write(self) -> Iterator[Txn]:
        assert not self._writing, "one writer at a time"
        if self._readers:
            self.rows = SortedDict(self.rows)
        self._writing = True
        txn = MemoryTxn(self.rows)
        try:
            yield txn
        except BaseException:
            txn.abort()
            raise
        finally:
            self._writing = False

    def files_left(self, inodes: int) -> int:
        return (1 << 32) - inodes

    def durable_applied(self) -> int:
        """0: nothing is durable here, so a log would have to be kept from its first entry."""
        return 0
