"""WriteRecorder: a second copy of written bytes until their commit, in memory that outlives the process.

A write(2) under a write lease returns before its commit. Before it returns, its bytes are appended to a memfd, and a
record says where they belong. A successor writes them again, in their order.

The main rule: records are removed before anything else can follow the commit of their bytes: the reply to a recall, a
truncation, an append. So bytes that are written again never replace newer ones.

While the native extension gathers writes, it has the rest of the memfd (`fs/native/write/recorder.h`). It
describes each write in a **slot** behind the bytes. This process turns the slots into records when it takes the writes
over; a successor does the same with those that are left.

The memfd is used from its beginning again when no record is left, or behind those that the recorder's ``restart`` has
moved there (`fs/handover/recorder_room.py`). Only the order within a file matters, so the first bytes of a new file may
also take a **gap** between records. A stream of new files thus never fills the recorder.
"""

import errno
import mmap
import os
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import KIB, MIB
from shoalfs.fs.handover.records import Records, Table

RECORDER_BYTES_MIN: Final = 32 * MIB
RECORDER_BYTES_MAX: Final = 256 * MIB
RECORDER_SLOTS_AT: Final = 2 * RECORDER_BYTES_MAX  # whatever the size is: that of a successor may differ
RECORDER_ENTRIES_MAX: Final = 8_192  # entries between two restarts; bounds the time of a takeover
# The rest is for :meth:`WriteRecorder.add_accepted`: 36 MiB in 768 files, each with up to three entries of 44 KiB.
_LIMIT_BYTES_MAX: Final = RECORDER_SLOTS_AT - 160 * MIB
# In the place of an offset, in an entry without bytes:
TRUNCATED: Final = -1  # the file was truncated at its open
DATED: Final = -2  # a program has set the mtime, to that of the entry
RESIZED: Final = -3  # minus the size that a program has given the file


_SLOT: Final = struct.Struct("=QQqII")  # inode, offset, time, position, length; length 0: it is unused or incomplete


