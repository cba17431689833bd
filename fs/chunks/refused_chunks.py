"""Releases chunks that a quota has refused: otherwise they would take space on the targets until the session ends."""

import errno
import logging
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Protocol

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import CHUNK_LIST_MAX
from shoalfs.base.method import Nothing
from shoalfs.fs.base.interfaces import Metadata, Stored
from shoalfs.mds.messages import DiscardChunks, Op

log = logging.getLogger("shoal.fs.refused_chunks")


class Storable(Protocol):
    stored: Stored | None


@asynccontextmanager
async def discarded_if_refused(metadata: Metadata, units: Iterable[Storable]) -> AsyncIterator[None]:
    """If the block raises EDQUOT, the units are not stored any more. They keep their bytes for another attempt."""
    try:
        yield
    except PosixError as error:
        if error.errno == errno.EDQUOT:
            await _discard(metadata, units)
        raise


async def _discard(metadata: Metadata, units: Iterable[Storable]) -> None:
    """The leader leaves out the chunks that were committed before the refusal."""
    chunks = []
    for unit in units:
        if unit.stored is not None:
            chunks.append(unit.stored.chunk)
            unit.stored = None
    await discard(metadata, chunks)


async def discard(metadata: Metadata, chunks: Sequence[ChunkId]) -> None:
    try:
        for at in range(0, len(chunks), CHUNK_LIST_MAX):
            await metadata.mutate(Op.DISCARD_CHUNKS, DiscardChunks(tuple(chunks[at : at + CHUNK_LIST_MAX])), Nothing)
    except ShoalError as error:
        log.warning("chunks that a quota has refused stay until this session ends: %s", error)
