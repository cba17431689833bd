"""Units: bytes of one file between being written and being committed. Pure.

A unit is the payload of one chunk, with the places in the file that point into it. Its bytes stay readable, and are
kept for retries, until the commit that links them has succeeded:

    taken from DirtyRanges -> (stored: enough targets returned receipts) -> committed: dropped from the backlog

The main rule: units are committed in the order in which they were taken, so that later writes replace earlier ones.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from shoalfs.base.buffers import Buffer
from shoalfs.base.ids import TargetId
from shoalfs.base.limits import (
    COMMAND_BYTES_MAX,
    COMMAND_ITEMS_MAX,
    CREATE_EXTENTS_MAX,
    DIRTY_RUN_COST_BYTES,
    EXTENTS_PER_COMMIT_MAX,
    FILE_SIZE_BYTES_MAX,
)
from shoalfs.base.range_map import RangeMap
from shoalfs.mds.messages import Extent, Patch, Receipt

if TYPE_CHECKING:
    from shoalfs.fs.base.interfaces import Stored


class Held(Struct, frozen=True):
    """The content of a new file: its bytes, or the extents that have them, with the receipts of their chunks."""

    data: bytes = b""
    extents: tuple[Extent, ...] = ()
    receipts: tuple[Receipt, ...] = ()
    size_bytes: int | None = None  # the size of the file, if it ends with a hole


NOTHING: Final = Held()


class Part(Struct, frozen=True):
    """Consecutive bytes of a unit.

    ``data`` belongs at ``offset_bytes`` of the file, and is at ``payload_offset_bytes`` of the payload.
    """

    offset_bytes: int
    payload_offset_bytes: int
    data: memoryview

    @property
    def end_bytes(self) -> int:
        return self.offset_bytes + len(self.data)


class Unit:
    """Written bytes that become one chunk.

    ``payload`` never changes; ``parts`` shrink when the file is truncated. ``stored`` is None until the chunk is on the
    targets, and again if their receipts are no longer valid.
    """

    def __init__(self, runs: Iterable[tuple[int, Buffer]]) -> None:
        self.parts: list[Part] = []
        self.payload_bytes = 0
        for offset, data in runs:
            self.parts.append(Part(offset, self.payload_bytes, memoryview(data).cast("B").toreadonly()))
            self.payload_bytes += len(data)
        self.payload: Sequence[memoryview] = tuple(map(attrgetter("data"), self.parts))
        self.cost_bytes = self.payload_bytes + len(self.parts) * DIRTY_RUN_COST_BYTES
        self.stored: Stored | None = None

    @property
    def offset_bytes(self) -> int:
        """The file offset of the first byte."""
        return self.parts[0].offset_bytes if self.parts else 0

    def truncate(self, size_bytes: int) -> None:
        self.parts = [
            Part(
                part.offset_bytes,
                part.payload_offset_bytes,
                part.data[: max(0, size_bytes - part.offset_bytes)],
            )
            for part in self.parts
            if part.offset_bytes < size_bytes
        ]

    def extents(self, *, shift_bytes: int = 0) -> list[Extent]:
        """The extents for a commit, adjacent parts joined, ``shift_bytes`` further on. The unit must be stored."""
        assert self.stored is not None
        spans: list[tuple[int, int, int]] = []
        for part in self.parts:
            start, within, length = part.offset_bytes + shift_bytes, part.payload_offset_bytes, len(part.data)
            if spans and spans[-1][0] + spans[-1][2] == start and spans[-1][1] + spans[-1][2] == within:
                start, within, length = spans[-1][0], spans[-1][1], spans[-1][2] + length
                spans.pop()
            spans.append((start, within, length))
        chunk = self.stored
        return [
            Extent(start, length, chunk.chunk, within, self.payload_bytes, chunk.chunk_hash, chunk.fragments)
            for start, within, length in spans
        ]


class ClosedBytes(Struct, frozen=True):
    """What a file had at a close: units of its backlog, or its appends up to ``appended_bytes`` of all that it ever
    had. ``writes``: the count of its kept writes."""

    units: tuple[Unit, ...]
    appended_bytes: int
    writes: int
    size_bytes: int
    hole_end_bytes: int | None = None  # the size of the file, if these bytes do not reach it
    is_whole: bool = False  # the file is new, and the request that creates it can carry all of this
    data: bytes | None = None  # the bytes of such a file, if they fit into the inode

    @property
    def is_stored(self) -> bool:
        return all(unit.stored is not None and unit.stored.is_durable for unit in self.units)

    def held(self) -> Held:
        """What to send with a whole file. It needs no chunk, or they are stored."""
        if self.data is not None:
            return Held(self.data, size_bytes=self.hole_end_bytes or None)
        extents = tuple([extent for unit in self.units for extent in unit.extents()])
        return Held(b"", extents, receipts_of(self.units), self.hole_end_bytes)


def receipts_of(units: Iterable[Unit]) -> tuple[Receipt, ...]:
    """Return the durable receipts of the units, and only those: the leader counts any receipt of a CREATE."""
    return tuple([receipt for unit in units if unit.stored for receipt in unit.stored.receipts if receipt.durable])


def give_up_refused(units: Iterable[Unit], epochs: Mapping[TargetId, int]) -> None:
    """A commit of these units was rejected because of their chunks: mark those that have to be stored again as not
    stored. These are the units with a receipt of an old epoch. If there are none, the cause is another one (an earlier
    commit happened and the chunk was overwritten since, or the chunk's targets no longer belong to its group), and all
    are stored again."""
    stored = [unit for unit in units if unit.stored is not None]
    stale = [unit for unit in stored if unit.stored is not None and not unit.stored.is_current(epochs)]
    for unit in stale or stored:
        unit.stored = None


class Backlog:
    """The units of one file that are taken and not committed, in order, and their bytes as a reader sees them."""

    def __init__(self) -> None:
        self._units: dict[Unit, int] = {}  # each unit with its part of ``streamed_bytes``
        self._visible: RangeMap[tuple[Unit, Part]] = RangeMap()
        self.cost_bytes = 0  # Invariant: the sum of the units' costs
        self.streamed_bytes = 0  # the bytes of the units that were stored ahead of their commit

    def __len__(self) -> int:
        return len(self._units)

    @property
    def units(self) -> tuple[Unit, ...]:
        return tuple(self._units)

    @property
    def stored(self) -> tuple[Unit, ...]:
        """The units before the first that is not stored."""
        return tuple(takewhile(attrgetter("stored"), self._units))

    @property
    def end_bytes(self) -> int:
        return self._visible.end

    def has(self, unit: Unit) -> bool:
        return unit in self._units

    def add(self, unit: Unit) -> None:
        """Add a unit, over all that are here."""
        self._units[unit] = 0
        self.cost_bytes += unit.cost_bytes
        for part in unit.parts:
            self._visible.set(part.offset_bytes, part.end_bytes, (unit, part))

    def streamed(self, unit: Unit, stored: Stored) -> None:
        """Call this at most once for a unit."""
        unit.stored = stored
        if unit in self._units:
            self._units[unit] = unit.payload_bytes
            self.streamed_bytes += unit.payload_bytes

    def drop(self, units: Iterable[Unit]) -> None:
        """Remove units that are committed or discarded: their bytes are no longer read from here."""
        parts: list[Part] = []
        for unit in units:
            if unit not in self._units:
                continue  # the file was lost meanwhile, and all its units with it
            self.streamed_bytes -= self._units.pop(unit)
            self.cost_bytes -= unit.cost_bytes
            if not self._units:
                self._visible = RangeMap()
                return
            parts += unit.parts
        if parts:
            start, end = min(map(attrgetter("offset_bytes"), parts)), max(map(attrgetter("end_bytes"), parts))
            self._visible.retain(start, end, lambda value: value[0] in self._units)

    def clear(self) -> None:
        """Remove all units, whatever their state."""
        self._units, self._visible, self.cost_bytes, self.streamed_bytes = {}, RangeMap(), 0, 0

    def truncate(self, size_bytes: int) -> None:
        """Hide all bytes from ``size_bytes`` on. A unit may be left without parts; it stays until it is dropped."""
        self._visible.clear(size_bytes, FILE_SIZE_BYTES_MAX)
        for unit in self._units:
            unit.truncate(size_bytes)

    def read(self, start: int, end: int) -> Iterator[tuple[int, memoryview]]:
        """The parts of [start, end) that are here, as (file offset, bytes), in order."""
        for piece in self._visible.pieces(start, end):
            part = piece.value[1]
            yield piece.start, part.data[piece.start - part.offset_bytes : piece.end - part.offset_bytes]


def patches_of(pieces: Iterable[tuple[int, Buffer]]) -> Iterator[Patch]:
    """Join adjacent bytes."""
    start, data = 0, bytearray()
    for offset, view in pieces:
        if data and start + len(data) != offset:
            yield Patch(start, bytes(data))
            data.clear()
        if not data:
            start = offset
        data += view
    if data:
        yield Patch(start, bytes(data))


_EXTENT_BYTES, _RECEIPT_BYTES = 57, 43  # the longest encodings, without the hashes of fragments
_COMMIT_BYTES_MAX: Final = COMMAND_BYTES_MAX - 4_096


def commits_of(units: Iterable[Unit]) -> Iterator[list[Unit]]:
    """Group stored units, in order, into commits that one command can carry, and that a metadata node applies quickly.
    Each has room for one more extent, of the inline bytes."""
    batch: list[Unit] = []
    count, size_bytes = 1, 0
    for unit in units:
        assert unit.stored is not None
        extents = len(unit.extents())
        more_bytes = extents * (_EXTENT_BYTES + len(unit.stored.fragments)) + len(unit.stored.receipts) * _RECEIPT_BYTES
        is_long = count + extents > EXTENTS_PER_COMMIT_MAX or size_bytes + more_bytes > _COMMIT_BYTES_MAX
        if batch and (is_long or len(batch) == COMMAND_ITEMS_MAX):
            yield batch
            batch, count, size_bytes = [], 1, 0
        batch.append(unit)
        count, size_bytes = count + extents, size_bytes + more_bytes
    if batch:
        yield batch


def fit_in_create(parts: Sequence[Part | Extent]) -> bool:
    """Whether the request that creates a file can contain these: few, in order and without overlap."""
    in_order = all(one.end_bytes <= other.offset_bytes for one, other in pairwise(parts))
    return 0 < len(parts) <= CREATE_EXTENTS_MAX and in_order
