"""Saves the index rows of sealed segments, so that a new index can be made without reading every record's header.

This is for an index that is lost together with its checkpoint. The directory ``rows/`` of a target has:

    00000011     the rows of segment 11, as it was sealed
    deleted      a log of the records that were deleted since

They stay correct by this order: a record is marked as dead, on disk; then it is in the log, on disk; then it leaves the
index. Saved rows may name dead records, as long as the log does, too.

A segment without saved rows is scanned (segment_scan.py), so they may be lost, be incomplete or be left out at any
time. If the disk has no space for the log, they are removed. Versions that do not write the log leave a trace in
``state.json`` (target_dir.py), and then all rows are saved again. Thread-safe; raises OSError.
"""

import logging
import struct
import threading
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

import xxhash

from shoalfs.base.errors import ChunkCorrupt
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import MIB, RECORD_ALIGN_BYTES
from shoalfs.chunkserver.store import faults, segment_scan
from shoalfs.chunkserver.store.disk import Disk, read_file, replace_file
from shoalfs.chunkserver.store.faults import Meaning, SyncFailed
from shoalfs.chunkserver.store.index import PACKED_ROW_BYTES, Row, pack, row_of, unpack
from shoalfs.chunkserver.store.record import State, record_bytes

_log: Final = logging.getLogger("shoal.chunkserver.saved_rows")
_MAGIC: Final = b"SHOALROW"
_HEAD: Final = struct.Struct("<8sHxxIQ")  # magic, format, segment, its size
_FORMAT: Final = 1
_CHECKSUM: Final = struct.Struct("<Q")
_ENTRY: Final = struct.Struct("<III")  # segment; page and stamp of the record, see _mark()
_ENTRY_CHECKSUM: Final = struct.Struct("<I")
_ENTRY_BYTES: Final = _ENTRY.size + _ENTRY_CHECKSUM.size
_WALK: Final = (0xFFFFFFFF, 0)  # instead of page and stamp: the segment has damage, which saved rows cannot express
_LOG: Final = "deleted"
_LOG_BYTES_MAX: Final = 16 * MIB  # a longer one is shortened when the target is opened

_Mark = tuple[int, int]  # a record of a segment: page and stamp


@dataclass(eq=False, slots=True)
class _Gathered:
    """What is known of an unsealed segment. ``covered_bytes`` is how much of it the rows, dead records and gaps account
    for. That is all of it if the segment was followed from its beginning."""

    rows: bytearray = field(default_factory=bytearray)
    covered_bytes: int = 0


