"""Chunks that a quota has refused: each is uploaded once, however often its commit is tried, and is released when its
bytes are given up. Otherwise it would take space on the targets until the session ends."""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import batched
from typing import Never, Protocol

import trio
import xxhash

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import COMMAND_ITEMS_MAX
from shoalfs.base.method import Nothing
from shoalfs.fs.base.interfaces import Metadata, Stored
from shoalfs.mds.messages import DiscardChunks, Op

log = logging.getLogger("shoal.fs.refused_chunks")


class Storable(Protocol):
    payload: Sequence[memoryview]
    stored: Stored | None


class RefusedChunks:
    """The stored chunks of one file that a quota has refused.

    An append, and the inline bytes, are cut into new units for each attempt, so they are found by their content.
    ``release`` is :meth:`Discards.add`.
    """

    __slots__ = ("_by_content", "_chunks", "_release")

    def __init__(self, release: Callable[[Iterable[ChunkId]], None]) -> None:
        self._release = release
        self._chunks: set[ChunkId] = set()
        self._by_content: dict[bytes, Stored] = {}

    def add(self, units: Iterable[Storable], *, are_cut_again: bool) -> None:
        for unit in units:
            if unit.stored is not None:
                self._chunks.add(unit.stored.chunk)
                if are_cut_again:
                    self._by_content[_digest(unit.payload)] = unit.stored

    def take(self, payload: Sequence[memoryview]) -> Stored | None:
        """A chunk with these bytes."""
        return self._by_content.pop(_digest(payload), None) if self._by_content else None

    def clear(self) -> None:
        """Report all chunks for deletion, since no commit needs them any more.

        The leader leaves out those that were committed after all.
        """
        if self._chunks:
            self._release(self._chunks)
            self._chunks, self._by_content = set(), {}


def _digest(payload: Sequence[memoryview]) -> bytes:
    digest = xxhash.xxh3_128()
    for part in payload:
        digest.update(part)
    return digest.digest()


class Discards:
    """Releases chunks that no commit will link, whatever the reason, in the background. :meth:`run` must be running."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata
        self._chunks: list[ChunkId] = []
        self._work = trio.Event()

    def add(self, chunks: Iterable[ChunkId]) -> None:
        self._chunks += chunks
        if self._chunks:
            self._work.set()

    def add_units(self, units: Iterable[Storable]) -> None:
        self.add(unit.stored.chunk for unit in units if unit.stored is not None)

    @contextmanager
    def afterwards(self) -> Iterator[set[ChunkId]]:
        """Releases what is in the set when the block ends, in any way."""
        chunks: set[ChunkId] = set()
        try:
            yield chunks
        finally:
            self.add(chunks)

    async def run(self) -> Never:
        while True:
            await self._work.wait()
            chunks, self._chunks, self._work = self._chunks, [], trio.Event()
            await discard(self._metadata, chunks)


async def discard(metadata: Metadata, chunks: Sequence[ChunkId]) -> None:
    try:
        for some in batched(chunks, COMMAND_ITEMS_MAX, strict=False):
            await metadata.mutate(Op.DISCARD_CHUNKS, DiscardChunks(some), Nothing)
    except ShoalError as error:
        log.warning("chunks that no file uses stay until this session ends: %s", error)
