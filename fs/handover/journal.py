"""Journal: a second copy of written bytes until their commit, in memory that outlives the process.

A write(2) under a write lease returns before its commit. Before it returns, its bytes are appended to a memfd, and a
record says where they belong. A successor writes them again, in their order.

The main rule: records are removed before anything else can follow the commit of their bytes: the reply to a recall, a
truncation, an append. So bytes that are written again never replace newer ones.

The memfd is used from its beginning again when no record is left. A write that finds no room commits all files.
"""

import errno
import os
from collections.abc import Iterator
from typing import Final, NamedTuple

from shoalfs.base.buffers import Buffer
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import KIB, MIB
from shoalfs.fs.handover.records import Records, Table

JOURNAL_BYTES: Final = 32 * MIB
# In the place of an offset, in an entry without bytes:
TRUNCATED: Final = -1  # the file was truncated at its open
DATED: Final = -2  # a program has set the mtime, to that of the entry

_ENTRY_BYTES_MIN: Final = 4 * KIB  # bounds the number of records, and so the time of a takeover


class Entry(NamedTuple):
    """One write. Its key is its position in the memfd, which is also its place in the order."""

    ino: InodeId
    offset_bytes: int
    length_bytes: int
    written_ns: int


class Journal:
    """``fd``: the memfd."""

    def __init__(self, records: Records, fd: int, size_bytes: int = JOURNAL_BYTES) -> None:
        self._table = Table[int, Entry](records, "write", int, Entry)
        self._fd = fd
        self._size_bytes = size_bytes
        self._entries: dict[InodeId, dict[int, Entry]] = {}  # Invariant: none is empty; each in the order of writing
        self._end_bytes = 0
        self._lap = 0  # how often the memfd was begun again
        for position, entry in sorted(self._table.read().items()):
            self._note(position, entry)

    @property
    def inodes(self) -> list[InodeId]:
        return list(self._entries)

    @property
    def used_bytes(self) -> int:
        return sum(entry.length_bytes for entries in self._entries.values() for entry in entries.values())

    def read(self, ino: InodeId) -> Iterator[tuple[Entry, bytes]]:
        for position, entry in self._entries.get(ino, {}).items():
            yield entry, os.pread(self._fd, entry.length_bytes, position)

    def add(self, ino: InodeId, offset_bytes: int, data: Buffer, written_ns: int) -> bool:
        """False: there is no room, and will be none until all files are committed."""
        if has_room := self.copy(data):
            self.record(Entry(ino, offset_bytes, len(data), written_ns))
        return has_room

    @property
    def has_room(self) -> bool:
        return not self._entries or self._end_bytes < self._size_bytes

    def add_accepted(self, ino: InodeId, data: bytes, written_ns: int) -> None:
        """The first bytes of a file, which the native extension has accepted. They cannot be refused, so the memfd may
        grow by what the extension can hold. Raises OSError."""
        if not self.copy(data) and os.pwrite(self._fd, data, self._end_bytes) < len(data):
            raise OSError(errno.ENOSPC, "no memory for the holder's copy of a new file")
        self.record(Entry(ino, 0, len(data), written_ns))

    def copy(self, data: Buffer) -> bool:
        """The first half of :meth:`add`, which has no effect yet."""
        if not self._entries and self._end_bytes:
            self._end_bytes, self._lap = 0, self._lap + 1
        position = self._end_bytes
        if position + len(data) > self._size_bytes or os.pwrite(self._fd, data, position) < len(data):
            self._end_bytes = max(position, self._size_bytes)
            return False
        return True

    def record(self, entry: Entry) -> None:
        """The second half. An entry without bytes needs no first half, and no room."""
        position = self._end_bytes
        self._note(position, entry)
        self._table.put(position, entry)
        self._table.commit()

    def _note(self, position: int, entry: Entry) -> None:
        self._entries.setdefault(entry.ino, {})[position] = entry
        self._end_bytes = position + max(entry.length_bytes, _ENTRY_BYTES_MIN)

    def mark(self) -> tuple[int, int]:
        """Stands for all writes so far."""
        return self._lap, self._end_bytes

    def remove(self, ino: InodeId, before: tuple[int, int] | None = None) -> None:
        """The writes to the file before this mark (None: all) are committed, or dropped."""
        entries = self._entries.get(ino)
        if entries is None:
            return
        for position in [at for at in entries if before is None or (self._lap, at) < before]:
            del entries[position]
            self._table.remove(position)
        if not entries:
            del self._entries[ino]
        self._table.commit()

    def cut(self, ino: InodeId, size_bytes: int) -> None:
        """The file was truncated."""
        entries = self._entries.get(ino, {})
        for position, entry in entries.items():
            if entry.offset_bytes + entry.length_bytes > size_bytes:
                entries[position] = entry._replace(length_bytes=max(0, size_bytes - entry.offset_bytes))
                self._table.put(position, entries[position])
        self._table.commit()
