"""The replicated log and Raft's hard state on disk: segments of checksummed records, in their own directory.

The journal knows neither Raft's rules nor what entries mean. Nothing counts as durable before `batch_written`. Durable
records are never cut off; a log that has lost such bytes refuses to open.

The event loop appends in memory, and takes a batch of all that is new. One worker thread writes and syncs it, and the
loop then records that it is durable. One batch at a time is in flight; what is appended meanwhile is in the next one.

Durable steps, and what a crash between them leaves:

* Batch: (1) pwrite at the end of the last segment, (2) fdatasync. Before 2 has ended, any part of the batch may be on
  disk, in any order. Opening keeps its intact beginning and cuts off the rest, of which nothing was acknowledged.
  Zeros are written ahead, so that most syncs need not change the size of the file as well, which doubles their time.
* New segment, before a batch, when the last one is full: (1) header into a temporary file, (2) fsync, (3) rename, (4)
  fsync the directory. Before 3: a temporary file, which opening removes. Before 4: the segment may be missing, but no
  record with it, because its first one is written after 4. A segment under its final name always has a complete header.
* Truncation is a record (END): "the log ends here". If it is lost with its batch, the void entries are back; they were
  never committed, and the leader voids them again. What replaces them comes after it in the file, and never exists
  without it.
* A reset is a record, too (RESET): "the log begins after this entry", which a snapshot of the store has. If it is lost
  with its batch, the log is the old one, and the store must be the old one as well; `mds/snapshot/install.py` has the
  order.
* Compaction unlinks whole segments, the oldest first. Each segment's header has the state of the log at its beginning.

A failed write or sync ends the node. After a failed fsync the kernel may drop the dirty pages and report success the
next time (Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC 2020), so a sync is never
repeated. Until the machine is restarted, such records can still be read, and further writes to the same pages may be
lost as well (`mds/store/page_cache.py`). So opening writes the last segment again, into a temporary file, which is
synced and replaces it.

Known limit: damage in the very last batch looks like a torn tail, and is cut off. The other members have those entries.
"""

import itertools
import logging
import os
import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from shoalfs.base.errors import StorageFailed, UserError
from shoalfs.base.ids import NodeId
from shoalfs.base.limits import MIB, NODE_MAX
from shoalfs.mds.raft.journal_files import (
    Appender,
    File,
    Sync,
    appender_class,
    begin_segment,
    make_segment,
    segment_name,
)
from shoalfs.mds.raft.journal_format import (
    FORMAT_VERSION,
    SEGMENT_HEADER_BYTES,
    BadHeader,
    Kind,
    Record,
    SegmentHeader,
    decode_header,
    encode_record,
    scan_segment,
)
from shoalfs.process import system
from shoalfs.process.new_file import sync_directory

LOG_SEGMENT_BYTES: Final = 16 * MIB  # the log is deleted by whole segments; reading one back takes 10 ms

_ROOM_BYTES: Final = 1 * MIB  # of zeros, written ahead at one time
_LARGE_BATCH_BYTES: Final = MIB // 8  # such batches use up the zeros too soon, and every byte would be written twice

log: Final = logging.getLogger("shoal.mds.journal")

Entry = tuple[bytes, int, int]
"""(command, index, term): the order in which pysyncobj keeps them."""


class JournalRefused(UserError):
    """The log cannot be opened: it is damaged, of another cluster or node, in use, or missing."""


class JournalFailed(StorageFailed):
    """The log's disk failed.

    Never catch this, and never retry: the process ends, and the group goes on without it.
    """


@dataclass(slots=True)
class _Segment:
    path: Path
    end_index: int  # the log's last entry when the segment began
    index_max: int  # the highest index of any entry in it, including void ones


class Batch(msgspec.Struct, frozen=True):
    """All that was appended since the last batch. Opaque to the caller."""

    records: tuple[Record, ...]
    first_number: int
    synced: int
    salt: int
    last_index: int  # the log's end as of this batch
    segment: tuple[Path, SegmentHeader] | None  # create this one first


