"""Frees the disk space that deleted records still take: their heads, and whatever a crash left of them.

DELETE (chunk_store.py) marks the head of a record as dead, punches out its data, and removes it from the index. The
head stays, so that no crash in between brings the chunk back. This module turns the whole record into a hole. That
leaves a gap, like that of a record that was withdrawn while it was written, and every release reads past gaps. The
order is:

1. DELETE is done: the record is dead on disk, and the index does not have it. After a crash before the next step, the
   head stays until the segment is scanned.
2. fdatasync: the hole in place of the data is on disk. Otherwise a power loss could leave data behind a gap, and a page
   of it that begins as a header does would count as damage.
3. The whole record is punched out, together with its neighbours. After a power loss it is a dead head or a gap, and
   both say that nothing is there.

Records that were deleted since the start are noted in memory. What an earlier run left, or an earlier release, which
kept all heads, is found by scanning sealed segments that take more disk space than their live records.

One :meth:`DeadRecords.give_back` syncs SEGMENTS_PER_STEP files at most, or reads RECORDS_PER_STEP heads. At most
RANGES_NOTED_MAX ranges are noted; a scan finds the others later. Thread-safe, except that only one thread at a time may
call :meth:`DeadRecords.give_back`. Raises OSError and IndexDamaged.
"""

import threading
from collections.abc import Iterable, Iterator
from typing import Final

from shoalfs.base.limits import MIB
from shoalfs.chunkserver.store import segment_scan
from shoalfs.chunkserver.store.disk import Disk
from shoalfs.chunkserver.store.index import Index, Row, row_of
from shoalfs.chunkserver.store.record import Header, State, record_bytes
from shoalfs.chunkserver.store.segments import Segments

SEGMENTS_PER_STEP: Final = 16
RECORDS_PER_STEP: Final = 2_000
RANGES_NOTED_MAX: Final = 262_144
_WORTH_BYTES: Final = MIB  # a segment with less dead space than this is not scanned

_Range = tuple[int, int]  # from, to


class DeadRecords:
    """The dead records of one target. ``kept_bytes`` is the disk space of its segments, less that of live records. It
    is counted whenever no segment is left to scan. ``deleting`` is held during a DELETE."""

    def __init__(
        self, disk: Disk, cluster_id: bytes, index: Index, segments: Segments, deleting: threading.Lock
    ) -> None:
        self._deleting = deleting
        self.kept_bytes = 0
        self._disk = disk
        self._cluster_id = cluster_id
        self._index = index
        self._segments = segments
        self._lock = threading.Lock()
        self._noted: dict[int, list[_Range]] = {}  # by segment
        self._noted_count = 0  # Invariant: the sum of the lengths in ``_noted``
        self._looked_through: set[int] = set()
        self._looking_at: tuple[int, int] | None = None  # the segment that is being scanned, and how far
        self._is_counted = False  # nothing was freed since ``kept_bytes`` was counted

    def note(self, rows: Iterable[Row]) -> None:
        """Note records that are dead: their data is punched out, and the index does not have them any more."""
        if not self._segments.holes:
            return  # moving.py empties segments there
        with self._lock:
            for row in rows:
                if self._noted_count < RANGES_NOTED_MAX:
                    end_bytes = row.position_bytes + record_bytes(row.chunk_bytes)
                    self._noted.setdefault(row.segment, []).append((row.position_bytes, end_bytes))
                    self._noted_count += 1
                else:
                    self._looked_through.discard(row.segment)

    def give_back(self) -> bool:
        """Do one step. Returns False if nothing is left to do."""
        if not self._segments.holes:
            return False
        with self._lock:
            some = [(number, self._noted.pop(number)) for number in list(self._noted)[:SEGMENTS_PER_STEP]]
            self._noted_count -= sum(len(ranges) for _, ranges in some)
        for number, ranges in some:
            self._free(number, ranges)
        if self._look_through():
            self._is_counted = False
            return True
        if some or not self._is_counted:
            self.kept_bytes = self._kept_bytes()
            self._is_counted = True
        return bool(some)

    def _free(self, number: int, ranges: list[_Range]) -> None:
        try:
            with self._segments.use(number) as fd:
                self._segments.sync_in_place_change(number)
                for start, end in _joined(ranges):
                    self._segments.free(fd, start, end - start)
        except FileNotFoundError:
            pass  # the segment was removed, because no record in it was alive

    def _look_through(self) -> bool:
        """Scan some heads of a segment with much dead space. Returns False if there is none."""
        if self._looking_at is None:
            number = next(self._keeping_much(), None)
            if number is None:
                return False
            self._looking_at = number, 0
        number, position = self._looking_at
        try:
            with self._segments.use(number) as fd:
                end = self._free_some(
                    segment_scan.Segment(self._disk, fd, number, self._cluster_id, self._disk.size(fd)), position
                )
        except FileNotFoundError:
            end = None
        self._looking_at = None if end is None else (number, end)
        if end is None:
            self._looked_through.add(number)
        return True

    def _keeping_much(self) -> Iterator[int]:
        sealed = self._segments.sealed()
        self._looked_through.intersection_update(sealed)
        for number in sorted(sealed - self._looked_through):
            if self._segments.allocated_bytes(number) - self._index.segment(number).live_bytes >= _WORTH_BYTES:
                yield number
            else:
                self._looked_through.add(number)

    def _free_some(self, segment: segment_scan.Segment, position: int) -> int | None:
        """Free the space of some dead records of a segment.

        Returns where to continue; None at the end of the segment.
        """
        dead: list[_Range] = []
        left = RECORDS_PER_STEP
        for item in segment_scan.walk(segment, position):
            if isinstance(item, segment_scan.Found):
                header = item.header
                position = header.position_bytes + header.record_bytes
                if item.whole and self._is_gone(header):
                    data_bytes = header.position_bytes + header.data_offset
                    self._segments.free(segment.fd, data_bytes, position - data_bytes)
                    dead.append((header.position_bytes, position))
            else:
                position = item.end_bytes
            left -= 1
            if not left:
                break
        if dead:
            self._free(segment.number, dead)
        return position if position < segment.size_bytes else None

    def _is_gone(self, header: Header) -> bool:
        """Whether the record is dead, and no DELETE will read its head again."""
        if header.state is not State.DEAD:
            return False
        with self._deleting:  # until its end the checkpoint of the index has the row
            return self._index.get(header.chunk) != row_of(header)

    def _kept_bytes(self) -> int:
        live = self._index.segments()
        kept = 0
        for number, end_bytes in self._segments.ends().items():
            taken = min(end_bytes, self._segments.allocated_bytes(number))  # some filesystems reserve more
            kept += max(0, taken - (live[number].live_bytes if number in live else 0))
        return max(0, kept - self._segments.in_flight_bytes)


def _joined(ranges: list[_Range]) -> Iterator[_Range]:
    """The ranges in order, with adjacent ones joined."""
    ranges.sort()
    start, end = ranges[0]
    for next_start, next_end in ranges[1:]:
        if next_start != end:
            yield start, end
            start = next_start
        end = next_end
    yield start, end
