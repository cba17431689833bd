"""Reads chunks of a target. Every byte that it returns was verified against the chunk's hash in the index.

It changes nothing. Data that fails verification raises ChunkCorrupt and is never returned; an unreadable sector affects
one chunk, not the target. If nothing could be read for lack of a descriptor, of memory or of the network, nothing is
known about the chunk, and the error is TargetDown.
"""

import logging
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Final, NamedTuple

from shoalfs.base.buffers import Buffer
from shoalfs.base.checksum import damaged_block, hashes_fit
from shoalfs.base.errors import BadMessage, ChunkCorrupt, ChunkMissing, ShoalError, TargetDown
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.base.limits import BLOCK_BYTES
from shoalfs.chunkserver.store import faults, record, segment_scan
from shoalfs.chunkserver.store.disk import Disk
from shoalfs.chunkserver.store.index import Index, Row, row_of
from shoalfs.chunkserver.store.segments import Segments

_log: Final = logging.getLogger("shoal.chunkserver.reader")
DEAD: Final = "the record is dead"


class Blocks(NamedTuple):
    """Verified blocks of a chunk from ``offset_bytes`` on, and the hashes of all its blocks."""

    offset_bytes: int
    chunk_bytes: int
    block_hashes: bytes
    data: memoryview
    ino: InodeId  # the chunk's file, as of when it was stored
    file_offset_bytes: int  # and the place in it


_Read = Callable[[int, Sequence[Buffer], int], bool]
"""(fd, buffers, offset) -> whether all of it was read."""