class SavedRows:
    """The saved index rows of one target, in the directory ``path``.

    Unless ``is_complete``, records were deleted without the log, and all saved rows are discarded.
    """

    def __init__(self, disk: Disk, path: str, *, is_complete: bool) -> None:
        self._disk = disk
        self._path = path
        self._lock = threading.Lock()  # for the fields; never held during a call to the disk
        self._saving = threading.Lock()  # held while rows are saved or removed
        self._gathered: dict[int, _Gathered] = {}
        self._left_out: set[int] = set()  # segments with deletions that are not in the log
        self._deleted: dict[int, set[_Mark]] | None = None  # by segment, as the log had it at the start
        names = disk.list_dir(path)
        if not is_complete or _LOG not in names:
            for name in names:
                disk.unlink(f"{path}/{name}")
        self._fd = disk.open(f"{path}/{_LOG}", create=True)
        self._end_bytes = -(-disk.size(self._fd) // _ENTRY_BYTES) * _ENTRY_BYTES
        if not self._end_bytes:
            self._make_room()
            disk.sync_dir(path)

    def _make_room(self) -> None:
        """Reserve space for some entries, for when the disk is full."""
        try:
            self._disk.pwritev(self._fd, [bytes(RECORD_ALIGN_BYTES)], 0)
        except OSError as error:
            if faults.meaning(error) is not Meaning.FULL:
                raise

    def close(self) -> None:
        self._disk.close(self._fd)

    # --- while the target is used ------------------------------------------------------------------------------------

    def add(self, chunk: ChunkId, row: Row) -> None:
        """Note a record that was written into an unsealed segment."""
        self.add_packed(row.segment, pack(chunk, row), record_bytes(row.chunk_bytes))

    def add_packed(self, segment: int, packed: bytes, size_bytes: int) -> None:
        """As :meth:`add`, for records that take ``size_bytes`` together."""
        with self._lock:
            gathered = self._gathered.setdefault(segment, _Gathered())
            gathered.rows += packed
            gathered.covered_bytes += size_bytes

    def skip(self, segment: int, size_bytes: int) -> None:
        """Note that so many bytes of the segment hold no live record."""
        with self._lock:
            self._gathered.setdefault(segment, _Gathered()).covered_bytes += size_bytes

    def note_deleted(self, rows: Iterable[Row], damaged: Iterable[Row] = ()) -> None:
        """Log records that are dead on disk; ``damaged``: their contents are unknown. On disk when it returns."""
        entries = [(row.segment, *_mark(row)) for row in rows]
        entries += [(row.segment, *_WALK) for row in damaged]
        if not entries:
            return
        with self._lock:
            position = self._end_bytes
            self._end_bytes += len(entries) * _ENTRY_BYTES
        try:
            self._disk.pwritev(self._fd, [b"".join(map(_encode, entries))], position)
            self._disk.fdatasync(self._fd)
        except OSError as error:
            if isinstance(error, SyncFailed) or faults.meaning(error) is not Meaning.FULL:
                raise
            self._do_without({segment for segment, _, _ in entries})  # deletions must go on, because they free space

    def save(self, segment: segment_scan.Segment) -> None:
        """Save the rows of a sealed segment, unless the disk has no space or the segment has damage."""
        with self._saving:
            with self._lock:
                gathered = self._gathered.pop(segment.number, None)
            if segment.number in self._left_out:
                return
            is_whole = gathered is not None and gathered.covered_bytes == segment.size_bytes
            rows = bytes(gathered.rows) if gathered is not None and is_whole else _walked(segment)
            if not rows:
                return
            data = _HEAD.pack(_MAGIC, _FORMAT, segment.number, segment.size_bytes) + rows
            try:
                replace_file(
                    self._disk, self._file(segment.number), data + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(data))
                )
            except OSError as error:
                if isinstance(error, SyncFailed) or faults.meaning(error) not in (Meaning.FULL, Meaning.SHORTAGE):
                    raise
                _log.info("segment %d: cannot save its index rows: %s", segment.number, error)

    def remove(self, segment: int) -> None:
        """The segment is going to be unlinked."""
        with self._saving:
            if f"{segment:08}" in self._disk.list_dir(self._path):
                self._disk.unlink(self._file(segment))

    # --- after a crash -----------------------------------------------------------------------------------------------

    def load(self, segment: segment_scan.Segment) -> list[bytes] | None:
        """The live rows of a sealed segment, each as :func:`~shoalfs.chunkserver.store.index.pack` makes it. None if
        the segment has to be scanned."""
        deleted = self._read_log().get(segment.number, set())
        if _WALK in deleted:
            return None
        rows_bytes_max = segment.size_bytes // RECORD_ALIGN_BYTES * PACKED_ROW_BYTES
        try:
            data = read_file(self._disk, self._file(segment.number), _HEAD.size + rows_bytes_max + _CHECKSUM.size)
        except FileNotFoundError:
            return None
        body, end = data[: -_CHECKSUM.size], data[-_CHECKSUM.size :]
        head = _HEAD.pack(_MAGIC, _FORMAT, segment.number, segment.size_bytes)
        if not body.startswith(head) or end != _CHECKSUM.pack(xxhash.xxh3_64_intdigest(body)):
            return None
        rows = [body[at : at + PACKED_ROW_BYTES] for at in range(len(head), len(body), PACKED_ROW_BYTES)]
        if deleted:
            rows = [packed for packed in rows if _mark(unpack(packed)[1]) not in deleted]  # their heads may be gone
        return rows if rows and _is_there(segment, *unpack(rows[0])) else None

    def shorten(self, segments: Collection[int]) -> None:
        """Write a long log again, with only the entries of ``segments``, which are all that exist."""
        if self._end_bytes <= _LOG_BYTES_MAX:
            return
        kept = [(n, *mark) for n, marks in self._read_log().items() if n in segments for mark in marks]
        self._disk.close(self._fd)
        replace_file(self._disk, f"{self._path}/{_LOG}", b"".join(map(_encode, kept)))
        self._fd = self._disk.open(f"{self._path}/{_LOG}")
        self._end_bytes = len(kept) * _ENTRY_BYTES

    # --- below -------------------------------------------------------------------------------------------------------

    def _file(self, segment: int) -> str:
        return f"{self._path}/{segment:08}"

    def _read_log(self) -> dict[int, set[_Mark]]:
        if self._deleted is None:
            self._deleted = {}
            size_bytes = self._disk.size(self._fd)
            for position in range(0, size_bytes, MIB):
                buffer = bytearray(min(MIB, size_bytes - position))
                read_bytes = self._disk.preadv(self._fd, [buffer], position)
                for segment, page, stamp in _entries(buffer[:read_bytes]):
                    self._deleted.setdefault(segment, set()).add((page, stamp))
        return self._deleted

    def _do_without(self, segments: set[int]) -> None:
        """Remove the saved rows of these segments, and save no more. On disk when it returns."""
        with self._saving:
            self._left_out |= segments
            for name in {f"{segment:08}" for segment in segments}.intersection(self._disk.list_dir(self._path)):
                self._disk.unlink(f"{self._path}/{name}")
            self._disk.sync_dir(self._path)


def _mark(row: Row) -> _Mark:
    return row.position_bytes // RECORD_ALIGN_BYTES, row.stored_ns & 0xFFFFFFFF


def _encode(entry: tuple[int, int, int]) -> bytes:
    fields = _ENTRY.pack(*entry)
    return fields + _ENTRY_CHECKSUM.pack(xxhash.xxh3_64_intdigest(fields) & 0xFFFFFFFF)


def _entries(data: bytearray) -> Iterator[tuple[int, int, int]]:
    """The intact entries. Others were being written when the machine stopped."""
    for at in range(0, len(data) - _ENTRY_BYTES + 1, _ENTRY_BYTES):
        entry = _ENTRY.unpack_from(data, at)
        if data[at : at + _ENTRY_BYTES] == _encode(entry):
            yield entry


def _walked(segment: segment_scan.Segment) -> bytes:
    """The live rows, from the headers; empty if there is damage."""
    rows = bytearray()
    for item in segment_scan.walk(segment, 0):
        if isinstance(item, segment_scan.Damage) or (isinstance(item, segment_scan.Found) and not item.whole):
            return b""
        if isinstance(item, segment_scan.Found) and item.header.state is State.LIVE:
            rows += pack(item.header.chunk, row_of(item.header))
    return bytes(rows)


def _is_there(segment: segment_scan.Segment, chunk: ChunkId, row: Row) -> bool:
    """Whether the row is of this segment, not of an earlier one with the same number."""
    try:
        header = segment.header(row.position_bytes, segment.read(row.position_bytes, RECORD_ALIGN_BYTES))
    except ChunkCorrupt:
        return False
    return header.chunk == chunk and row_of(header) == row
