"""Reads chunks from objects. Every byte that it returns was verified against the chunk's hash in the index, unless its
type says otherwise.

One read is one request for exactly the blocks that are needed. If they are wrong they are read once more, because a
connection can damage them, too; then the chunk is damaged. A store that does not answer damages nothing.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from shoalfs.base.checksum import damaged_block
from shoalfs.base.errors import BadMessage, ChunkCorrupt, ChunkMissing, ShoalError
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import BLOCK_BYTES
from shoalfs.chunkserver.objects import frames, heads, runs
from shoalfs.chunkserver.objects.bucket import Bucket, NoSuchObject, StoreAway
from shoalfs.chunkserver.objects.catalogue import Catalogue
from shoalfs.chunkserver.objects.heads import Head
from shoalfs.chunkserver.objects.runs import BlockRange
from shoalfs.chunkserver.store.index import Row
from shoalfs.chunkserver.store.reader import Blocks, Reader

_log: Final = logging.getLogger("shoal.chunkserver.object_reader")


class Unverified(NamedTuple):
    """What the store has sent for the blocks of a chunk from ``offset_bytes`` on."""

    offset_bytes: int
    head: Head
    pieces: list[memoryview]


class ObjectReader:
    """Reads chunks from their objects, or from ``staged`` if they are not in an object yet. Thread-safe."""

    def __init__(self, staged: Reader, catalogue: Catalogue, bucket: Bucket, counters: Counter[str]) -> None:
        self._staged = staged
        self._catalogue = catalogue
        self._bucket = bucket
        self._counters = counters

    def get_cached(self, chunk: ChunkId, offset_bytes: int, length_bytes: int) -> Blocks | None:
        """Does not wait. None: ask :meth:`get`."""
        return self._staged.get_cached(chunk, offset_bytes, length_bytes)

    def get(self, chunk: ChunkId, offset_bytes: int, length_bytes: int) -> Blocks:
        """The blocks that cover the range, every byte verified. Raises ChunkMissing, ChunkCorrupt, BadMessage,
        StoreAway."""
        try:
            return self._staged.get(chunk, offset_bytes, length_bytes)
        except ChunkMissing:
            (found,) = self._read([(chunk, self._row(chunk), offset_bytes, length_bytes)])
        if isinstance(found, ShoalError):
            raise found
        return found

    def get_many(self, chunks: Sequence[ChunkId], bytes_max: int, chunk_bytes_max: int) -> list[Blocks | ShoalError]:
        """As :meth:`Reader.get_many`. Those of one object are read together."""
        found = self._staged.get_many(chunks, bytes_max, chunk_bytes_max)
        bytes_max -= sum(len(one.data) for one in found if isinstance(one, Blocks))
        wanted: dict[int, list[tuple[int, tuple[ChunkId, Row, int, int]]]] = defaultdict(list)
        for at, chunk in enumerate(chunks):
            row = self._catalogue.index.get(chunk) if isinstance(found[at], ChunkMissing) else None
            if row is None:
                continue
            if row.chunk_bytes > min(chunk_bytes_max, bytes_max):
                found[at] = BadMessage(f"chunk {chunk:#x} is too large to be read with others")
            else:
                bytes_max -= row.chunk_bytes
                wanted[row.segment].append((at, (chunk, row, 0, row.chunk_bytes)))
        for parts in wanted.values():
            for (at, _), one in zip(parts, self._read([part for _, part in parts]), strict=True):
                found[at] = one
        return found

    def parts(self, wanted: Sequence[tuple[ChunkId, int, int]]) -> list[BlockRange | None]:
        """Where the blocks lie that cover each (chunk, offset, length). None: :meth:`get` has to read them, or say what
        is wrong. Does not ask the store."""
        return [self._part(*one) for one in wanted]

    def _part(self, chunk: ChunkId, offset_bytes: int, length_bytes: int) -> BlockRange | None:
        row = None if self._staged.has(chunk) else self._catalogue.index.get(chunk)
        with suppress(BadMessage):
            return None if row is None else BlockRange(chunk, row, *_blocks(chunk, row, offset_bytes, length_bytes))
        return None

    def stream(self, run: Sequence[BlockRange]) -> Iterator[Unverified]:
        """Each part as soon as it has come, with one request for all. It ends early where :meth:`get` has to read, or
        say what is wrong. Raises StoreAway."""
        with suppress(NoSuchObject, ChunkCorrupt):
            known = [self._catalogue.head(part.chunk, part.row) for part in run]
            if known[0].borders:
                return
            name, start = heads.data_name(run[0].row.segment), run[0].position_bytes
            pieces = self._bucket.stream(name, start, run[-1].end_bytes - start)
            for part, head, views in zip(run, known, runs.cut(run, pieces), strict=False):
                self._counters["gets"] += 1
                yield Unverified(part.start, head, views)

    def check(self, chunk: ChunkId, row: Row) -> str:
        """Read the whole chunk. Returns what is wrong; empty if nothing is. Raises StoreAway."""
        (found,) = self._read([(chunk, row, 0, row.chunk_bytes)])
        if isinstance(found, ChunkMissing | ChunkCorrupt):
            return str(found)
        if isinstance(found, ShoalError):
            raise found
        return ""

    def _row(self, chunk: ChunkId) -> Row:
        row = self._catalogue.index.get(chunk)
        if row is None:
            raise ChunkMissing(f"chunk {chunk:#x} is not here")
        return row

    def _read(self, parts: Sequence[tuple[ChunkId, Row, int, int]]) -> list[Blocks | ShoalError]:
        """Ranges of chunks that are in the same object."""
        try:
            return self._read_at(parts)
        except StoreAway as error:
            return [error] * len(parts)
        except (NoSuchObject, ShoalError) as error:
            if len(parts) > 1:
                return [self._read([part])[0] for part in parts]
            if isinstance(error, ShoalError):
                return [error]
        (chunk, row, offset_bytes, length_bytes) = parts[0]
        now = self._catalogue.index.get(chunk)
        if now is None:
            return [ChunkMissing(f"chunk {chunk:#x} was deleted")]
        if now != row:  # it was merged with others
            return self._read([(chunk, now, offset_bytes, length_bytes)])
        return [self._damaged(chunk, row, "the store has no such object")]

    def _read_at(self, parts: Sequence[tuple[ChunkId, Row, int, int]]) -> list[Blocks | ShoalError]:
        """Fetch and verify parts of chunks that lie in one object. Raises NoSuchObject, ShoalError."""
        known = [self._catalogue.head(chunk, row) for chunk, row, _, _ in parts]
        spans = [_blocks(*part) for part in parts]
        ranges = [
            (row.position_bytes + head.header.data_offset + start, stop - start)
            for (_, row, _, _), head, (start, stop) in zip(parts, known, spans, strict=True)
        ]
        name = heads.data_name(parts[0][1].segment)
        answers = self._fetch(name, known[0].borders, ranges)
        found: list[Blocks | ShoalError] = []
        for part, head, span, place, data in zip(parts, known, spans, ranges, answers, strict=True):
            reason = _judge(head, span, data)
            if reason:
                self._counters["object_reads_repeated"] += 1
                (data,) = self._fetch(name, head.borders, [place])
                reason = _judge(head, span, data)
            if reason:
                found.append(self._damaged(part[0], part[1], reason))
                continue
            self._counters["gets"] += 1
            header = head.header
            found.append(Blocks(span[0], header.chunk_bytes, head.hashes, data, header.ino, header.offset_bytes))
        return found

    def _fetch(self, name: str, borders: Sequence[int], ranges: Sequence[tuple[int, int]]) -> list[memoryview]:
        """Ranges of the plain object, not verified."""
        if not borders:
            return self._bucket.read_ranges(name, ranges)
        stored = self._bucket.read_ranges(name, [frames.stored_range(borders, *one) for one in ranges])
        return [frames.plain_range(data, *one) for data, one in zip(stored, ranges, strict=True)]

    def _damaged(self, chunk: ChunkId, row: Row, reason: str) -> ChunkCorrupt:
        self._counters["chunks_corrupt"] += 1
        _log.error("%s/%s, offset %d: %s", self._bucket.url, heads.data_name(row.segment), row.position_bytes, reason)
        return ChunkCorrupt(f"chunk {chunk:#x} is damaged: {reason}")


def _blocks(chunk: ChunkId, row: Row, offset_bytes: int, length_bytes: int) -> tuple[int, int]:
    """Where the blocks that cover the range begin and end in the chunk. Raises BadMessage."""
    end_bytes = offset_bytes + length_bytes
    if offset_bytes < 0 or length_bytes <= 0 or end_bytes > row.chunk_bytes:
        raise BadMessage(f"chunk {chunk:#x} has {row.chunk_bytes} bytes, not {offset_bytes}..{end_bytes}")
    stop = -(-end_bytes // BLOCK_BYTES) * BLOCK_BYTES
    return offset_bytes // BLOCK_BYTES * BLOCK_BYTES, min(stop, row.chunk_bytes)


def _judge(head: Head, span: tuple[int, int], data: memoryview) -> str:
    if len(data) != span[1] - span[0]:
        return "its frames cannot be decompressed" if head.borders else "the object ends inside the chunk"
    block = damaged_block(data, head.hashes, span[0] // BLOCK_BYTES)
    return "" if block is None else f"block {block} does not match its hash"
