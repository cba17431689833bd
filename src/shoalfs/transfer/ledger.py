"""Ledger: what one run knows of each path, in a temporary SQLite file, so that its memory does not grow with the tree.

Nothing outlasts the run: after an interruption the next one compares with the target again.
"""

import errno
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import groupby, islice
from typing import Final, Literal

import msgspec

from shoalfs.base.errors import leaves
from shoalfs.transfer.entries import PAGE_ENTRIES, Entry, Pair

Mark = Literal["changed", "kept", "failed", "new", "broken", "unsettled", "awaited", "losing"]
Postponed = Literal[
    "link", "symlink", "directory", "skipped directory", "implied directory",
    "hidden", "moving symlink", "old symlink",
    "removal", "opened directory", "new directory", "changed directory", "file", "attributes",
]  # fmt: skip

_SCHEMA: Final = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -32768;
-- What the target has, or will have. is_claimed: the source has it, or it must stay for another reason.
CREATE TABLE target (path BLOB PRIMARY KEY, entry BLOB, is_claimed INTEGER) WITHOUT ROWID;
CREATE TABLE postponed (kind TEXT, path BLOB, entry BLOB, PRIMARY KEY (kind, path)) WITHOUT ROWID;
CREATE TABLE notes (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID;
CREATE TABLE marks (kind TEXT, path BLOB, PRIMARY KEY (kind, path)) WITHOUT ROWID;
-- Batches that wait for a job, so that the listing need not wait for the copying.
CREATE TABLE queue (number INTEGER PRIMARY KEY, batch BLOB);
"""
_WITHIN: Final = "kind = ?1 AND path >= ?2 AND path < ?3 AND (path = ?2 OR path > ?4)"
_decode_batch: Final = msgspec.msgpack.Decoder(list[Pair]).decode
_decode: Final = msgspec.msgpack.Decoder(Entry).decode


def _encode(entry: Entry) -> bytes:
    return msgspec.msgpack.encode(entry if entry.data is None else msgspec.structs.replace(entry, data=None))


class Ledger:
    """What one run knows of each path. Methods raise sqlite3.Error if the temporary directory is full."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.executescript(_SCHEMA)
        self._database.create_function("depth", 1, lambda path: path.count(b"/") if path else -1)
        self._run = self._database.execute

    def close(self) -> None:
        self._database.close()

    def record(self, entries: Iterable[Entry], *, is_claimed: bool) -> None:
        rows = [(entry.path, _encode(entry), is_claimed) for entry in entries]
        self._database.executemany("REPLACE INTO target VALUES (?, ?, ?)", rows)

    def claim(self, path: bytes) -> None:
        self._run("UPDATE target SET is_claimed = 1 WHERE path = ?", (path,))

    def find(self, path: bytes) -> tuple[Entry | None, bool]:
        """What the target has there, and whether that is claimed."""
        row = self._run("SELECT entry, is_claimed FROM target WHERE path = ?", (path,)).fetchone()
        return (None, False) if row is None else (_decode(row[0]), bool(row[1]))

    def has_below(self, path: bytes) -> bool:
        found = self._run("SELECT 1 FROM target WHERE path > ? AND path < ? LIMIT 1", (path + b"/", path + b"0"))
        return found.fetchone() is not None

    def forget(self, path: bytes) -> None:
        self._run("DELETE FROM target WHERE path = ?", (path,))

    def unclaimed(self, below: bytes = b"") -> Iterator[list[Entry]]:
        """The deepest first. The entries of a page do not depend on each other."""
        if not below:
            return self._pages("target WHERE NOT is_claimed")
        return self._pages("target WHERE NOT is_claimed AND path > ? AND path < ?", below + b"/", below + b"0")

    def claimed(self, below: bytes) -> Iterator[list[Entry]]:
        return self._pages("target WHERE is_claimed AND path > ? AND path < ?", below + b"/", below + b"0")

    def postpone(self, kind: Postponed, entry: Entry) -> None:
        self._run("REPLACE INTO postponed VALUES (?, ?, ?)", (kind, entry.path, _encode(entry)))

    def take(self, kind: Postponed, path: bytes) -> Entry | None:
        row = self._run("SELECT entry FROM postponed WHERE kind = ? AND path = ?", (kind, path)).fetchone()
        self._run("DELETE FROM postponed WHERE kind = ? AND path = ?", (kind, path))
        return None if row is None else _decode(row[0])

    def postponed(self, kind: Postponed, *, from_top: bool = False) -> Iterator[list[Entry]]:
        """Yield pages of the postponed entries of a kind, in the order of :meth:`unclaimed`, or with the deepest
        last."""
        return self._pages("postponed WHERE kind = ?", kind, order="ASC" if from_top else "DESC")

    def postponed_within(self, kind: Postponed, top: bytes) -> Iterator[list[Entry]]:
        """As :meth:`postponed`, at ``top`` and below it."""
        return self._pages(f"postponed WHERE {_WITHIN}", kind, top, top + b"0", top + b"/")

    def note(self, key: bytes, value: bytes) -> None:
        self._run("REPLACE INTO notes VALUES (?, ?)", (key, value))

    def noted(self, key: bytes) -> bytes | None:
        row = self._run("SELECT value FROM notes WHERE key = ?", (key,)).fetchone()
        return None if row is None else bytes(row[0])

    def noted_in_order(self, prefix: bytes) -> Iterator[bytes]:
        """The values of all notes with this prefix, by their keys. No note may be added meanwhile."""
        rows = self._run("SELECT value FROM notes WHERE key > ? AND key < ? ORDER BY key", (prefix, prefix + b"\xff"))
        return (row[0] for row in rows)

    def enqueue(self, batch: Sequence[Pair]) -> None:
        self._run("INSERT INTO queue (batch) VALUES (?)", (msgspec.msgpack.encode(batch),))

    def dequeue(self) -> list[Pair]:
        """The oldest batch; empty if none waits."""
        if (row := self._run("SELECT number, batch FROM queue ORDER BY number LIMIT 1").fetchone()) is None:
            return []
        self._run("DELETE FROM queue WHERE number = ?", (row[0],))
        return _decode_batch(row[1])

    def mark(self, kind: Mark, paths: Iterable[bytes]) -> None:
        self._database.executemany("REPLACE INTO marks VALUES (?, ?)", ((kind, path) for path in paths))

    def is_marked(self, kind: Mark, path: bytes) -> bool:
        return self._run("SELECT 1 FROM marks WHERE kind = ? AND path = ?", (kind, path)).fetchone() is not None

    def is_marked_within(self, kind: Mark, top: bytes) -> bool:
        """Whether it is marked, or a path below it."""
        found = self._run(f"SELECT 1 FROM marks WHERE {_WITHIN}", (kind, top, top + b"0", top + b"/"))  # noqa: S608 - a constant
        return found.fetchone() is not None

    def _pages(self, rows: str, *values: object, order: str = "DESC") -> Iterator[list[Entry]]:
        """SQLite has sorted all rows before it returns the first, so the tables may change meanwhile."""
        found = self._run(f"SELECT depth(path), entry FROM {rows} ORDER BY 1 {order}, path", values)  # noqa: S608 - of constants
        for _, level in groupby(found, lambda row: row[0]):
            while page := [_decode(row[1]) for row in islice(level, PAGE_ENTRIES)]:
                yield page


@contextmanager
def new_ledger() -> Iterator[Ledger]:
    """The block raises OSError if the temporary directory is full."""
    try:
        with closing(Ledger()) as ledger:
            yield ledger
    except* sqlite3.OperationalError as errors:
        text = f"cannot keep the list of files ({next(leaves(errors))}): set TMPDIR to a directory with more space"
        raise OSError(errno.ENOSPC, text) from errors
