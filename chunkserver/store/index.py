"""The index of a target: where each chunk is. A cache of the segments, in LMDB.

It has three tables. ``chunks``: chunk id -> :class:`Row`. ``segments``: number -> :class:`SegmentRow`. ``quarantine``:
(segment, offset) of a damaged or foreign record -> why. All keys are big-endian, so LMDB's order is numeric order.
A fourth, ``log``, has the changes to these that are not in the checkpoint yet (index_checkpoint.py).

The index may be lost at any time, and is then rebuilt from the segments. So it is never synced while it is in use: the
kernel keeps its pages through a crash of the process, and after a crash of the machine its checkpoint replaces it. A
damaged entry cannot lead to wrong bytes, because each record is verified against the id and hash that the index and the
reader expect.

Writes of several threads are grouped: the thread that gets the write lock commits for all that are queued.

Every read from LMDB may wait for the disk, for a page that is not in memory. So the target's watch times all of them,
and rows that were looked up recently are remembered for callers that must not wait (:meth:`Index.known`).

LMDB's own locks are not used. They are in a mapped file in which every reader enters itself. This waits for a disk that
hangs, at times with the interpreter's lock held, which stops the whole server. The lock of the target's directory keeps
other processes out. The threads of this one take turns (:class:`_Turns`), because without LMDB's locks no thread may
read while another one writes.
"""

import contextlib
import logging
import os
import shutil
import struct
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import batched, chain, islice
from types import TracebackType
from typing import Any, Final, NamedTuple

import lmdb

from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import MIB
from shoalfs.chunkserver.store import index_checkpoint
from shoalfs.chunkserver.store.index_checkpoint import INDEX_FILE, ROWS_PER_CALL, Checkpoint, encode_change, encode_rows
from shoalfs.chunkserver.store.io_watchdog import Call, Watch
from shoalfs.chunkserver.store.record import Header, record_bytes

INDEX_ROWS_KNOWN_MAX: Final = 65_536  # of one target, kept for reads that must not wait; about 16 MiB
INDEX_MAP_BYTES: Final = 256 * 1024 * MIB  # address space for a target's index: 10^9 chunks of about 200 bytes each

IndexDamaged: Final = lmdb.Error
"""What every call here may raise: the index, or its disk, is unusable."""
IndexFull: Final = (lmdb.DiskError, lmdb.MapFullError)
"""Those of them that mean "no space". Nothing was changed then."""

_log: Final = logging.getLogger("shoal.chunkserver.index")
_TABLES: Final = (b"chunks", b"segments", b"quarantine")
_CHUNKS, _SEGMENTS, _QUARANTINE = range(len(_TABLES))
_LOG_KEY: Final = struct.Struct(">Q")
_CHUNK_KEY: Final = struct.Struct(">Q")
_SEGMENT_KEY: Final = struct.Struct(">I")
_PLACE_KEY: Final = struct.Struct(">IQ")
_ROW: Final = struct.Struct("<IQIQ16s")
_SEGMENT_ROW: Final = struct.Struct("<QQI")


class Row(NamedTuple):
    """Where a chunk lies, and what LIST and VERIFY report of it without reading the segment."""

    segment: int
    position_bytes: int
    chunk_bytes: int
    stored_ns: int
    chunk_hash: bytes


def row_of(header: Header) -> Row:
    """The index row of this record."""
    return Row(header.segment, header.position_bytes, header.chunk_bytes, header.stored_ns, header.chunk_hash)


PACKED_ROW_BYTES: Final = _CHUNK_KEY.size + _ROW.size
pack_key: Final = _CHUNK_KEY.pack
pack_row: Final = _ROW.pack  # takes the fields of a Row


def pack(chunk: ChunkId, row: Row) -> bytes:
    """Key and value in the ``chunks`` table."""
    return _CHUNK_KEY.pack(chunk) + _ROW.pack(*row)


