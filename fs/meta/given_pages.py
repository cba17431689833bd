"""GivenPages: what the kernel's pages of one file contained before any store through a mapping.

The kernel writes a page back whole, and does not say which bytes a program has stored. They are those that differ from
what the page was given: by a READ, a write(2), or its last write-back. That is recorded here for each file that can be
mapped for writing. A **span** refers to a hole, or to an extent, whose chunk never changes. A **copy** has the bytes,
where no chunk has them yet or this mount no longer knows which does.

A record is **current** if no other client is known to have changed the file since. It then equals what a read on this
mount returns, so it may be replaced by another record of that.

The kernel does not report which pages it drops. So a record stays until another replaces it, or until the mount has had
all pages dropped (`fs/vfs/page_records.py`). Nothing proves that no WRITE of one is left in the kernel then. So a range
without a record is current only until another client changes the file, and not where an outdated one was forgotten.

The records end with their process. For a successor a range without one may have **inherited** pages. They were given
the file's present bytes only if it is **unshared**: no other client has changed it since it can be mapped.
"""

import mmap
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import count
from typing import Final, NamedTuple

from shoalfs.base.buffers import Buffer
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX, KIB
from shoalfs.base.range_map import Piece, RangeMap
from shoalfs.fs.data.extent_map import Hole, Span, cut
from shoalfs.fs.data.file_data import FileData
from shoalfs.mds.messages import Extent

_RECORD_BYTES: Final = 256  # the memory of a record, besides the bytes of a copy
_JOINED_MAX: Final = 256  # records that are handled in one step
_COPY_BYTES: Final = 64 * KIB  # of one copy of an extent, all of which stays in memory while a part does
_DOUBTFUL_MAX: Final = 1_024  # ranges; beyond that, the whole file is
_OUTDATED: Final = -1
_ALL: Final = (0, FILE_SIZE_BYTES_MAX + mmap.PAGESIZE)

Range = tuple[int, int]


class Copy(NamedTuple):
    offset_bytes: int
    data: Buffer


@dataclass(slots=True)
class _Record[T]:
    foreign_changes: int  # the counter of the file at the time
    serial: int
    content: T


