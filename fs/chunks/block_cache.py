"""The cache for verified bytes of chunks, as Python uses it. The read engine has it (fs/engine/cache.c). Pure."""

from typing import Final, NamedTuple, Protocol

from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import BLOCK_BYTES

type PieceId = ChunkId | tuple[ChunkId, int]
"""A whole chunk, or the fragment of a chunk at a place."""

WRITTEN_SHARE: Final = 4  # what the mount has written takes at most this part of the cache


class Run(NamedTuple):
    """Consecutive blocks of a chunk or fragment, from block ``first`` on. Only the last may be short."""

    chunk: PieceId
    first: int
    data: memoryview

    @property
    def blocks(self) -> range:
        return range(self.first, self.first + -(-len(self.data) // BLOCK_BYTES))

    def block(self, block: int) -> memoryview:
        start = (block - self.first) * BLOCK_BYTES
        return self.data[start : start + BLOCK_BYTES]


class Cache(Protocol):
    """Bounded in size. Chunks never change, so no entry is ever stale."""

    limit_bytes: int

    def get(self, chunk: PieceId, block: int) -> memoryview | None: ...

    def span(self, chunk: PieceId, start: int, end: int, *, keep: bool = False) -> memoryview | None: ...

    def were_read(self, chunk: PieceId, start: int, end: int) -> None: ...

    def __contains__(self, key: tuple[PieceId, int]) -> bool: ...

    def put(self, run: Run) -> None: ...

    def put_written(self, run: Run) -> None: ...

    def clear(self) -> None: ...

    def blocks(self, chunk: PieceId, start: int, end: int) -> memoryview | None:
        """The whole blocks [start, end), if all are cached. This does not count as reading them."""
        if (view := self.span(chunk, start, end, keep=True)) is not None:
            return view
        views = [self.get(chunk, at // BLOCK_BYTES) for at in range(start, end, BLOCK_BYTES)]
        found = [view for view in views if view is not None]
        return memoryview(b"".join(found)) if len(found) == len(views) else None