def unpack(packed: bytes) -> tuple[ChunkId, Row]:
    return ChunkId(_CHUNK_KEY.unpack_from(packed)[0]), Row._make(_ROW.unpack_from(packed, _CHUNK_KEY.size))


class SegmentRow(NamedTuple):
    """What the index knows of one segment.

    Invariant: every record below ``watermark_bytes`` is in the index, dead, or in quarantine; ``live_*`` are sums over
    the rows of ``chunks`` that point into the segment.
    """

    watermark_bytes: int = 0
    live_bytes: int = 0
    live_records: int = 0


class Changes:
    """One write transaction. Used inside :meth:`Index.write` only."""

    def __init__(self, txn: lmdb.Transaction, tables: Sequence[lmdb._Database]) -> None:
        self._txn = txn
        self._chunks, self._segments, self._quarantine = self._tables = tables
        self.made: list[bytes] = []  # for the log
        self.live_bytes_delta = 0
        self.dropped: list[ChunkId] = []

    def get(self, chunk: ChunkId) -> Row | None:
        value = self._txn.get(_CHUNK_KEY.pack(chunk), db=self._chunks)
        return Row._make(_ROW.unpack(value)) if value is not None else None

    def put(self, chunk: ChunkId, row: Row) -> None:
        """Enter a chunk that is not in the index."""
        fresh = self._put(_CHUNKS, _CHUNK_KEY.pack(chunk), _ROW.pack(*row), overwrite=False)
        assert fresh, chunk
        self._account(row.segment, record_bytes(row.chunk_bytes), 1)

    def put_packed(self, segment: int, rows: Iterable[bytes]) -> list[bytes]:
        """Enter chunks of one segment, as :func:`pack` makes them. Returns those that are in the index already."""
        there, live_bytes, live_records = [], 0, 0
        for packed in sorted(rows):  # in the order of the table
            value = packed[_CHUNK_KEY.size :]
            if self._put(_CHUNKS, packed[: _CHUNK_KEY.size], value, overwrite=False):
                live_bytes += record_bytes(_ROW.unpack(value)[2])
                live_records += 1
            else:
                there.append(packed)
        self._account(segment, live_bytes, live_records)
        return there

    def enter(self, addition: Addition) -> None:
        """Enter new records, and set ``earlier``."""
        rows, size_bytes, old = addition.rows, addition.size_bytes, addition.replaces
        if old is not None and self.get(chunk := _CHUNK_KEY.unpack(rows[0][0])[0]) == old:
            self.drop(chunk, old)
            self.set_aside(
                old.segment, old.position_bytes, "replaced: its bytes were damaged, or other than the files'"
            )
        _, added = self._txn.cursor(self._chunks).putmulti(rows, overwrite=False)
        if added < len(rows):
            for at, (key, value) in enumerate(rows):
                chunk, own = unpack(key + value)
                if (first := self.get(chunk)) is not None and first != own:
                    addition.earlier[at] = first
                    size_bytes -= record_bytes(own.chunk_bytes)
            rows = [row for at, row in enumerate(rows) if at not in addition.earlier]
        if rows:
            self.made.append(encode_rows(_CHUNKS, rows))
            self._account(addition.segment, size_bytes, added, addition.watermark_bytes)

    def drop(self, chunk: ChunkId, row: Row) -> None:
        """Remove the chunk if it still has this row."""
        if self.get(chunk) == row:
            self._delete(_CHUNKS, _CHUNK_KEY.pack(chunk))
            self._account(row.segment, -record_bytes(row.chunk_bytes), -1)
            self.dropped.append(chunk)

    def set_aside(self, segment: int, position_bytes: int, reason: str) -> None:
        """Quarantine the record at this place."""
        self._put(_QUARANTINE, _PLACE_KEY.pack(segment, position_bytes), reason.encode())

    def forget_quarantine(self, number: int) -> None:
        """Forget the records of this segment that are in quarantine."""
        with self._txn.cursor(self._quarantine) as cursor:
            found = cursor.set_range(_PLACE_KEY.pack(number, 0))
            while found and _PLACE_KEY.unpack(cursor.key())[0] == number:
                self.made.append(encode_change(_QUARANTINE, bytes(cursor.key()), None))
                found = cursor.delete() and bool(cursor.key())

    def raise_watermark(self, number: int, watermark_bytes: int) -> None:
        row = self._segment(number)
        if watermark_bytes > row.watermark_bytes:
            self._put_segment(number, row._replace(watermark_bytes=watermark_bytes))

    def drop_segment(self, number: int) -> None:
        self._delete(_SEGMENTS, _SEGMENT_KEY.pack(number))

    def _put(self, table: int, key: bytes, value: bytes, *, overwrite: bool = True) -> bool:
        is_put = self._txn.put(key, value, db=self._tables[table], overwrite=overwrite)
        if is_put:
            self.made.append(encode_change(table, key, value))
        return is_put

    def _delete(self, table: int, key: bytes) -> None:
        self._txn.delete(key, db=self._tables[table])
        self.made.append(encode_change(table, key, None))

    def _segment(self, number: int) -> SegmentRow:
        value = self._txn.get(_SEGMENT_KEY.pack(number), db=self._segments)
        return SegmentRow._make(_SEGMENT_ROW.unpack(value)) if value is not None else SegmentRow()

    def _put_segment(self, number: int, row: SegmentRow) -> None:
        self._put(_SEGMENTS, _SEGMENT_KEY.pack(number), _SEGMENT_ROW.pack(*row))

    def _account(self, segment: int, live_bytes: int, live_records: int, watermark_bytes: int = 0) -> None:
        """Add to the segment's sums; negative numbers subtract."""
        self.live_bytes_delta += live_bytes
        old = self._segment(segment)
        watermark_bytes = max(watermark_bytes, old.watermark_bytes)
        self._put_segment(
            segment, SegmentRow(watermark_bytes, old.live_bytes + live_bytes, old.live_records + live_records)
        )