class _Span:
    """Buffers for the head of a record and the blocks that cover a range of its chunk. Raises BadMessage."""

    def __init__(self, chunk: ChunkId, row: Row, offset_bytes: int, length_bytes: int) -> None:
        end_bytes = offset_bytes + length_bytes
        if offset_bytes < 0 or length_bytes <= 0 or end_bytes > row.chunk_bytes:
            raise BadMessage(f"chunk {chunk:#x} has {row.chunk_bytes} bytes, not {offset_bytes}..{end_bytes}")
        self.start_bytes = offset_bytes // BLOCK_BYTES * BLOCK_BYTES
        stop = min(-(-end_bytes // BLOCK_BYTES) * BLOCK_BYTES, row.chunk_bytes)
        head_bytes = record.data_offset(row.chunk_bytes)
        self._whole = memoryview(bytearray(head_bytes + stop - self.start_bytes))
        self.head, self.data = self._whole[:head_bytes], self._whole[head_bytes:]

    def read(self, fd: int, position_bytes: int, read: _Read) -> bool:
        """Fill the buffers from the record at this position. Returns whether all was read."""
        if self.start_bytes == 0:  # head and data are adjacent
            return read(fd, [self._whole], position_bytes)
        data_bytes = position_bytes + len(self.head) + self.start_bytes
        return read(fd, [self.head], position_bytes) and read(fd, [self.data], data_bytes)


class Reader:
    """Reads and verifies the chunks of one target. Thread-safe."""

    def __init__(self, disk: Disk, cluster_id: bytes, index: Index, segments: Segments, counters: Counter[str]) -> None:
        self._disk = disk
        self._cluster_id = cluster_id
        self._index = index
        self._segments = segments
        self._counters = counters

    def get(self, chunk: ChunkId, offset_bytes: int, length_bytes: int) -> Blocks:
        """The blocks that cover the range, every byte verified. Raises ChunkMissing, ChunkCorrupt, BadMessage."""
        row = self._index.get(chunk)
        if row is None:
            raise ChunkMissing(f"chunk {chunk:#x} is not here")
        return self._read(chunk, row, offset_bytes, length_bytes)

    def _read(self, chunk: ChunkId, row: Row, offset_bytes: int, length_bytes: int) -> Blocks:
        """The chunk, which the index has at ``row``, or had a moment ago."""
        while True:
            try:
                return self._read_at(chunk, row, offset_bytes, length_bytes)
            except ChunkMissing:
                now = self._index.get(chunk)
                if now is None or now == row:
                    raise
                row = now  # it was moved (moving.py), or stored again

    def has(self, chunk: ChunkId) -> bool:
        return self._index.get(chunk) is not None

    def known_row(self, chunk: ChunkId) -> Row | None:
        """As :meth:`Index.known`."""
        return self._index.known(chunk)

    def get_cached(self, chunk: ChunkId, offset_bytes: int, length_bytes: int) -> Blocks | None:
        """As :meth:`get` if everything is in memory and valid, else None: :meth:`get` then waits for the disk, or says
        what is wrong.

        This never waits: not for the disk, not for a row of the index, not for a thread that opens or removes a file.
        Raises BadMessage.
        """
        row = self._index.known(chunk)
        if row is None:
            return None
        span = _Span(chunk, row, offset_bytes, length_bytes)
        try:
            with self._segments.at_hand(row.segment) as fd:
                if fd is None or not span.read(fd, row.position_bytes, self._disk.preadv_nowait):
                    return None
        except OSError:
            return None
        header, reason = self._judge(chunk, row, span)
        return None if header is None or reason else self._blocks(row, span, header)

    def get_many(self, chunks: Sequence[ChunkId], bytes_max: int, chunk_bytes_max: int) -> list[Blocks | ShoalError]:
        """Each chunk whole, in their order, or its error: ChunkMissing, ChunkCorrupt; BadMessage if it is larger than
        ``chunk_bytes_max`` or does not fit into ``bytes_max`` together with those before it. They are read in the order
        in which they lie on the disk."""
        found: dict[int, Blocks | ShoalError] = {}
        rows: list[tuple[Row, int]] = []
        for at, chunk in enumerate(chunks):
            row = self._index.get(chunk)
            if row is None:
                found[at] = ChunkMissing(f"chunk {chunk:#x} is not here")
            elif row.chunk_bytes > min(chunk_bytes_max, bytes_max):
                found[at] = BadMessage(f"chunk {chunk:#x} is too large to be read with others")
            else:
                bytes_max -= row.chunk_bytes
                rows.append((row, at))
        rows.sort()
        spans = [(row, _Span(chunks[at], row, 0, row.chunk_bytes)) for row, at in rows]
        self._fill(spans)
        for (row, span), (_, at) in zip(spans, rows, strict=True):
            header, reason = self._judge(chunks[at], row, span)
            try:
                if header is None or reason:
                    found[at] = self._read(chunks[at], row, 0, row.chunk_bytes)
                else:
                    found[at] = self._blocks(row, span, header)
            except ShoalError as error:
                found[at] = error
        return [found[at] for at in range(len(chunks))]

    def _fill(self, spans: Sequence[tuple[Row, _Span]]) -> None:
        """Read these records, with the disk working on many at once: Linux begins to fetch what a read that must not
        wait does not find. A span that cannot be read fails verification, and reading it by itself says why."""
        self._read_each(spans[:1], self._read_all)  # a disk that hangs does so here, in a call that is watched
        self._read_each(self._read_each(spans[1:], self._disk.preadv_nowait), self._read_all)

    def _read_each(self, spans: Sequence[tuple[Row, _Span]], read: _Read) -> list[tuple[Row, _Span]]:
        """Read each span. Returns those for which ``read`` would have to wait."""
        left: list[tuple[Row, _Span]] = []
        for segment, those in groupby(spans, lambda one: one[0].segment):
            with suppress(OSError, EOFError), self._segments.use(segment) as fd:
                left += [(row, span) for row, span in those if not span.read(fd, row.position_bytes, read)]
        return left

    def fragment(self, row: Row) -> Fragment | None:
        """What is stored beside the chunk at ``row``. Raises OSError, ChunkCorrupt."""
        head = bytearray(record.data_offset(row.chunk_bytes))
        with self._segments.use(row.segment) as fd:
            self._disk.preadv(fd, [head], row.position_bytes)
        header = record.decode(
            head, segment=row.segment, position_bytes=row.position_bytes, cluster_id=self._cluster_id
        )
        return record.fragment_in(head, header)

    def _read_all(self, fd: int, buffers: Sequence[Buffer], offset: int) -> bool:
        wanted = sum(map(len, buffers))
        if self._disk.preadv(fd, buffers, offset) < wanted:
            raise EOFError
        return True

    def _read_at(self, chunk: ChunkId, row: Row, offset_bytes: int, length_bytes: int) -> Blocks:
        span = _Span(chunk, row, offset_bytes, length_bytes)
        try:
            with self._segments.use(row.segment) as fd:
                span.read(fd, row.position_bytes, self._read_all)
        except (OSError, EOFError) as error:
            _check_is_about_chunk(error)
            raise self._explain(chunk, row, f"it cannot be read ({error})") from error
        header, reason = self._judge(chunk, row, span)
        if header is None or reason:
            raise self._explain(chunk, row, reason)
        return self._blocks(row, span, header)

    def _blocks(self, row: Row, span: _Span, header: record.Header) -> Blocks:
        self._counters["gets"] += 1
        hashes = record.block_hashes_in(span.head, row.chunk_bytes)
        return Blocks(span.start_bytes, row.chunk_bytes, hashes, span.data, header.ino, header.offset_bytes)

    def _judge(self, chunk: ChunkId, row: Row, span: _Span) -> tuple[record.Header | None, str]:
        """The record's header, and what is wrong with the bytes; empty if nothing is."""
        hashes = record.block_hashes_in(span.head, row.chunk_bytes)
        try:
            header = record.decode(
                span.head, segment=row.segment, position_bytes=row.position_bytes, cluster_id=self._cluster_id
            )
        except ChunkCorrupt as bad:
            return None, str(bad)
        if header.state is record.State.DEAD or header.chunk != chunk or row_of(header) != row:
            return None, "another record lies there"
        if not hashes_fit(hashes, row.chunk_bytes, row.chunk_hash):
            return header, "the block hashes do not match the chunk's hash"
        block = damaged_block(span.data, hashes, span.start_bytes // BLOCK_BYTES)
        return header, "" if block is None else f"block {block} does not match its hash"

    def _explain(self, chunk: ChunkId, row: Row, reason: str) -> ChunkMissing | ChunkCorrupt:
        """The error for a record that could not be read: it was deleted meanwhile, or is damaged."""
        if self._index.get(chunk) != row or self.check(chunk, row) == DEAD:
            return ChunkMissing(f"chunk {chunk:#x} was deleted")
        self._counters["chunks_corrupt"] += 1
        _log.error("segment %d, offset %d: %s", row.segment, row.position_bytes, reason)
        return ChunkCorrupt(f"chunk {chunk:#x} is damaged: {reason}")

    def check(self, chunk: ChunkId, row: Row) -> str:
        """Verify the whole record. Returns what is wrong; empty if nothing is. Raises TargetDown."""
        try:
            with self._segments.use(row.segment) as fd:
                segment = segment_scan.Segment(
                    self._disk, fd, row.segment, self._cluster_id, self._segments.end(row.segment)
                )
                return check_row(segment, chunk, row)
        except OSError as error:
            _check_is_about_chunk(error)
            return f"it cannot be read ({error})"


def _check_is_about_chunk(error: OSError | EOFError) -> None:
    """Raise TargetDown if a read has failed for a reason that says nothing about the chunk."""
    if isinstance(error, FileNotFoundError | EOFError) or faults.meaning(error) is faults.Meaning.BROKEN:
        return
    raise TargetDown(f"cannot read now: {error}") from error


def check_row(segment: segment_scan.Segment, chunk: ChunkId, row: Row) -> str:
    """Verify the record at ``row`` with all its data. Empty: it is the chunk, alive and intact."""
    if row.position_bytes + record.record_bytes(row.chunk_bytes) > segment.size_bytes:
        return "the file ends inside the record"
    try:
        header = segment.header(row.position_bytes, segment.read(row.position_bytes, record.HEADER_BYTES))
    except ChunkCorrupt as bad:
        return str(bad)
    if header.chunk != chunk or row_of(header) != row:
        return "another record lies there"
    return DEAD if header.state is record.State.DEAD else segment_scan.check_data(segment, header)