class Journal:
    """The log of one node, read completely when it is opened. One process at a time.

    ``sync_file`` replaces fdatasync, in simulations. Attributes are for reading only.
    """

    def __init__(
        self,
        directory: Path,
        cluster_id: bytes,
        node: NodeId,
        *,
        sync_file: Sync | None = None,
    ) -> None:
        """Open the log in ``directory``, or create it.

        Raises JournalRefused, and JournalFailed if its disk cannot be written.
        """
        self._directory = directory
        self._cluster_id = cluster_id
        self._node = node
        self._sync_file = sync_file
        self.entries: list[Entry] = []  # the first is the base: applied, without its command; never empty
        self.base_index = self.last_index = 0  # of the first and the last of them
        self.bytes_in_memory = 0  # of the commands in entries
        self._appended_bytes = 0
        self.log_id = b""  # random; created with the log, and never changed
        self._term = 0
        self._voted_for = 0
        self.position = 0  # number of the last record appended
        self._hard_state_position = 0  # number of the last record with a hard state. Invariant: <= position
        self.durable_position = 0  # number of the last record that is on disk. Invariant: <= position
        self.durable_index = 0  # the last entry that the log would have after a power loss now; <= last_index
        self._lowest_cut: int | None = None  # the lowest END since the batch in flight was taken
        self._pending: list[Record] = []
        self._under_way: Batch | None = None
        self._failed = False
        self._segments: list[_Segment] = []  # oldest first; the last one is written to
        self._salt = 0  # of the last segment
        self._tail_offset = 0  # where the next batch goes in the last segment
        self._room_end = 0  # up to here the last segment has bytes already, if its disk had room
        self._lock = _lock_directory(directory)
        self._tail = -1  # the last segment's descriptor; the worker thread's during a write
        try:
            self._open_segments()
        except BaseException:
            self.close()
            raise
        self._taken = self._state()  # as of the last batch taken

    # --- its content ----------------------------------------------------------------------------------------
    @property
    def last_term(self) -> int:
        return self.entries[-1][2]

    @property
    def appended_bytes(self) -> int:
        """The size of all commands that were appended since the log was opened."""
        return self._appended_bytes

    @property
    def current_term(self) -> int:
        return self._term

    @property
    def voted_for(self) -> int:
        """The node that has this node's vote in the current term; 0: none."""
        return self._voted_for

    @property
    def hard_state_position(self) -> int:
        """The position at which term and vote last changed."""
        return self._hard_state_position

    def term_at(self, index: int) -> int | None:
        """The term of an entry, or None if the log does not have it."""
        offset = index - self.base_index
        return self.entries[offset][2] if 0 <= offset < len(self.entries) else None

    def check_holds(self, applied: int) -> None:
        """Raise JournalRefused unless the log has the entries after the store's last one."""
        if not self.base_index <= applied <= self.last_index:
            raise JournalRefused(
                f"the store is at entry {applied}, but the log holds {self.base_index + 1} to {self.last_index}: "
                "they are not of the same node, or one is an old copy"
            )

    def slice(self, first: int, count: int) -> list[Entry]:
        offset = first - self.base_index
        assert offset > 0, (first, self.base_index)
        return self.entries[offset : offset + count]

    # --- for the event loop ---------------------------------------------------------------------------------
    def append(self, index: int, term: int, command: bytes) -> None:
        assert index == self.last_index + 1, (index, self.last_index)
        assert term >= self.last_term, (term, self.last_term)
        self.entries.append((command, index, term))
        self.last_index = index
        self.bytes_in_memory += len(command)
        self._appended_bytes += len(command)
        self._add(Record(Kind.ENTRY, index, term, command))

    def truncate_after(self, index: int) -> None:
        """Void the entries after ``index``. The caller must know that none of them was ever committed."""
        term = self.term_at(index)
        assert term is not None, (index, self.base_index, self.last_index)
        self._cut(index, term)
        self.durable_index = min(self.durable_index, index)
        self._lowest_cut = index if self._lowest_cut is None else min(self._lowest_cut, index)
        self._add(Record(Kind.END, index, term))

    def reset(self, index: int, term: int) -> None:
        """Drop all entries; the log begins after (index, term), which the store is about to have.

        The caller must know that the log did not have this entry, so that nothing acknowledged is lost.
        """
        assert index > 0, index
        assert self.term_at(index) != term, (index, term)
        self._replace_base(index, term)
        self.durable_index = min(self.durable_index, index)
        self._lowest_cut = index if self._lowest_cut is None else min(self._lowest_cut, index)
        self._add(Record(Kind.RESET, index, term))

    def set_hard_state(self, term: int, voted_for: int) -> None:
        assert term >= self._term, (term, self._term)
        assert term > self._term or self._voted_for in (0, voted_for), "a vote is never taken back"
        self._term, self._voted_for = term, voted_for
        self._add(Record(Kind.HARD_STATE, voted_for, term))
        self._hard_state_position = self.position

    def take_batch(self) -> Batch | None:
        """All that is new, for `write` or `job_of`, and then for `batch_written`; None if there is nothing."""
        assert self._under_way is None
        if not self._pending:
            return None
        first_number = self.position - len(self._pending) + 1
        segment = self._next_segment(first_number) if self._tail_offset >= LOG_SEGMENT_BYTES else None
        records = tuple(self._pending)
        self._pending.clear()
        self._lowest_cut = None
        self._taken = self._state()
        newest = self._segments[-1]
        for record in records:
            if record.index > newest.index_max and record.kind is Kind.ENTRY:
                newest.index_max = record.index
        batch = Batch(records, first_number, self.durable_position, self._salt, self.last_index, segment)
        self._under_way = batch
        return batch

    def batch_written(self, batch: Batch) -> None:
        assert batch is self._under_way
        self._under_way = None
        self.durable_position = batch.first_number + len(batch.records) - 1
        # What was cut and appended again since the batch was taken is in the next one.
        lowest = batch.last_index if self._lowest_cut is None else self._lowest_cut
        self.durable_index = min(batch.last_index, lowest)

    def drop_through(self, index: int) -> tuple[Path, ...]:
        """Drop entries up to ``index`` at most, as far as whole segments hold them. Returns the files to `remove`.

        The caller must know that the state machine has them on disk, and that no member needs them from here.
        """
        # One segment stays, and it must be on disk. The newest one is not while the batch that creates it is in flight.
        is_beginning = self._under_way is not None and self._under_way.segment is not None
        most = len(self._segments) - (2 if is_beginning else 1)
        count = 0
        while count < most and self._segments[count].index_max <= index:
            count += 1
        paths = tuple(segment.path for segment in self._segments[:count])
        del self._segments[:count]
        base_offset = self._segments[0].end_index - self.base_index
        if paths and base_offset > 0:
            self.bytes_in_memory -= sum(len(entry[0]) for entry in self.entries[: base_offset + 1])
            _, self.base_index, base_term = self.entries[base_offset]
            self.entries[: base_offset + 1] = [(b"", self.base_index, base_term)]
        return paths

    # --- the disk -------------------------------------------------------------------------------------------
    def new_appender(self) -> Appender:
        return appender_class()(self._sync_file)

    def job_of(self, batch: Batch) -> tuple[File, bytes, int, int]:
        """The arguments with which an Appender writes the batch. Call it once."""
        assert not self._failed
        file: File = self._tail
        if batch.segment is not None:
            file = partial(self._change_segment, self._tail_offset, *batch.segment)
            self._tail_offset = self._room_end = SEGMENT_HEADER_BYTES
        data, offset, zero_bytes = encode_batch(batch), self._tail_offset, 0
        self._tail_offset += len(data)
        if self._tail_offset > self._room_end and len(data) < _LARGE_BATCH_BYTES:
            zero_bytes, self._room_end = _ROOM_BYTES, self._tail_offset + _ROOM_BYTES
        return file, data, offset, zero_bytes

    def _change_segment(self, end_offset: int, path: Path, header: SegmentHeader) -> int:
        os.ftruncate(self._tail, end_offset)
        os.close(self._tail)
        self._tail = -1
        self._tail = begin_segment(path, header)
        return self._tail

    def write(self, batch: Batch) -> None:
        """Write and sync, in this thread. Raises JournalFailed."""
        try:
            self.new_appender().write(*self.job_of(batch))
        except OSError as error:
            raise self.failure(error) from error

    def failure(self, error: OSError) -> JournalFailed:
        """The error to raise when a write has failed. No other may follow."""
        self._failed = True
        return JournalFailed(f"cannot write the log in {self._directory}: {error}")

    def abandon_write(self) -> JournalFailed:
        """The error to raise when the thread has not returned from a write. It keeps the file, which nothing else
        uses."""
        self._failed = True
        self._tail = -1
        return JournalFailed(f"the disk of the log in {self._directory} hangs")

    def remove(self, paths: Iterable[Path]) -> None:
        """Unlink segments that were dropped, oldest first. Raises JournalFailed."""
        try:
            for path in paths:
                path.unlink()
                sync_directory(self._directory)
        except OSError as error:
            raise JournalFailed(f"cannot compact the log in {self._directory}: {error}") from error

    def sync(self) -> None:
        """Make all that was appended durable, in this thread."""
        while (batch := self.take_batch()) is not None:
            self.write(batch)
            self.batch_written(batch)

    def close(self) -> None:
        """Close the files. Records that no batch has are lost, as in a crash.

        No batch may be in flight.
        """
        for descriptor in (self._tail, self._lock):
            if descriptor >= 0:
                os.close(descriptor)
        self._tail = self._lock = -1

    # --- inside ---------------------------------------------------------------------------------------------
    def _add(self, record: Record) -> None:
        self._pending.append(record)
        self.position += 1

    def _cut(self, index: int, term: int) -> None:
        """End the log with (index, term). This may be before the base while an old segment is read again."""
        keep = index - self.base_index + 1
        if keep <= 0:
            self._replace_base(index, term)
            return
        self.bytes_in_memory -= sum(len(entry[0]) for entry in self.entries[keep:])
        del self.entries[keep:]
        self.last_index = self.entries[-1][1]

    def _replace_base(self, index: int, term: int) -> None:
        self.bytes_in_memory = 0
        self.entries = [(b"", index, term)]
        self.base_index = self.last_index = index

    def _state(self) -> tuple[int, int, int, int]:
        return self.last_index, self.last_term, self._term, self._voted_for

    def _next_segment(self, first_number: int) -> tuple[Path, SegmentHeader]:
        self._salt = secrets.randbits(64)
        header = SegmentHeader(
            FORMAT_VERSION, self._node, self._cluster_id, self.log_id, self._salt, first_number, *self._taken
        )
        path = self._directory / segment_name(first_number)
        self._segments.append(_Segment(path, header.end_index, 0))
        return path, header

    # --- opening --------------------------------------------------------------------------------------------
    def _open_segments(self) -> None:
        for leftover in self._directory.glob("*.tmp"):
            log.warning("%s: unfinished segment removed", leftover)
            leftover.unlink()
        paths = sorted(self._directory.glob("*.log"))
        if not paths:
            raise JournalRefused(f"{self._directory}: there is no log here; a new node must be initialised first")
        for path in paths:
            data = self._read_segment(path, is_last=path is paths[-1])
        # What a killed process wrote may be in the page cache only, and count as clean there.
        try:
            self._tail = make_segment(paths[-1], data[: self._tail_offset])
        except OSError as error:
            raise self.failure(error) from error
        self.durable_index = self.last_index
        self.durable_position = self.position

    def _read_segment(self, path: Path, *, is_last: bool) -> bytes:
        data = path.read_bytes()
        header = self._checked_header(path, data)
        scan = scan_segment(data, header)
        if scan.rest and (scan.rest == "damaged" or not is_last):
            raise JournalRefused(
                f"{path}: damaged at offset {scan.end_offset}, in bytes that had been synced; "
                "restore its data_dir from a copy if it is the only node; otherwise let it leave and join again"
            )
        if scan.rest:
            log.warning(
                "%s: cut a torn tail of %d bytes at offset %d",
                path, len(data) - scan.end_offset, scan.end_offset,
            )  # fmt: skip
        segment = _Segment(path, header.end_index, 0)
        for record in scan.records:
            self._replay(path, segment, record)
        self._segments.append(segment)
        self._salt = header.salt
        self._tail_offset = scan.end_offset
        return data

    def _checked_header(self, path: Path, data: bytes) -> SegmentHeader:
        """The header, if it is of this node and continues the segments read so far."""
        try:
            header = decode_header(data)
        except BadHeader as error:
            raise JournalRefused(f"{path}: {error}") from error
        if header.cluster_id != self._cluster_id:
            raise JournalRefused(
                f"{path}: this log is of cluster {header.cluster_id.hex()}, not of {self._cluster_id.hex()}"
            )
        if header.node != self._node:
            raise JournalRefused(f"{path}: this log is of node {header.node}, not of node {self._node}")
        state = (header.end_index, header.end_term, header.current_term, header.voted_for)
        if not self._segments:
            self._replace_base(header.end_index, header.end_term)
            self._term, self._voted_for = header.current_term, header.voted_for
            self.position = header.first_number - 1
            self.log_id = header.log_id
        elif header.log_id != self.log_id or header.first_number != self.position + 1 or state != self._state():
            raise JournalRefused(f"{path}: it does not continue the segment before it; one is missing or damaged")
        return header

    def _replay(self, path: Path, segment: _Segment, record: Record) -> None:
        index, term = record.index, record.term
        if record.kind is Kind.ENTRY:
            if index != self.last_index + 1 or term < self.last_term:
                raise JournalRefused(f"{path}: entry {index} of term {term} does not follow {self.last_index}")
            self.entries.append((record.payload, index, term))
            self.last_index = index
            self.bytes_in_memory += len(record.payload)
            segment.index_max = max(segment.index_max, index)
        elif record.kind is Kind.HARD_STATE:
            self._term, self._voted_for = term, index
        elif record.kind is Kind.RESET:
            self._replace_base(index, term)
        else:
            self._cut(index, term)
        self.position += 1


