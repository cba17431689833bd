"""Entries: the files of a version that is being written, sorted in a temporary database so that memory is bounded."""

import errno
import mmap
import os
import sqlite3
import stat
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Final

from shoalfs.client.datasets.manifest import (
    CONTENT,
    DIRECTORY,
    ENTRIES_MAX,
    NO_BYTES,
    PLACE,
    Header,
    Manifest,
    Row,
    hashes_of,
    is_path,
    key_of,
)
from shoalfs.client.datasets.temporary import list_file

DIRECTORY_ROW: Final = Row(DIRECTORY, 0, NO_BYTES, 0, 0)

_SCHEMA: Final = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -65536;
CREATE TABLE entries (key BLOB PRIMARY KEY, mode, size, sha256, block, stamp) WITHOUT ROWID;
CREATE TABLE contents (sha256 BLOB PRIMARY KEY, block) WITHOUT ROWID;
CREATE TABLE stamps (stamp INTEGER PRIMARY KEY, number);
"""


@contextmanager
def open_entries() -> Iterator["Entries"]:
    """SQLite unlinks the file at once, so a crash leaves nothing. One thread at a time may use it."""
    try:
        with closing(sqlite3.connect("", check_same_thread=False)) as database:
            database.executescript(_SCHEMA)
            yield Entries(database)
    except sqlite3.OperationalError as error:
        raise OSError(errno.EIO, f"cannot sort the list of files: {error}: set TMPDIR to a disk with room") from error


class Entries:
    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._run = database.cursor().execute  # so each result has to be read before the next statement
        self._base: Manifest | None = None
        self._directory = b""  # exists, with all above it
        self._count = 0
        self._put(b"", DIRECTORY_ROW)

    def build_on(self, base: Manifest) -> None:
        """The contents of ``base`` can be used at the blocks that they have there."""
        self._base = base
        contents = ((content[3], place[0]) for content, place in base.unchecked_rows())  # checked in the new image
        self._database.executemany("INSERT OR IGNORE INTO contents VALUES (?, ?)", contents)
        stamps = ((stamp, number) for number, (_, (_, stamp)) in enumerate(base.unchecked_rows()) if stamp)
        self._database.executemany("INSERT OR IGNORE INTO stamps VALUES (?, ?)", stamps)

    def unchanged(self, path: bytes, stamp: int) -> Row | None:
        """The base's entry with this path and stamp."""
        if self._base is None:
            return None
        found = self._run("SELECT number FROM stamps WHERE stamp = ?", (stamp,)).fetchone()
        return self._base.row(found[0]) if found and self._base.key(found[0]) == key_of(path) else None

    def block_of(self, sha256: bytes) -> int | None:
        if sha256 == NO_BYTES:
            return 0
        found = self._run("SELECT block FROM contents WHERE sha256 = ?", (sha256,)).fetchone()
        return found[0] if found else None

    def stored(self, sha256: bytes, block: int) -> None:
        self._run("INSERT INTO contents VALUES (?, ?)", (sha256, block))

    def get(self, path: bytes) -> Row | None:
        found = self._run("SELECT * FROM entries WHERE key = ?", (key_of(path),)).fetchone()
        return Row(*found[1:]) if found else None

    def add(self, path: bytes, row: Row) -> None:
        """Missing directories above it are added. A later file replaces an earlier one, as in tar. Raises OSError."""
        if not is_path(path):
            raise OSError(errno.EINVAL, "not a path that a data set can have: rename it", path[:200])
        above = directory = path.rpartition(b"/")[0]
        while above != self._directory and self._put(above, DIRECTORY_ROW):
            above = above.rpartition(b"/")[0]
        self._directory = directory
        self._put(path, row)

    def _put(self, path: bytes, row: Row) -> bool:
        """Whether the path is new."""
        values = (key_of(path), *row)
        if self._run("INSERT OR IGNORE INTO entries VALUES (?, ?, ?, ?, ?, ?)", values).rowcount:
            self._count += 1
            if self._count > ENTRIES_MAX:
                raise OSError(errno.EFBIG, f"more than {ENTRIES_MAX} files: divide them among several data sets")
            return True
        if (self.get(path) == DIRECTORY_ROW) != (row == DIRECTORY_ROW):
            raise OSError(errno.EEXIST, "both a directory and a file have this path: rename one", os.fsdecode(path))
        self._run("REPLACE INTO entries VALUES (?, ?, ?, ?, ?, ?)", values)
        return False

    def manifest(self, block: int, new_bytes: int, created_s: int) -> tuple[Header, mmap.mmap]:
        """The manifest that begins at ``block``, with its header."""
        keys_bytes = files = total_bytes = 0
        with list_file() as local:
            for length, mode, size, sha256 in self._run(
                "SELECT length(key), mode, size, sha256 FROM entries ORDER BY key"
            ):
                keys_bytes += length
                local.write(CONTENT.pack(keys_bytes, mode, size, sha256))
                if stat.S_ISREG(mode):
                    files, total_bytes = files + 1, total_bytes + size
            local.writelines(key for (key,) in self._run("SELECT key FROM entries ORDER BY key"))
            local.writelines(PLACE.pack(*place) for place in self._run("SELECT block, stamp FROM entries ORDER BY key"))
            local.flush()
            data = mmap.mmap(local.fileno(), 0, prot=mmap.PROT_READ)
        (live_blocks,) = self._run(
            "SELECT sum((size + 4095) / 4096) FROM (SELECT DISTINCT block, size FROM entries)"
        ).fetchone()
        counts = self._count, keys_bytes, block, live_blocks, files, total_bytes, new_bytes, created_s
        return Header(*hashes_of(data, self._count), *counts), data
