"""Journal: a second copy of written bytes until their commit, in memory that outlives the process.

A write(2) under a write lease returns before its commit. Before it returns, its bytes are appended to a memfd, and a
record says where they belong. A successor writes them again, in their order.

The main rule: records are removed before anything else can follow the commit of their bytes: the reply to a recall, a
truncation, an append. So bytes that are written again never replace newer ones.

While the native extension gathers writes, it has the rest of the memfd (`fs/native/write/journal.h`). It
describes each write in a **slot** behind the bytes. This process turns the slots into records when it takes the writes
over; a successor does the same with those that are left.

The memfd is used from its beginning again when no record is left. A write that finds no room commits all files.
"""

import errno
import mmap
import os
import struct
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from shoalfs.base.buffers import Buffer
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import KIB, MIB
from shoalfs.fs.handover.records import Records, Table

JOURNAL_BYTES_MIN: Final = 32 * MIB
JOURNAL_BYTES_MAX: Final = 256 * MIB
JOURNAL_SLOTS_AT: Final = 2 * JOURNAL_BYTES_MAX  # whatever the size is: that of a successor may differ
JOURNAL_ENTRIES_MAX: Final = 8_192  # bounds the time of a takeover
# In the place of an offset, in an entry without bytes:
TRUNCATED: Final = -1  # the file was truncated at its open
DATED: Final = -2  # a program has set the mtime, to that of the entry


_SLOT: Final = struct.Struct("=QQqII")  # inode, offset, time, position, length; length 0: it is unused or incomplete


def journal_bytes_for(processors: int, ceiling_bytes: int) -> int:
    """All files are committed when it is full, so a fast machine needs a larger one. ``ceiling_bytes`` 0: none."""
    return max(
        JOURNAL_BYTES_MIN, min(processors * 8 * MIB, ceiling_bytes // 16 or JOURNAL_BYTES_MAX, JOURNAL_BYTES_MAX)
    )


class Entry(NamedTuple):
    """One write. Its key is its position in the memfd, which is also its place in the order."""

    ino: InodeId
    offset_bytes: int
    length_bytes: int
    written_ns: int


class Journal:
    """``fd``: the memfd."""

    def __init__(self, records: Records, fd: int, size_bytes: int = JOURNAL_BYTES_MIN) -> None:
        self._table = Table[int, Entry](records, "write", int, Entry)
        self._fd = fd
        self._size_bytes = size_bytes
        self._entry_bytes_min = max(4 * KIB, -(-size_bytes // JOURNAL_ENTRIES_MAX))
        self._last_look = (-1, 0)  # the mark at the last :meth:`give_back`
        self._entries: dict[InodeId, dict[int, Entry]] = {}  # Invariant: none is empty; each in the order of writing
        self._end_bytes = 0
        self._lap = 0  # how often the memfd was begun again
        self._memory: mmap.mmap | None = None
        self._reclaim: Callable[[], None] | None = None  # None: the extension does not have it
        for position, entry in sorted(self._table.read().items()):
            self._note(position, entry)
        self._record_slots(0, JOURNAL_ENTRIES_MAX)

    @property
    def inodes(self) -> list[InodeId]:
        return list(self._entries)

    @property
    def used_bytes(self) -> int:
        return sum(entry.length_bytes for entries in self._entries.values() for entry in entries.values())

    def is_written_since(self, ino: InodeId, mtime_ns: int, ctime_ns: int | None) -> bool:
        """Whether a write has followed the call that set or showed these times."""
        last = next(reversed(self._entries.get(ino, {}).values()), None)
        return last is not None and last.length_bytes > 0 and mtime_ns != last.written_ns > (ctime_ns or 0)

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
        if not self.copy(data) and (
            self._end_bytes + len(data) > JOURNAL_SLOTS_AT or os.pwrite(self._fd, data, self._end_bytes) < len(data)
        ):
            raise OSError(errno.ENOSPC, "no memory for the holder's copy of a new file")
        self.record(Entry(ino, 0, len(data), written_ns))

    def copy(self, data: Buffer) -> bool:
        """The first half of :meth:`add`, which has no effect yet."""
        position = self._next_position()
        if position + len(data) > self._size_bytes or os.pwrite(self._fd, data, position) < len(data):
            self._end_bytes = max(position, self._size_bytes)
            return False
        return True

    def record(self, entry: Entry) -> None:
        """The second half. An entry without bytes needs no first half, and no room."""
        if self._reclaim is not None:
            self._reclaim()
        position = self._end_bytes
        self._note(position, entry)
        self._table.put(position, entry)
        self._table.commit()

    def _next_position(self) -> int:
        if self._reclaim is not None:
            self._reclaim()
        if not self._entries and self._end_bytes:
            self._end_bytes, self._lap = 0, self._lap + 1
        return self._end_bytes

    def _mapped(self) -> mmap.mmap:
        if self._memory is None:
            os.ftruncate(self._fd, end := JOURNAL_SLOTS_AT + JOURNAL_ENTRIES_MAX * _SLOT.size)
            self._memory = mmap.mmap(self._fd, end)
        return self._memory

    def give_back(self) -> None:
        """Free the memory beyond JOURNAL_BYTES_MIN, if the journal is empty and unused since the last call."""
        if os.fstat(self._fd).st_blocks * 512 <= JOURNAL_BYTES_MIN + MIB:
            return
        before, self._last_look = self._last_look, self.mark()
        if before == self._last_look and not self._entries and self._reclaim is None:
            self._mapped().madvise(mmap.MADV_REMOVE, JOURNAL_BYTES_MIN, JOURNAL_SLOTS_AT - JOURNAL_BYTES_MIN)

    def share(self, reclaim: Callable[[], None]) -> tuple[mmap.mmap, int, int, int]:
        """Returns the memory, the size of its bytes, the least that an entry takes of them, and the first free
        position. ``reclaim`` must call :meth:`gathered` and :meth:`returned`."""
        memory, position = self._mapped(), self._next_position()
        self._reclaim = reclaim
        return memory, self._size_bytes, self._entry_bytes_min, position

    def gathered(self, position: int) -> None:
        """The slots before this position are complete, and the caller gives their bytes to the files in this step."""
        if self._reclaim is not None and position > self._end_bytes:
            self._record_slots(self._end_bytes // self._entry_bytes_min, position // self._entry_bytes_min)

    def returned(self) -> None:
        self._reclaim = None

    def _record_slots(self, first: int, end: int) -> None:
        """A process that is killed before it has cleared them leaves slots that repeat the last records."""
        slots = os.pread(self._fd, (end - first) * _SLOT.size, at := JOURNAL_SLOTS_AT + first * _SLOT.size)
        entries = {
            position: Entry(ino, offset_bytes, length_bytes, written_ns)
            for ino, offset_bytes, written_ns, position, length_bytes in _SLOT.iter_unpack(slots)
            if length_bytes
        }
        for position, entry in entries.items():
            self._note(position, entry)
        self._table.put_now(entries)
        os.pwrite(self._fd, bytes(len(slots)), at)

    def _note(self, position: int, entry: Entry) -> None:
        self._entries.setdefault(entry.ino, {})[position] = entry
        self._end_bytes = max(self._end_bytes, position + max(entry.length_bytes, self._entry_bytes_min))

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
