"""Entries: the files of a version that is being written, in bounded memory.

A file that is as in the version before, the *base*, is only marked as kept. All others are sorted in a temporary
database. The new manifest is the merge of both.
"""

import errno
import mmap
import os
import re
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import accumulate, chain, compress, count, groupby, islice
from typing import Any, Final

from shoalfs.datasets.base_index import BaseIndex
from shoalfs.datasets.manifest import (
    BLOCK,
    CONTENT,
    DIRECTORY,
    ENTRIES_MAX,
    FILE,
    NO_BYTES,
    PAGE_ENTRIES,
    PLACE,
    PROGRAM,
    Columns,
    Header,
    Manifest,
    Packed,
    Row,
    hashes_of,
    is_path,
    key_of,
    pages_of,
)
from shoalfs.datasets.temporary import list_file, zeros

DIRECTORY_ROW: Final = Row(DIRECTORY, 0, NO_BYTES, 0, 0)

_KEPT: Final = 1
_REPLACED: Final = 2  # the database has its key
_KEPT_RUN: Final = re.compile(b"%c{1,%d}" % (_KEPT, PAGE_ENTRIES))
_PARTS_PER_WRITE: Final = 16
_SCHEMA: Final = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -65536;
CREATE TABLE entries (key BLOB PRIMARY KEY, mode, size, sha256, block, stamp) WITHOUT ROWID;
CREATE TABLE contents (sha256 BLOB PRIMARY KEY, block) WITHOUT ROWID;
"""


@contextmanager
def open_entries() -> Iterator[Entries]:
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
        self._base: BaseIndex | None = None
        self._marks = bytearray()  # for each entry of the base
        self._directory = b""  # exists, with all above it
        self._count = self._keys_bytes = 0
        self._put(b"", DIRECTORY_ROW)

    def build_on(self, base: Manifest) -> None:
        """The contents of ``base`` can be used at the blocks that they have there."""
        self._base, self._marks = BaseIndex(base), bytearray(base.header.entries)

    @property
    def has_base(self) -> bool:
        return self._base is not None

    def keep(self, directory: bytes, names: Sequence[bytes], modes: Sequence[int], stamps: Sequence[int]) -> list[int]:
        """Add those files of a directory that the base has with the same stamp, and return the positions of the others.
        Mode 0: as in the base. Raises OSError."""
        if (base := self._base) is None or not names:
            return list(range(len(names)))
        prefix, marks, others = directory + b"\0", self._marks, []
        keys = [prefix + name for name in names]
        for at, mode, stamp, number, old_mode, old_stamp in zip(count(), modes, stamps, *base.find_siblings(keys)):
            if stamp != old_stamp or not stamp:
                others.append(at)
            elif marks[number] or (mode != old_mode and mode):
                self.add(base.manifest.path(number), base.manifest.row(number)._replace(mode=mode or old_mode))
            else:
                marks[number] = _KEPT
                continue
            keys[at] = b""
        if kept := list(filter(None, keys)):
            self._count_in(len(kept), sum(map(len, kept)))
            self._add_directory(directory)
        return others

    def block_of(self, sha256: bytes) -> int | None:
        if sha256 == NO_BYTES:
            return 0
        found = self._run("SELECT block FROM contents WHERE sha256 = ?", (sha256,)).fetchone()
        if found is None and self._base is not None:
            return self._base.block_of(sha256)
        return found[0] if found else None

    def stored(self, sha256: bytes, block: int) -> None:
        self._run("INSERT INTO contents VALUES (?, ?)", (sha256, block))

    def get(self, path: bytes) -> Row | None:
        if self._base is not None and self._marks[number := self._base.find(key_of(path))] == _KEPT:
            return self._base.manifest.row(number)
        found = self._run("SELECT * FROM entries WHERE key = ?", (key_of(path),)).fetchone()
        return Row(*found[1:]) if found else None

    def add(self, path: bytes, row: Row) -> None:
        """Missing directories above it are added. A later file replaces an earlier one, as in tar. Raises OSError."""
        if not is_path(path):
            raise OSError(errno.EINVAL, "not a path that a data set can have: rename it", path[:200])
        self._add_directory(path.rpartition(b"/")[0])
        self._put(path, row)

    def _add_directory(self, directory: bytes) -> None:
        above = directory
        while above != self._directory and self._put(above, DIRECTORY_ROW):
            above = above.rpartition(b"/")[0]
        self._directory = directory

    def _put(self, path: bytes, row: Row) -> bool:
        """Whether the path is new."""
        key = key_of(path)
        if self._base is not None and (number := self._base.find(key)):
            if self._marks[number] == _KEPT:
                self._run("INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?)", (key, *self._base.manifest.row(number)))
            self._marks[number] = _REPLACED
        values = (key, *row)
        if self._run("INSERT OR IGNORE INTO entries VALUES (?, ?, ?, ?, ?, ?)", values).rowcount:
            self._count_in(1, len(key))
            return True
        if (self.get(path) == DIRECTORY_ROW) != (row == DIRECTORY_ROW):
            raise OSError(errno.EEXIST, "both a directory and a file have this path: rename one", os.fsdecode(path))
        self._run("REPLACE INTO entries VALUES (?, ?, ?, ?, ?, ?)", values)
        return False

    def _count_in(self, count: int, keys_bytes: int) -> None:
        self._count += count
        self._keys_bytes += keys_bytes
        if self._count > ENTRIES_MAX:
            raise OSError(errno.EFBIG, f"more than {ENTRIES_MAX} files: divide them among several data sets")

    def _in_order(self) -> Iterator[range | list[Any]]:
        """Runs of entries of the base that are kept, and between them rows of the database."""
        base, done = self._base if _KEPT in self._marks else None, 0
        rows = self._run("SELECT * FROM entries ORDER BY key")
        groups = [(0, rows)] if base is None else groupby(rows, lambda row: base.position(row[0]))
        for position, group in chain(groups, [(len(self._marks), iter(()))]):
            yield from (range(*run.span()) for run in _KEPT_RUN.finditer(self._marks, done, position))
            while page := list(islice(group, PAGE_ENTRIES)):
                yield page
            done = max(done, position)

    def _packed(self) -> Iterator[Packed]:
        keys_bytes = 0
        for part in self._in_order():
            if isinstance(part, range):
                assert self._base is not None
                packed = self._base.manifest.packed(part, keys_bytes)
            else:
                keys, modes, sizes, sha256s, blocks, stamps = zip(*part, strict=True)
                ends = islice(accumulate(map(len, keys), initial=keys_bytes), 1, None)
                columns = (
                    map(CONTENT.pack, ends, modes, sizes, sha256s, strict=False),
                    keys,
                    map(PLACE.pack, blocks, stamps, strict=False),
                )
                packed = Packed(*map(b"".join, columns))
            keys_bytes += len(packed.keys)
            yield packed

    def manifest(self, block: int, new_bytes: int, created_s: int) -> tuple[Header, mmap.mmap]:
        """The manifest that begins at ``block``, with its header."""
        keys_at, keys_bytes, packed = self._count * CONTENT.size, self._keys_bytes, self._packed()
        offsets = [0, keys_at, keys_at + keys_bytes]
        with list_file() as local:
            while batch := list(islice(packed, _PARTS_PER_WRITE)):
                for which, parts in enumerate(zip(*batch, strict=True)):
                    local.seek(offsets[which])
                    offsets[which] += local.write(b"".join(parts))
            local.flush()
            data = mmap.mmap(local.fileno(), 0, prot=mmap.PROT_READ)
        counted, files, total_bytes, live_blocks = zeros(block // 8 + 1), 0, 0, 0
        for page in pages_of(range(self._count)):
            modes, sizes, blocks = Columns.at(data, keys_at + keys_bytes, page)
            regular = list(compress(sizes, map({FILE, PROGRAM}.__contains__, modes)))
            files, total_bytes = files + len(regular), total_bytes + sum(regular)
            live_blocks += _count_blocks(counted, blocks, sizes)
        counts = self._count, keys_bytes, block, live_blocks, files, total_bytes, new_bytes, created_s
        return Header(*hashes_of(data, self._count), *counts), data


def _count_blocks(counted: memoryview, blocks: Sequence[int], sizes_bytes: Sequence[int]) -> int:
    """Count the blocks of these contents. Each content counts once: ``counted`` has a bit for its first block."""
    count = 0
    for block, size_bytes in zip(blocks, sizes_bytes, strict=True):
        if not counted[at := block >> 3] & (bit := 1 << (block & 7)):
            counted[at] |= bit
            count += (size_bytes + BLOCK - 1) // BLOCK
    return count
