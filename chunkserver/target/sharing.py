"""Lets clients on this machine read segments themselves: says where chunks lie, and hands out descriptors."""

import os
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.errors import ChunkMissing
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import DIRECT_BYTES_MIN
from shoalfs.chunkserver.client.local_messages import Location
from shoalfs.chunkserver.store import record
from shoalfs.chunkserver.store.chunk_store import ChunkStore
from shoalfs.chunkserver.store.index import Row
from shoalfs.transport.carriers import descriptors

LOCATED_KEPT_MAX: Final = 32_768  # large chunks of a target: 128 GiB, about what its share of a page cache may hold


class Sharing:
    """Shares the segments of one target on a disk with local clients. ``in_thread`` runs a function in one of its
    threads, and raises TargetDown."""

    def __init__(self, store: ChunkStore, in_thread: Callable[..., Awaitable[Any]]) -> None:
        self._store = store
        self._in_thread = in_thread
        self._located = BoundedDict[ChunkId, None](LOCATED_KEPT_MAX)

    async def locate(self, chunks: Sequence[ChunkId]) -> tuple[Location | None, ...]:
        rows = {chunk: row for chunk in chunks if (row := self._store.reader.known_row(chunk)) is not None}
        if len(rows) < len(chunks):
            rows = dict(await self._in_thread(self._store.rows_of, chunks))
        return tuple(self._location(chunk, rows[chunk]) if chunk in rows else None for chunk in chunks)

    def _location(self, chunk: ChunkId, row: Row) -> Location:
        is_repeated = chunk in self._located
        if row.chunk_bytes >= DIRECT_BYTES_MIN:
            self._located[chunk] = None
        self._store.counters["chunks_located"] += 1
        data_offset_bytes = record.data_offset(row.chunk_bytes)
        return Location(row.segment, row.position_bytes, record.HEADER_BYTES, data_offset_bytes, is_repeated)

    async def give(self, segment: int, ticket: bytes, *, direct: bool) -> str:
        """Give a descriptor of the segment to the client with this ticket. Returns why not, else nothing. Raises
        ChunkMissing."""
        refusal: str = await self._in_thread(self._give, segment, ticket, direct)
        return refusal

    def _give(self, segment: int, ticket: bytes, direct: bool) -> str:
        try:
            fd = self._store.open_for_client(segment, direct=direct)
        except FileNotFoundError as error:
            raise ChunkMissing(f"segment {segment} is gone") from error
        except OSError as error:  # if the disk has failed, the GET that follows says so
            return f"segment {segment} cannot be opened: {error.strerror}"
        if fd is None:
            return "its filesystem is not one of a local disk"
        try:
            if not descriptors.give(fd, ticket):
                return "this client is on another machine, in another network namespace, or of another user"
        finally:
            os.close(fd)
        self._store.counters["segments_shared"] += 1
        return ""
