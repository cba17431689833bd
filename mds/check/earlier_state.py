"""Reads the store as it was when an undo log began, from states that are each kept for a moment only.

A check of 10^9 files takes hours, and its sums and joins hold only within one state. But LMDB uses no page again while
a state is open. So the reader goes from one present state to the next, and puts back what has changed
(`mds/store/undo_log.py`). The first value of each such row is in a scratch file, so that memory does not grow.
"""

import heapq
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

import lmdb

from shoalfs.base.errors import StorageFailed
from shoalfs.mds.store import long_values
from shoalfs.mds.store.lmdb_store import open_beside
from shoalfs.mds.store.row_checksum import unseal
from shoalfs.mds.store.undo_log import Before, UndoReader

_ABSENT: Final = b"-"  # in the scratch file: there was no such row
_PRESENT: Final = b"+"  # in front of its value
_BATCHES_PER_COMMIT: Final = 64
_PAUSE_ROWS: Final = 1_000


class EarlierState:
    """A ReadTxn that can be read between :meth:`resume` and :meth:`suspend`. Iterators outlast both.

    ``pause`` is called now and then while rows that were made since are passed over, which may be millions in a row. It
    may suspend and resume.
    """

    decoded: Final = None

    def __init__(self, store: lmdb.Environment, scratch: lmdb.Environment, log: UndoReader) -> None:
        self.pause: Callable[[], None] = lambda: None
        self._store = store
        self._scratch = scratch
        self._log = log
        self._rows: _Rows | None = None

    def resume(self, within_s: float) -> bool:
        """Open the present state. False: the log is too long to be read in this time; call it again."""
        assert self._rows is None
        end_s = time.monotonic() + within_s
        while self._take_in():
            if time.monotonic() >= end_s:
                return False
        present = self._store.begin()
        while self._take_in():  # only now the log is known to have all changes of that state
            pass
        is_changed = self._scratch.stat()["entries"] > 0
        self._rows = _Rows(present, self._scratch.begin() if is_changed else None)
        return True

    def suspend(self) -> None:
        """Give the state up, so that the store can use its pages again."""
        if self._rows is not None:
            self._rows.close()
            self._rows = None

    def _take_in(self) -> bool:
        """Read some of the log. Returns whether there may be more."""
        batches: list[Before] = []
        while len(batches) < _BATCHES_PER_COMMIT and (batch := self._log.next()) is not None:
            batches.append(batch)
        with self._scratch.begin(write=True) as txn:
            for batch in batches:
                for key, value in batch.items():
                    txn.put(key, _ABSENT if value is None else _PRESENT + value, overwrite=False)
        return len(batches) == _BATCHES_PER_COMMIT

    def get(self, key: bytes) -> bytes | None:
        assert self._rows is not None
        stored = long_values.get(self._rows, key)
        return None if stored is None else unseal(key, stored)

    def range(self, first: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        end = min(end, long_values.PIECES)
        passed = 0
        while True:
            rows = self._rows
            assert rows is not None
            for key, stored in rows.range(first, end, reverse=reverse):
                if stored is not None:
                    yield key, unseal(key, long_values.whole(rows, key, stored))
                elif (passed := passed + 1) % _PAUSE_ROWS == 0:
                    self.pause()
                if self._rows is not rows:  # go on behind this key, in another state
                    first, end = (first, key) if reverse else (key + b"\0", end)
                    break
            else:
                return


class _Rows:
    """One state of the store, with the rows of ``earlier`` put back. None: nothing has changed."""

    def __init__(self, present: lmdb.Transaction[bytes], earlier: lmdb.Transaction[bytes] | None) -> None:
        self._present = present
        self._earlier = earlier

    def get(self, key: bytes) -> bytes | None:
        noted = None if self._earlier is None else self._earlier.get(key)
        return self._present.get(key) if noted is None else _value(noted)

    def range(self, first: bytes, end: bytes, *, reverse: bool) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the rows of a range as they were, and with None the keys that did not exist then."""
        present = _between(self._present, first, end, reverse=reverse)
        if self._earlier is None or next(_between(self._earlier, first, end, reverse=reverse), None) is None:
            return present
        earlier = ((key, _value(noted)) for key, noted in _between(self._earlier, first, end, reverse=reverse))
        return _first_of_each(heapq.merge(earlier, present, key=lambda row: row[0], reverse=reverse))

    def close(self) -> None:
        self._present.abort()
        if self._earlier is not None:
            self._earlier.abort()


def _value(noted: bytes) -> bytes | None:
    return None if noted == _ABSENT else noted[len(_PRESENT) :]


def _first_of_each(rows: Iterator[tuple[bytes, bytes | None]]) -> Iterator[tuple[bytes, bytes | None]]:
    last = None
    for row in rows:
        if row[0] != last:
            last = row[0]
            yield row


def _between(txn: lmdb.Transaction[bytes], first: bytes, end: bytes, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
    cursor = txn.cursor()
    if (cursor.prev() if cursor.set_range(end) else cursor.last()) if reverse else cursor.set_range(first):
        for row in cursor.iterprev() if reverse else cursor.iternext():
            if not first <= row[0] < end:
                return
            yield row


@contextmanager
def read_earlier(store_path: str, log_directory: Path) -> Iterator[EarlierState]:
    """The state in which the undo log in ``log_directory`` began, suspended. Raises StorageFailed and OSError, also for
    what goes wrong in the ``with`` block."""
    try:
        with ExitStack() as stack:
            store = stack.enter_context(open_beside(store_path))
            scratch = lmdb.open(
                str(log_directory / "earlier.mdb"),
                subdir=False,
                map_size=2 * store.info()["map_size"],  # all rows that there were, and keys of those that came
                sync=False,
                metasync=False,
                lock=False,
                readahead=False,
                mode=0o600,
            )
            stack.enter_context(scratch)
            yield EarlierState(store, scratch, stack.enter_context(closing(UndoReader(log_directory))))
    except lmdb.Error as error:
        raise StorageFailed(f"cannot read the metadata store, or write to {log_directory}: {error}") from error