@dataclass(eq=False, slots=True)
class Addition:
    """Records of one segment, which take ``size_bytes``. ``replaces``: for a single one, a row whose record is known to
    be damaged. If it is still in the index, it goes to quarantine."""

    segment: int
    rows: Sequence[tuple[bytes, bytes]]  # keys and values
    size_bytes: int
    watermark_bytes: int
    replaces: Row | None = None
    done: bool = False
    earlier: dict[int, Row] = field(default_factory=dict)  # see :meth:`Index.add`
    error: Exception | None = None


def destroy(path: str) -> None:
    """Remove the index in ``path``, if there is one: the next :class:`Index` starts empty."""
    shutil.rmtree(path, ignore_errors=True)


def exists(path: str) -> bool:
    return os.path.exists(f"{path}/{INDEX_FILE}")


def _open_environment(path: str) -> lmdb.Environment:
    """Open LMDB without syncs and locks, as the module explains. Each read is for one row, so there is no readahead."""
    is_new = not exists(path)
    # New files have the format of LMDB 0.9, whatever the environment asks for; an old file keeps its own.
    new_format: dict[str, Any] = {"lib_version": 0} if is_new else {}
    env = lmdb.open(
        path,
        map_size=INDEX_MAP_BYTES,
        max_dbs=len(_TABLES) + 1,
        max_spare_txns=1,  # more are never kept
        sync=False,
        metasync=False,
        lock=False,
        readahead=False,
        mode=0o600,
        **new_format,
    )
    if not is_new:
        with contextlib.suppress(OSError):  # a filesystem without modes
            os.chmod(f"{path}/{INDEX_FILE}", 0o600)  # older versions left it to the umask
    return env


class _Turns:
    """Any number of readers or one writer. While a writer waits, no further reader gets in."""

    def __init__(self) -> None:
        self.gate: Final = threading.Lock()  # held by the writer, and briefly by each new reader
        self.room: Final = threading.Lock()  # held while any thread reads or one writes
        self.counting: Final = threading.Lock()
        self.readers = 0