class GivenPages:
    """Records what the kernel was given for the pages of one file, so that a program's stores can be told from the
    rest.

    ``grown`` is called with the memory that each new record takes. Invariant: spans and copies do not overlap.
    """

    def __init__(self, file: FileData, grown: Callable[[int], None] = lambda size_bytes: None) -> None:
        self.file = file
        self._grown = grown
        self._spans = RangeMap[_Record[Span]]()
        self._copies = RangeMap[_Record[Copy]]()
        self._serials = count()
        self._forgotten_at: int | None = None  # the least ``foreign_changes`` of the records that were forgotten
        self._doubtful = RangeMap[None]()  # where one was forgotten after :meth:`outdate`
        self.filled_bytes = 0  # no page behind this is both valid and the last; see `fs/fuse/cleared_tails.py`
        self.holds_garbage = False  # the leader waits to delete chunks that records refer to
        self.first_version = file.committed_inode.data_version
        self._first_changes = file.foreign_changes
        self._is_inherited = False

    def inherit(self, *, is_unshared: bool) -> None:
        """The kernel may have pages from an earlier process. ``is_unshared``: as far as the file knows by now."""
        self._is_inherited = True
        self._first_changes = self.file.foreign_changes if is_unshared else _OUTDATED

    @property
    def is_unshared(self) -> bool:
        return self._first_changes == self.file.foreign_changes

    def inherited(self, start: int, end: int) -> list[Range]:
        """The parts of this range that may have inherited pages."""
        if not self._is_inherited:
            return []
        return [part for gap in self._spans.gaps(start, end) for part in self._copies.gaps(*gap)]

    # --- recording ---------------------------------------------------------------------------------------------------

    def note_present(self, start: int, end: int) -> bool:
        """Pages in this range have what a read would return now. False: some of that is unknown here."""
        pieces, gaps = self.file.in_memory(start, end)
        for offset_bytes, data in pieces:
            self.note_bytes(offset_bytes, data)
        return all([self._note_committed(*gap) for gap in gaps])  # noqa: C419 - each is recorded

    def note_whole(self) -> None:
        """The kernel may have pages from before the records began, all of them current."""
        self.filled_bytes = self.file.size_bytes
        self.note_present(0, self.file.size_bytes + -self.file.size_bytes % mmap.PAGESIZE)

    def note_read(self, start: int, end: int, data: Buffer, foreign_changes: int | None) -> None:
        """The reply to a READ of this range. ``foreign_changes``: those of the file when the read began; None if the
        reply has other bytes than the file."""
        file = self.file
        if foreign_changes == file.foreign_changes and start + len(data) == max(start, min(end, file.size_bytes)):
            low, high = start - start % file.committed_inode.chunk_bytes, end + -end % file.committed_inode.chunk_bytes
            if not any(self._records(low, high)) and self.is_current(low, high):
                self.note_present(low, high)  # so random reads need no record each
            if self.note_present(start, end):
                return
        self.note_bytes(start, bytes(data).ljust(end - start, b"\0"))
        self.outdate(start, end)

    def note_bytes(self, offset_bytes: int, data: Buffer) -> None:
        """Pages have these bytes, as the file has. The caller must not change ``data`` afterwards."""
        if data:
            end = offset_bytes + len(data)
            self._spans.clear(offset_bytes, end)
            self._copies.set(offset_bytes, end, self._record(Copy(offset_bytes, data)))
            self._grown(len(data) + _RECORD_BYTES)

    def note_span(self, span: Span) -> None:
        """Pages have the bytes of this extent or hole, as the file has."""
        start, end = span.offset_bytes, span.end_bytes
        known = self._spans.covering(start, end)
        if known is not None and self._is_current(known) and _part(known.content, start, end) == span:
            known.serial = next(self._serials)
            return
        self._copies.clear(start, end)
        self._spans.set(start, end, self._record(span))
        self._grown(_RECORD_BYTES)

    def outdate(self, start: int, end: int) -> None:
        """Pages in this range may have other bytes than the file."""
        for low, high, span in list(self._spans.pieces(start, end)):
            self._spans.set(low, high, replace(span, foreign_changes=_OUTDATED))
        for low, high, copy in list(self._copies.pieces(start, end)):
            self._copies.set(low, high, replace(copy, foreign_changes=_OUTDATED))

    def _record[T](self, content: T) -> _Record[T]:
        return _Record(self.file.foreign_changes, next(self._serials), content)

    def _note_committed(self, start: int, end: int) -> bool:
        middle = max(start, min(end, self.file.committed_inode.size_bytes))
        found = self.file.committed.known(start, middle) if start < middle else []
        if found is None:
            return False
        if isinstance(found, bytes):
            self.note_bytes(start, found)
            found, middle = [], start + len(found)
        for span in [*found, Hole(middle, end)] if middle < end else found:
            self.note_span(span)
        return True

    # --- using -------------------------------------------------------------------------------------------------------

    def is_current(self, start: int, end: int) -> bool:
        if not self.is_unshared and self.inherited(start, end):
            return False
        if self._forgotten_at != self.file.foreign_changes and self.is_forgotten(start, end):
            return False
        if any(self.is_forgotten(low, high) for low, high, _ in self._doubtful.pieces(start, end)):
            return False
        return all(map(self._is_current, self._records(start, end)))

    def is_forgotten(self, start: int, end: int) -> bool:
        """Whether a part of this range has no record, and may have had one."""
        return self._forgotten_at is not None and any(self._copies.gaps(*gap) for gap in self._spans.gaps(start, end))

    def contents(self, start: int, end: int) -> list[Span | Copy]:
        """What is recorded of this range, in any order."""
        spans = [_part(one.content, low, high) for low, high, one in self._spans.pieces(start, end)]
        return [*spans, *map(_copied, self._copies.pieces(start, end))]

    def _is_current(self, record: _Record[Span] | _Record[Copy]) -> bool:
        return record.foreign_changes == self.file.foreign_changes

    def _records(self, start: int, end: int) -> Iterator[_Record[Span] | _Record[Copy]]:
        yield from (piece.value for piece in self._spans.pieces(start, end))
        yield from (piece.value for piece in self._copies.pieces(start, end))

    # --- bounding ----------------------------------------------------------------------------------------------------

    def settle(self) -> int:
        """Replace current copies by the extents that have their bytes. Returns the memory that only a drop of the pages
        frees."""
        uncommitted = 0
        for start, end in _joined(one[:2] for one in self._copies.pieces(*_ALL) if self._is_current(one.value)):
            uncommitted += self.renew(start, end)
        copied = sum(end - start for start, end, _ in self._copies.pieces(*_ALL))
        return copied - uncommitted + (len(self._spans) + len(self._copies)) * _RECORD_BYTES

    def renew(self, start: int, end: int) -> int:
        """Let these current records refer to the file's present extents. Returns how many of the bytes are uncommitted.
        Their records stay, because they may be the stores of a WRITE that will fail."""
        pieces, gaps = self.file.in_memory(start, end)
        for gap in gaps:
            self._note_committed(*gap)
        return sum(len(data) for _, data in pieces)

    def hold(self, extent: Extent, data: bytes) -> None:
        """Replace the references to this extent by copies of its bytes, so that its chunk may be deleted."""
        for start, end, span in list(self._spans.pieces(extent.offset_bytes, extent.end_bytes)):
            if _part(span.content, start, end) != cut(extent, start, end):
                continue
            self._spans.clear(start, end)
            for low in range(start, end, _COPY_BYTES):
                high = min(end, low + _COPY_BYTES)
                copy = Copy(low, data[low - extent.offset_bytes : high - extent.offset_bytes])
                self._copies.set(low, high, _Record(span.foreign_changes, span.serial, copy))
                self._grown(high - low + _RECORD_BYTES)

    def in_chunks(self) -> list[Range]:
        """The ranges of the records that refer to chunks."""
        return _joined(one[:2] for one in self._spans.pieces(*_ALL) if isinstance(one.value.content, Extent))

    def chunks(self) -> set[ChunkId]:
        """The chunks that records refer to, or that the next ones may."""
        spans = (*(one.value.content for one in self._spans.pieces(*_ALL)), *self.file.known_extents)
        return {span.chunk for span in spans if isinstance(span, Extent)}

    def mark(self) -> int:
        """A number that stands for this moment, for :meth:`forget_before`."""
        return next(self._serials)

    def forget_before(self, mark: int) -> None:
        """The kernel has dropped all pages that it had at this mark."""
        ages = set() if self._forgotten_at is None else {self._forgotten_at}
        for records in self._spans, self._copies:
            for start, end, record in records.pieces(*_ALL):
                if record.serial > mark:
                    continue
                if record.foreign_changes == _OUTDATED and len(self._doubtful) < _DOUBTFUL_MAX:
                    self._doubtful.set(start, end, None)
                    ages.add(self.file.foreign_changes)
                else:
                    ages.add(record.foreign_changes)
        self._forgotten_at = min(ages, default=None)
        self._spans, self._copies = _since(self._spans, mark), _since(self._copies, mark)


def _part(span: Span, start: int, end: int) -> Span:
    return cut(span, start, end) if isinstance(span, Extent) else Hole(start, end)


def _copied(piece: Piece[_Record[Copy]]) -> Copy:
    offset_bytes, data = piece.value.content
    return Copy(piece.start, memoryview(data)[piece.start - offset_bytes : piece.end - offset_bytes])


def _joined(ranges: Iterable[Range]) -> list[Range]:
    joined: list[Range] = []
    for number, (start, end) in enumerate(ranges):
        continues = number % _JOINED_MAX and joined[-1][1] == start
        joined.append((joined.pop()[0] if continues else start, end))
    return joined


def _since[T](records: RangeMap[_Record[T]], mark: int) -> RangeMap[_Record[T]]:
    kept = RangeMap[_Record[T]]()
    for piece in records.pieces(*_ALL):
        if piece.value.serial > mark:
            kept.set(*piece)
    return kept