def read_owner(directory: Path) -> SegmentHeader | None:
    """The newest segment's header, which says whose log this is; None if there is no log. Raises JournalRefused."""
    paths = sorted(directory.glob("*.log"))
    if not paths:
        return None
    try:
        with paths[-1].open("rb") as file:
            return decode_header(file.read(SEGMENT_HEADER_BYTES))
    except BadHeader as error:
        raise JournalRefused(f"{paths[-1]}: {error}") from error


def create_journal(directory: Path, cluster_id: bytes, node: NodeId, log_id: bytes = b"") -> None:
    """Create the log of a new node. Raises JournalRefused if there is a log already.

    A member that lost its disk has lost its vote and what it acknowledged, and must come back under another id (Ongaro,
    "Consensus: Bridging Theory and Practice", section 11.7.2 on lost disks).
    """
    assert len(cluster_id) == 16, cluster_id
    assert 1 <= node <= NODE_MAX, node
    log_id = log_id or secrets.token_bytes(16)
    directory.mkdir(mode=0o700, exist_ok=True)
    sync_directory(directory.parent)
    if any(directory.glob("*.log")):
        raise JournalRefused(f"{directory}: there is a log already")
    header = SegmentHeader(FORMAT_VERSION, node, cluster_id, log_id, secrets.randbits(64), 1, 0, 0, 0, 0)
    os.close(begin_segment(directory / segment_name(1), header))


def encode_batch(batch: Batch) -> bytes:
    encode = partial(encode_record, synced=batch.synced, salt=batch.salt)
    return b"".join(map(encode, batch.records, itertools.count(batch.first_number)))


def _lock_directory(directory: Path) -> int:
    """Lock the directory for this process. Raises JournalRefused."""
    try:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except FileNotFoundError as error:
        raise JournalRefused(f"{directory}: there is no log here; a new node must be initialised first") from error
    if not system.lock(descriptor):
        os.close(descriptor)
        raise JournalRefused(f"{directory}: in use by another process")
    return descriptor