class _Read:
    """A read from LMDB, while no thread writes."""

    __slots__ = ("_call", "_turns")

    def __init__(self, turns: _Turns, call: Call) -> None:
        self._turns = turns
        self._call = call

    def __enter__(self) -> None:
        self._call.__enter__()
        turns = self._turns
        with turns.gate, turns.counting:
            turns.readers += 1
            if turns.readers == 1:
                turns.room.acquire()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        turns = self._turns
        with turns.counting:
            turns.readers -= 1
            if not turns.readers:
                turns.room.release()
        self._call.__exit__(kind, error, at)


class _Known:
    """Rows that were looked up recently. The lock is never held during a call to the disk.

    Invariant: each row is in the index, or was a moment ago. It is only remembered if none was dropped since the
    lookup, which the caller shows by the value of ``drops`` from before.
    """

    def __init__(self, rows_max: int) -> None:
        self._rows_max = rows_max
        self._rows: OrderedDict[ChunkId, bytes] = OrderedDict()  # the oldest first
        self._lock = threading.Lock()
        self.drops = 0  # goes up when rows are dropped

    def get(self, chunk: ChunkId) -> bytes | None:
        return self._rows.get(chunk)

    def remember(self, chunk: ChunkId, value: bytes, drops: int) -> None:
        """Cache a row, unless any was dropped since the lookup. ``drops`` is the count from before that lookup."""
        with self._lock:
            if drops != self.drops:
                return
            if len(self._rows) >= self._rows_max:
                self._rows.popitem(last=False)
            self._rows[chunk] = value

    def forget(self, chunks: list[ChunkId]) -> None:
        """Forget dropped rows."""
        with self._lock:
            self.drops += 1
            for chunk in chunks:
                self._rows.pop(chunk, None)