def recorder_bytes_for(processors: int, ceiling_bytes: int) -> int:
    """The size of the recorder.

    All files are committed when it is full, so a fast machine needs a larger one. ``ceiling_bytes`` 0: none.
    """
    return max(
        RECORDER_BYTES_MIN, min(processors * 8 * MIB, ceiling_bytes // 16 or RECORDER_BYTES_MAX, RECORDER_BYTES_MAX)
    )


class Entry(NamedTuple):
    """One write. Its key is its position in the memfd, which is also its place in the order of its file."""

    ino: InodeId
    offset_bytes: int
    length_bytes: int
    written_ns: int


_Placed = tuple[int, Entry]  # with its position


def _spacing_bytes(limit_bytes: int) -> int:
    """The least that a write takes of a recorder of this size, so that each has a slot."""
    return max(4 * KIB, -(-limit_bytes // RECORDER_ENTRIES_MAX))


class WriteRecorder:
    """The copies of uncommitted writes.

    ``fd``: the memfd. ``full`` wakes its tasks when the room is used up, and for each write that finds none.
    """

    def __init__(self, records: Records, fd: int, size_bytes: int = RECORDER_BYTES_MIN) -> None:
        self._table = Table[int, Entry](records, "write", int, Entry)
        self._fd = fd
        self.size_bytes: Final = size_bytes
        self.full = trio.lowlevel.ParkingLot()
        self._last_look = -1  # the moment of the last :meth:`give_back`
        # By serial number, which a move does not change. Invariant: none is empty; positions rise within each.
        self._entries: dict[InodeId, dict[int, _Placed]] = {}
        self._serial = 0
        self._begin_at(0)
        self._memory: mmap.mmap | None = None
        self._reclaim: Callable[[], None] | None = None  # None: the extension does not have the recorder
        self._record_slots(0, RECORDER_ENTRIES_MAX)
        self._note(sorted(self._table.read().items()))

    def _begin_at(self, position: int) -> None:
        """Records before this position take only half of their size from the room for new ones. So there is room until
        they have twice the recorder's size."""
        self._end_bytes = position
        self._gaps: list[range] = []  # the first gap is at the end of the list
        self._has_new_gaps = False
        self._limit_bytes = min(self.size_bytes + position // 2, 2 * self.size_bytes, _LIMIT_BYTES_MAX)
        self._entry_bytes_min = _spacing_bytes(self._limit_bytes)

    @property
    def inodes(self) -> list[InodeId]:
        return list(self._entries)

    @property
    def used_bytes(self) -> int:
        return sum(entry.length_bytes for entries in self._entries.values() for _, entry in entries.values())

    def is_written_since(self, ino: InodeId, mtime_ns: int, ctime_ns: int | None) -> bool:
        """Whether a write has followed the call that set or showed these times."""
        if ino not in self._entries:
            return False
        _, last = next(reversed(self._entries[ino].values()))
        is_change = last.length_bytes > 0 or last.offset_bytes <= RESIZED
        return is_change and mtime_ns != last.written_ns > (ctime_ns or 0)

    def is_truncated(self, ino: InodeId) -> bool:
        """Whether the truncation at the file's open is still to be committed."""
        return any(entry.offset_bytes == TRUNCATED for _, entry in self._entries.get(ino, {}).values())

    def written_ranges(self, ino: InodeId) -> list[tuple[int, int]]:
        """The start and end of each recorded write to the file; none if its size was changed, too."""
        entries = [entry for _, entry in self._entries.get(ino, {}).values()]
        if any(entry.offset_bytes == TRUNCATED or entry.offset_bytes <= RESIZED for entry in entries):
            return []
        return [(one.offset_bytes, one.offset_bytes + one.length_bytes) for one in entries if one.length_bytes]

    def read(self, ino: InodeId) -> Iterator[tuple[Entry, bytes]]:
        for position, entry in self._entries.get(ino, {}).values():
            yield entry, os.pread(self._fd, entry.length_bytes, position)

    def add(self, ino: InodeId, offset_bytes: int, data: Buffer, written_ns: int) -> bool:
        """Copy a write into the recorder. Returns False without room; there is none until it is empty or restarted."""
        if has_room := self.copy(data):
            self.record(Entry(ino, offset_bytes, len(data), written_ns))
        return has_room

    @property
    def has_room(self) -> bool:
        return not self._entries or self._end_bytes < self._limit_bytes

    @property
    def is_sparse(self) -> bool:
        """Whether its records are so few that moving them costs less than committing their files."""
        lengths = (entry.length_bytes for entries in self._entries.values() for _, entry in entries.values())
        return sum(max(one, self._entry_bytes_min) for one in lengths) <= self.size_bytes // 8

    def add_accepted(self, data: bytes, written: Entry, *later: Entry) -> None:
        """The first bytes of a file, which the native extension has accepted. They cannot be refused, so the memfd may
        grow by what the extension can hold. ``later``: entries without bytes. Raises OSError."""
        spacing_bytes = self._entry_bytes_min
        size_bytes = max(len(data), spacing_bytes)
        needed_bytes = size_bytes + len(later) * spacing_bytes
        if written.ino in self._entries or (position := self._take_gap(needed_bytes)) is None:
            position = self._next_position()
        if position + len(data) > RECORDER_SLOTS_AT or os.pwrite(self._fd, data, position) < len(data):
            raise OSError(errno.ENOSPC, "no memory for the second copy of a new file")
        self._record_at(position, written)
        for count, entry in enumerate(later):
            self._record_at(position + size_bytes + count * spacing_bytes, entry)

    def _take_gap(self, size_bytes: int) -> int | None:
        while self._gaps or self._has_new_gaps:
            if not self._gaps:
                self._gaps, self._has_new_gaps = [*self._find_gaps()][::-1], False
            elif len(gap := self._gaps.pop()) >= size_bytes:
                self._gaps.append(gap[size_bytes:])
                return gap.start
        return None

    def _find_gaps(self) -> Iterator[range]:
        end = 0
        for position, entry in sorted([one for entries in self._entries.values() for one in entries.values()]):
            if position > end:
                yield range(end, position)
            end = position + max(entry.length_bytes, self._entry_bytes_min)
        if self._entries:
            yield range(end, self._end_bytes)

    def copy(self, data: Buffer) -> bool:
        """The first half of :meth:`add`, which has no effect yet."""
        position = self._next_position()
        if position + len(data) > self._limit_bytes or os.pwrite(self._fd, data, position) < len(data):
            self._end_bytes = max(position, self._limit_bytes)
            self.full.unpark_all()
            return False
        return True

    def record(self, entry: Entry) -> None:
        """The second half. An entry without bytes needs no first half, and no room."""
        if self._reclaim is not None:
            self._reclaim()
        self._record_at(self._end_bytes, entry)

    def _record_at(self, position: int, entry: Entry) -> None:
        self._note(((position, entry),))
        self._table.put(position, entry)
        self._table.commit()

    def _next_position(self) -> int:
        if self._reclaim is not None:
            self._reclaim()
        if not self._entries and self._end_bytes:
            self._begin_at(0)
        return self._end_bytes

    def restart(self) -> None:
        """Move the records towards the beginning, in their order, and go on behind them.

        The process may be killed at any point, so no bytes are overwritten while a committed record has them. A record
        that would overlap itself stays where it is."""
        self._next_position()
        records = sorted((one, serial) for entries in self._entries.values() for serial, one in entries.items())
        spacing_bytes, end = _spacing_bytes(self.size_bytes), 0
        free_until = 0  # the first position that a committed record may have
        for (position, entry), serial in records:
            length_bytes = max(entry.length_bytes, spacing_bytes)
            if end + length_bytes > position:
                end = position + length_bytes
                continue
            if end + length_bytes > free_until:
                self._table.commit()
                free_until = position
            if os.pwrite(self._fd, os.pread(self._fd, entry.length_bytes, position), end) < entry.length_bytes:
                raise OSError(errno.ENOSPC, "no memory for the second copy of written bytes")
            self._table.remove(position)
            self._table.put(end, entry)
            self._entries[entry.ino][serial] = end, entry
            end += length_bytes
        self._table.commit()
        self._begin_at(end)

    def _mapped(self) -> mmap.mmap:
        if self._memory is None:
            os.ftruncate(self._fd, end := RECORDER_SLOTS_AT + RECORDER_ENTRIES_MAX * _SLOT.size)
            self._memory = mmap.mmap(self._fd, end)
        return self._memory

    def give_back(self) -> None:
        """Free the memory beyond RECORDER_BYTES_MIN, if the recorder is empty and unused since the last call."""
        if os.fstat(self._fd).st_blocks * 512 <= RECORDER_BYTES_MIN + MIB:
            return
        before, self._last_look = self._last_look, self.moment()
        if before == self._last_look and not self._entries and self._reclaim is None:
            self._mapped().madvise(mmap.MADV_REMOVE, RECORDER_BYTES_MIN, RECORDER_SLOTS_AT - RECORDER_BYTES_MIN)

    def share(self, reclaim: Callable[[], None]) -> tuple[mmap.mmap, int, int, int]:
        """Let the extension write to the recorder.

        Returns the memory, the size of its bytes, the least that an entry takes of them, and the first free position.
        ``reclaim`` must call :meth:`gathered` and :meth:`returned`.
        """
        memory, position = self._mapped(), self._next_position()
        self._reclaim = reclaim
        return memory, self._limit_bytes, self._entry_bytes_min, position

    def gathered(self, position: int) -> None:
        """The slots before this position are complete, and the caller gives their bytes to the files in this step."""
        if self._reclaim is not None and position > self._end_bytes:
            first, end = self._end_bytes // self._entry_bytes_min, position // self._entry_bytes_min
            self._note(self._record_slots(first, end).items())

    def returned(self) -> None:
        self._reclaim = None

    def _record_slots(self, first: int, end: int) -> dict[int, Entry]:
        """A process that is killed before it has cleared them leaves slots that repeat the last records."""
        at, size_bytes, memory = RECORDER_SLOTS_AT + first * _SLOT.size, (end - first) * _SLOT.size, self._memory
        slots = os.pread(self._fd, size_bytes, at) if memory is None else memory[at : at + size_bytes]
        entries = {
            position: Entry(ino, offset_bytes, length_bytes, written_ns)
            for ino, offset_bytes, written_ns, position, length_bytes in _SLOT.iter_unpack(slots)
            if length_bytes
        }
        self._table.put_now(entries)
        if memory is None:
            os.pwrite(self._fd, bytes(len(slots)), at)
        else:
            memory[at : at + size_bytes] = bytes(size_bytes)
        return entries

    def _note(self, placed: Iterable[_Placed]) -> None:
        files, end_bytes, least_bytes = self._entries, self._end_bytes, self._entry_bytes_min
        for one in placed:
            position, (ino, _, length_bytes, _) = one
            files.setdefault(ino, {})[self._serial] = one
            self._serial += 1
            end_bytes = max(end_bytes, position + length_bytes, position + least_bytes)
        self._end_bytes = end_bytes
        if self._end_bytes >= self._limit_bytes:
            self.full.unpark_all()

    def moment(self) -> int:
        """Stands for all writes so far."""
        return self._serial

    def remove(self, ino: InodeId, before: int | None = None) -> None:
        """The writes to the file before this moment (None: all) are committed, or dropped."""
        entries = self._entries.get(ino)
        if entries is None:
            return
        for serial in [one for one in entries if before is None or one < before]:
            self._table.remove(entries.pop(serial)[0])
        if not entries:
            del self._entries[ino]
        self._has_new_gaps = True
        self._table.commit()

    def cut(self, ino: InodeId, size_bytes: int) -> None:
        """The file was truncated."""
        entries = self._entries.get(ino, {})
        for serial, (position, entry) in entries.items():
            if entry.offset_bytes + entry.length_bytes > size_bytes:
                shorter = entry._replace(length_bytes=max(0, size_bytes - entry.offset_bytes))
            elif entry.offset_bytes < RESIZED - size_bytes:
                shorter = entry._replace(offset_bytes=RESIZED - size_bytes)
            else:
                continue
            entries[serial] = position, shorter
            self._table.put(position, shorter)
        self._table.commit()
