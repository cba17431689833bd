"""EngineCache: the read engine's cache, for what Python has fetched, rebuilt or written. So a client has only one."""

from shoalfs.base.limits import BLOCK_BYTES
from shoalfs.fs.chunks.block_cache import Cache, PieceId, Run
from shoalfs.fs.engine.interface import Engine


def _key(piece: PieceId) -> tuple[int, int]:
    return (piece, 0) if isinstance(piece, int) else (piece[0], piece[1] + 1)


class EngineCache(Cache):
    def __init__(self, engine: Engine, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._engine = engine

    def get(self, chunk: PieceId, block: int) -> memoryview | None:
        return self._engine.peek(*_key(chunk), block * BLOCK_BYTES, (block + 1) * BLOCK_BYTES)

    def span(self, chunk: PieceId, start: int, end: int, *, keep: bool = False) -> memoryview | None:
        view = self._engine.peek(*_key(chunk), start, end)
        if view is None or len(view) < end - start:
            return None
        if not keep:
            self.were_read(chunk, start, end)
        return view

    def were_read(self, chunk: PieceId, start: int, end: int) -> None:
        self._engine.spend(*_key(chunk), start, end)

    def __contains__(self, key: tuple[PieceId, int]) -> bool:
        return self.get(*key) is not None

    def put(self, run: Run) -> None:
        self._engine.put(*_key(run.chunk), run.first * BLOCK_BYTES, run.data, False)

    def put_written(self, run: Run) -> None:
        self._engine.put(*_key(run.chunk), run.first * BLOCK_BYTES, run.data, True)

    def clear(self) -> None:
        self._engine.clear()