class Index:
    """Opens (or makes) the index in ``path``, a directory of its own. Thread-safe. Raises IndexDamaged."""

    def __init__(self, path: str, watch: Watch) -> None:
        self._path = path
        self._watch = watch
        self._turns = _Turns()
        self._known = _Known(INDEX_ROWS_KNOWN_MAX)
        self.on_drop: Callable[[bytes], None] | None = None  # gets the joined keys of the rows that a commit removed
        with self._look():
            os.makedirs(path, mode=0o700, exist_ok=True)
            self._env = _open_environment(path)
            try:
                self._chunks, self._segments, self._quarantine = self._tables = [*map(self._env.open_db, _TABLES)]
                self._log = self._env.open_db(b"log")
                with self._env.begin(self._log) as txn:
                    cursor = txn.cursor()
                    self._logged = _LOG_KEY.unpack(cursor.key())[0] if cursor.last() else 0  # the newest key
                self._checkpoint = self._open_checkpoint() if index_checkpoint.exists(path) else None
            except lmdb.Error:
                self._env.close()
                raise
        self._checkpoint_lock = threading.Lock()
        self._write_lock = threading.Lock()
        self._queue_lock = threading.Lock()
        self._queue: list[Addition] = []  # bounded by the target's threads: each waits for its own
        # Invariant: the sum of live_bytes over all segments.
        self.live_bytes = sum(row.live_bytes for row in self.segments().values())

    def close(self) -> None:
        """Put it on disk, so that it can be used after the machine's next start, and close it."""
        with self._look():
            self._env.sync(True)
        self.abandon()

    def abandon(self) -> None:
        """Close it as a crash would."""
        with self._look(), self._turns.gate, self._turns.room:  # a native thread may still be reading
            self._env.close()
            if self._checkpoint is not None:
                self._checkpoint.close()

    def _look(self) -> Call:
        return Call(self._watch, "an index lookup")

    def _read(self) -> _Read:
        return _Read(self._turns, Call(self._watch, "an index lookup"))

    # --- reading -----------------------------------------------------------------------------------------------------

    def known(self, chunk: ChunkId) -> Row | None:
        """The chunk's row if it is remembered; None does not mean that there is none. Does not wait."""
        value = self._known.get(chunk)
        return Row._make(_ROW.unpack(value)) if value is not None else None

    def get(self, chunk: ChunkId) -> Row | None:
        drops = self._known.drops
        with self._read(), self._env.begin(self._chunks) as txn:
            value = txn.get(_CHUNK_KEY.pack(chunk))
        if value is None:
            return None
        self._known.remember(chunk, value, drops)
        return Row._make(_ROW.unpack(value))

    def get_many(self, chunks: Sequence[ChunkId]) -> list[tuple[ChunkId, Row]]:
        """Return those of the chunks that are in the index, with their rows, in their order."""
        found = []
        for some in batched(chunks, ROWS_PER_CALL, strict=False):
            with self._read(), self._env.begin(self._chunks) as txn:
                found += txn.cursor().getmulti([*map(pack_key, some)])
        return [unpack(key + value) for key, value in found]

    def packed_rows(self, keys: bytes, neighbours: int) -> bytes:
        """The rows of those of the joined ``keys`` that are in the index, in their order, and up to ``neighbours``
        rows that follow the last of them. Each is as :func:`pack` makes it."""
        size = _CHUNK_KEY.size
        with self._read(), self._env.begin(self._chunks) as txn:
            cursor = txn.cursor()
            found = cursor.getmulti([keys[at : at + size] for at in range(0, len(keys), size)])
            if found and neighbours and cursor.set_key(found[-1][0]):
                found += islice(cursor.iternext(), 1, 1 + neighbours)
        return b"".join(chain.from_iterable(found))

    def has_any(self, chunks: Sequence[ChunkId]) -> bool:
        with self._read(), self._env.begin(self._chunks) as txn:
            cursor = txn.cursor()
            if not cursor.set_range(pack_key(min(chunks))) or cursor.key() > pack_key(max(chunks)):
                return False  # the chunks of a batch have consecutive ids, so this is the usual answer
            return any(map(txn.get, map(pack_key, chunks)))

    def after(self, chunk: ChunkId, count: int) -> list[tuple[ChunkId, Row]]:
        """Up to ``count`` chunks with a higher id, in order."""
        found: list[tuple[ChunkId, Row]] = []
        with self._read(), self._env.begin(self._chunks) as txn:
            cursor = txn.cursor()
            more = cursor.set_range(_CHUNK_KEY.pack(chunk + 1))
            while more and len(found) < count:
                (number,) = _CHUNK_KEY.unpack(cursor.key())
                found.append((ChunkId(number), Row._make(_ROW.unpack(cursor.value()))))
                more = cursor.next()
        return found

    def segments(self) -> dict[int, SegmentRow]:
        """Return the rows of all segments, by number."""
        with self._read(), self._env.begin(self._segments) as txn:
            return {
                _SEGMENT_KEY.unpack(key)[0]: SegmentRow._make(_SEGMENT_ROW.unpack(value)) for key, value in txn.cursor()
            }

    def segment(self, number: int) -> SegmentRow:
        with self._read(), self._env.begin(self._segments) as txn:
            value = txn.get(_SEGMENT_KEY.pack(number))
        return SegmentRow._make(_SEGMENT_ROW.unpack(value)) if value is not None else SegmentRow()

    def quarantined(self) -> list[tuple[int, int, str]]:
        """(segment, offset, reason) of every record in quarantine."""
        with self._read(), self._env.begin(self._quarantine) as txn:
            rows = [(_PLACE_KEY.unpack(key), value.decode()) for key, value in txn.cursor()]
        return [(segment, position, reason) for (segment, position), reason in rows]

    def has_quarantine(self, number: int) -> bool:
        """Whether a record of this segment is in quarantine."""
        with self._read(), self._env.begin(self._quarantine) as txn:
            cursor = txn.cursor()
            found = cursor.set_range(_PLACE_KEY.pack(number, 0))
            return found and _PLACE_KEY.unpack(cursor.key())[0] == number

    def counts(self) -> tuple[int, int]:
        """Number of chunks, and of records in quarantine."""
        with self._read(), self._env.begin() as txn:
            return txn.stat(self._chunks)["entries"], txn.stat(self._quarantine)["entries"]

    # --- writing -----------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def write(self) -> Iterator[Changes]:
        """One transaction: all changes or none."""
        with self._write_lock, self._transaction() as changes:
            yield changes

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[Changes]:
        with self._look(), self._turns.gate, self._turns.room, self._env.begin(write=True) as txn:
            changes = Changes(txn, self._tables)
            yield changes
            if changes.made and self._checkpoint is not None:
                self._logged += 1
                txn.put(_LOG_KEY.pack(self._logged), b"".join(changes.made), db=self._log)
        self.live_bytes += changes.live_bytes_delta
        if changes.dropped:
            self._known.forget(changes.dropped)
            if self.on_drop is not None:
                self.on_drop(b"".join(map(pack_key, changes.dropped)))

    def add(self, addition: Addition) -> dict[int, Row]:
        """Enter chunks, in one commit. Of those that were in the index already, returns the rows there, by their places
        in ``addition.rows``."""
        with self._queue_lock:
            self._queue.append(addition)
        with self._write_lock:
            if not addition.done:  # else another thread committed it together with its own
                self._commit_queue()
        if addition.error is not None:
            raise addition.error
        return addition.earlier

    def _commit_queue(self) -> None:
        with self._queue_lock:
            batch, self._queue = self._queue, []
        error: Exception | None = None
        drops = self._known.drops
        try:
            with self._transaction() as changes:
                for addition in batch:
                    changes.enter(addition)
        except lmdb.Error as failure:
            error = failure
        for addition in batch:
            if error is None and len(addition.rows) == 1 and not addition.earlier:
                key, value = addition.rows[0]
                self._known.remember(_CHUNK_KEY.unpack(key)[0], value, drops)
            addition.error = error
            addition.done = True

    # --- the checkpoint ----------------------------------------------------------------------------------------------

    def begin_checkpoints(self, sync_segments: Callable[[], None]) -> None:
        """As :meth:`checkpoint`, but make one if there is none. No other thread may use the index. Raises OSError."""
        if self._checkpoint is not None:
            self.checkpoint(sync_segments)
            return
        self._clear_log(self._read_log())
        sync_segments()
        if index_checkpoint.make(self._path, self._watch):
            with self._look():
                self._checkpoint = self._open_checkpoint()

    def checkpoint(self, sync_segments: Callable[[], None]) -> None:
        """Make all changes so far survive a power cut. ``sync_segments`` puts all records on disk that are in the index
        when it is called. On a full disk the checkpoint is given up until the next start. Raises OSError."""
        with self._checkpoint_lock:
            checkpoint = self._checkpoint
            if checkpoint is None or not (entries := self._read_log()):
                return
            sync_segments()
            try:
                checkpoint.apply(entries.values())
                self._clear_log(entries)
            except IndexFull as error:  # deletions must go on, because they free space
                _log.warning(
                    "%s: the index checkpoint is disabled, so a start after a power cut will be slow: %s",
                    self._path,
                    error,
                )
                index_checkpoint.remove(self._path, self._watch)
                with self._write_lock, self._look():
                    self._checkpoint = None
                    checkpoint.close()

    def _open_checkpoint(self) -> Checkpoint:
        return Checkpoint(self._path, _TABLES, INDEX_MAP_BYTES, self._watch)

    def _read_log(self) -> dict[bytes, bytes]:
        with self._read(), self._env.begin(self._log) as txn:
            return dict(txn.cursor().iternext())

    def _clear_log(self, keys: Iterable[bytes]) -> None:
        with self._look(), self._turns.gate, self._turns.room, self._env.begin(self._log, write=True) as txn:
            for key in keys:
                txn.delete(key)
