"""Puts staged chunks into objects: many in one, each in a place that is new.

In durable order:

1. The data object is made. A crash: it has no heads, so it is an orphan (orphans.py).
2. The object with its heads is made. From here on every server that reads the bucket finds the chunks.
3. The server is seen to be still the owner. Else another server may have read the bucket before 2: no receipt is given.
4. The index leads to the new records, and the staged ones are deleted. Now there may be receipts.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from shoalfs.base.ids import ChunkId, chunk_sequence
from shoalfs.chunkserver.objects import frames, heads
from shoalfs.chunkserver.objects.bucket import Bucket, ObjectExists, StoreAway
from shoalfs.chunkserver.objects.heads import OBJECT_BYTES_MAX, RECORDS_MAX, Head
from shoalfs.chunkserver.objects.ownership import Ownership
from shoalfs.chunkserver.store import record
from shoalfs.chunkserver.store.index import Row
from shoalfs.chunkserver.store.reader import Reader

Staged = tuple[ChunkId, Row]
_TRIES: Final = 3


class Uploaded(NamedTuple):
    """An object after step 2. ``heads`` are in the order of ``staged``."""

    number: int
    staged: Sequence[Staged]
    heads: Sequence[Head]
    encoded: bytes


def grouped(staged: Iterable[Staged]) -> Iterator[list[Staged]]:
    """The chunks of each object, in the order in which they were made, which keeps those of a file together. The order
    of their ids would not: these begin with the placement group."""
    group: list[Staged] = []
    room = OBJECT_BYTES_MAX
    for chunk, row in sorted(staged, key=lambda one: chunk_sequence(one[0])):
        if group and (row.chunk_bytes > room or len(group) == RECORDS_MAX):
            yield group
            group, room = [], OBJECT_BYTES_MAX
        group.append((chunk, row))
        room -= row.chunk_bytes
    if group:
        yield group


class Uploader:
    """Packs staged chunks into objects, and uploads them. Thread-safe: several objects may be uploaded at a time."""

    def __init__(
        self, bucket: Bucket, ownership: Ownership, staged: Reader, cluster_id: bytes, *, compresses: bool
    ) -> None:
        self._bucket = bucket
        self._ownership = ownership
        self._staged = staged
        self._cluster_id = cluster_id
        self._compresses = compresses
        self.unfinished: set[int] = set()  # numbers of uploads that failed: the store may have something of them

    def upload(self, group: Sequence[Staged]) -> Uploaded:
        """Steps 1 and 2. Raises StoreAway, and ChunkMissing or ChunkCorrupt if a staged chunk is not there any more."""
        group = sorted(group, key=self._place_in_file)  # so that one request reads neighbours (runs.py)
        for _ in range(_TRIES):
            number = self._ownership.new_number()
            plain, found, begun = self._pack(number, group)
            data, borders = frames.compress(plain) if self._compresses else (plain, ())
            encoded = heads.encode(begun, borders)
            try:
                self._bucket.create(heads.data_name(number), data)
                self._make_heads(number, encoded)
            except ObjectExists:  # a request that was repeated may have met its own result: the next number is free
                continue
            except StoreAway:
                self.unfinished.add(number)
                raise
            return Uploaded(number, group, found, encoded)
        raise StoreAway(f"{self._bucket.url}: reports that new objects already exist")

    def _place_in_file(self, staged: Staged) -> tuple[int, int]:
        first = self._staged.get(staged[0], 0, 1)
        return first.ino, first.file_offset_bytes

    def _make_heads(self, number: int, encoded: bytes) -> None:
        """Store the list of an object's records.

        Only the server that created the data object creates them, so any that exist already are ours.
        """
        try:
            self._bucket.create(heads.heads_name(number), encoded)
        except ObjectExists:
            if self._bucket.read(heads.heads_name(number)) != encoded:
                raise

    def _pack(self, number: int, group: Sequence[Staged]) -> tuple[bytearray, list[Head], list[bytes]]:
        """The object's bytes, the heads, and these as they stand in it."""
        data = bytearray(sum(record.record_bytes(row.chunk_bytes) for _, row in group))
        found: list[Head] = []
        begun: list[bytes] = []
        position = 0
        for chunk, row in group:
            blocks = self._staged.get(chunk, 0, row.chunk_bytes)
            fragment = self._staged.fragment(row)
            header = record.Header(
                record.State.LIVE,
                number,
                position,
                self._cluster_id,
                chunk,
                blocks.ino,
                blocks.file_offset_bytes,
                row.chunk_bytes,
                row.chunk_hash,
                row.stored_ns,
            )
            begun.append(record.head(header, blocks.block_hashes, fragment))
            found.append(Head(header, blocks.block_hashes, fragment))
            start = position + header.data_offset
            data[position:start] = begun[-1]
            data[start : start + row.chunk_bytes] = blocks.data
            position += header.record_bytes
        return data, found, begun
