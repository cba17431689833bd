"""The undo log: what rows of the store were before they changed, for a reader in another process.

LMDB keeps a state for a reader by using no page again, which costs some pages for each change. With this log a reader
needs no old state: the present one, with the first entry of the log for each key, is the state in which the log began
(`mds/check/earlier_state.py`). Keys and values are LMDB's own, with checksums and in pieces.

The entries of a transaction are written before it commits. So the log has all changes of any state that a reader has
opened. Those of a transaction that does not commit do no harm.

The log is a directory of files ``0``, ``1`` ..., which the reader removes when it has read them. They hold batches: the
length in 8 bytes, then a map in msgpack from key to value, or to nil. Nothing is synced: it ends with both processes.
"""

import errno
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from shoalfs.base.limits import MIB

if TYPE_CHECKING:
    import lmdb

FILE_BYTES: Final = 16 * MIB  # the next file is begun when one has this size
_LENGTH_BYTES: Final = 8

Before = dict[bytes, bytes | None]
"""By key, the value before a transaction; None: there was no such row."""


class RecordingTxn:
    """An LMDB write transaction that notes what it overwrites."""

    def __init__(self, txn: lmdb.Transaction[bytes]) -> None:
        self._txn = txn
        self.get = txn.get
        self.cursor = txn.cursor
        self.before: Before = {}

    def put(self, key: bytes, value: bytes) -> bool:
        self.before.setdefault(key, self._txn.get(key))
        return self._txn.put(key, value)

    def replace(self, key: bytes, value: bytes) -> bytes | None:
        self.before.setdefault(key, before := self._txn.replace(key, value))
        return before

    def pop(self, key: bytes) -> bytes | None:
        self.before.setdefault(key, before := self._txn.pop(key))
        return before

    def delete(self, key: bytes) -> bool:
        self.before.setdefault(key, self._txn.get(key))
        return self._txn.delete(key)


class UndoLog:
    """Writes into a new ``directory``. Raises OSError only when it is made: a reader must not stop the store. Once
    ``failure`` is set the log lacks changes, and nothing that was read with it since may be used. A long log fails
    when the store ``lacks_disk``."""

    def __init__(self, directory: Path, lacks_disk: Callable[[], bool] = lambda: False) -> None:
        self._lacks_disk = lacks_disk
        directory.mkdir(mode=0o700)
        self.directory: Final = directory
        self.failure = ""
        self.written_bytes = 0
        self._number = 0
        self._file = (directory / "0").open("xb", buffering=0)

    def append(self, before: Before) -> None:
        if self.failure or not before:
            return
        body = msgspec.msgpack.encode(before)
        rest = memoryview(len(body).to_bytes(_LENGTH_BYTES, "big") + body)
        self.written_bytes += len(rest)
        try:
            if self._file.tell() >= FILE_BYTES:
                if self._lacks_disk():
                    raise OSError(errno.ENOSPC, "the disk is nearly full")
                self._file.close()
                self._number += 1
                self._file = (self.directory / str(self._number)).open("xb", buffering=0)
            while rest:
                rest = rest[self._file.write(rest) :]
        except OSError as error:
            self.failure = f"{self.directory}: {error.strerror}"

    def close(self) -> None:
        self._file.close()


class UndoReader:
    """Reads a log from its beginning, while it is written. Raises OSError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._number = 0
        self._file = (directory / "0").open("rb", buffering=0)

    def next(self) -> Before | None:
        """The next batch; None if there is no whole one yet."""
        while (batch := self._in_this_file()) is None:
            following = self._directory / str(self._number + 1)
            if not following.exists():
                return None
            if (batch := self._in_this_file()) is not None:  # it was written just before that file was begun
                break
            self._file.close()
            (self._directory / str(self._number)).unlink()
            self._number += 1
            self._file = following.open("rb", buffering=0)
        return batch

    def _in_this_file(self) -> Before | None:
        position = self._file.tell()
        length = self._file.read(_LENGTH_BYTES)
        if len(length) == _LENGTH_BYTES:
            size_bytes = int.from_bytes(length, "big")
            body = self._file.read(size_bytes)
            if len(body) == size_bytes:
                return msgspec.msgpack.decode(body, type=Before)
        self._file.seek(position)
        return None

    def close(self) -> None:
        self._file.close()
