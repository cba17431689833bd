"""Stands in for the read engine, whose threads and sockets a simulation cannot control. It reads nothing, so Python
sends every request to the test's own servers."""

from collections import Counter, OrderedDict
from types import SimpleNamespace
from typing import Final

import trio

from shoalfs.base.limits import BLOCK_BYTES, MIB
from shoalfs.base.speeds import Work
from shoalfs.fs.chunks.block_cache import WRITTEN_SHARE, Cache, PieceId, Run
from shoalfs.fs.chunks.placement import Placement

_LARGE_BYTES: Final = MIB
_SPENT_RUNS_MAX: Final = 4


class NoEngine:
    """``session`` has the cluster map."""

    has_threads = False

    def __init__(self, session, cache_bytes: int, *, has_page_cache: bool = False) -> None:
        self.counters: Counter[str] = Counter()
        self.cache = BlockCache(cache_bytes, _SPENT_RUNS_MAX if has_page_cache else None)
        self.native = SimpleNamespace(limit_threads=lambda count: None, ahead_bytes=lambda: 0)
        self.spoiled: dict[int, int] = {}  # by chunk, the target whose reply was wrong
        self._session = session
        self._placement = Placement(session.map)

    @classmethod
    def of_parts(cls, session, options) -> NoEngine:
        return cls(session, options.budget.cache_bytes, has_page_cache=options.has_kernel)

    async def read(self, spans, *, is_ahead=False):
        return [None] * len(spans)

    async def fill(self, extent, buffer, *, bypasses_cache):
        return False

    def wide_bytes(self, extent):
        return 0

    def trouble(self, piece):
        return self.spoiled.get(piece.chunk, 0), False

    def forget_error(self, piece):
        self.spoiled.pop(piece.chunk, None)

    def pack(self, extents, start, end):
        return b""

    def count(self):
        pass

    def read_ahead_end(self, ino, offset_bytes):
        return 0

    def work_on(self, path):
        return Work()

    def take_done(self):
        return []

    def placement(self):
        if self._placement.epoch != self._session.map.epoch:
            self._placement = Placement(self._session.map)
        return self._placement

    async def run(self):
        await trio.sleep_forever()


class BlockCache(Cache):
    """A model of fs/engine/cache.c.

    Invariant: ``size_bytes`` is the sum of the runs and at most ``limit_bytes``; ``_by_block`` maps each block to a
    cached run that contains it. ``spent_runs_max``: None keeps them as long as others."""

    def __init__(self, limit_bytes: int, spent_runs_max: int | None = None) -> None:
        self.limit_bytes = limit_bytes
        self.size_bytes = 0
        self._runs: OrderedDict[tuple[PieceId, int], Run] = OrderedDict()
        self._by_block: dict[tuple[PieceId, int], Run] = {}
        self.spent_runs_max = spent_runs_max
        self._unread_bytes: dict[tuple[PieceId, int], int] = {}  # of large and of written runs that are not spent
        self._spent: dict[tuple[PieceId, int], None] = {}  # the oldest first
        self._written: OrderedDict[tuple[PieceId, int], None] = OrderedDict()  # likewise
        self._written_bytes = 0

    def get(self, chunk: PieceId, block: int) -> memoryview | None:
        run = self._by_block.get((chunk, block))
        if run is None:
            return None
        self._runs.move_to_end((chunk, run.first))
        return run.block(block)

    def span(self, chunk: PieceId, start: int, end: int, *, keep: bool = False) -> memoryview | None:
        """The bytes [start, end), if one run contains them. ``keep``: this does not count as reading them."""
        run = self._by_block.get((chunk, start // BLOCK_BYTES))
        if run is None:
            return None
        base = run.first * BLOCK_BYTES
        if end - base > len(run.data):
            return None
        # A run that was read whole at once is in the kernel's page cache from then on: it is evicted first.
        self._runs.move_to_end((chunk, run.first), last=keep or start > base or end - base < len(run.data))
        if not keep:
            self._spend((chunk, run.first), end - start)
        return run.data[start - base : end - base]

    def were_read(self, chunk: PieceId, start: int, end: int) -> None:
        """Count the bytes [start, end) as read, in whichever runs they are."""
        while start < end and (run := self._by_block.get((chunk, start // BLOCK_BYTES))) is not None:
            stop = min(end, run.blocks.stop * BLOCK_BYTES)
            self._spend((chunk, run.first), stop - start)
            start = stop

    def _spend(self, key: tuple[PieceId, int], size_bytes: int) -> None:
        if self.spent_runs_max is None or key not in self._unread_bytes:
            return
        self._unread_bytes[key] -= size_bytes
        if self._unread_bytes[key] <= 0 and key in self._written:
            self._evict(self._runs.pop(key))
        elif self._unread_bytes[key] <= 0:
            del self._unread_bytes[key]
            self._spent[key] = None
            if len(self._spent) > self.spent_runs_max:
                self._evict(self._runs.pop(next(iter(self._spent))))

    def __contains__(self, key: tuple[PieceId, int]) -> bool:
        return key in self._by_block

    def put(self, run: Run) -> None:
        if len(run.data) > self.limit_bytes:
            return
        replaced = self._runs.pop((run.chunk, run.first), None)
        if replaced is not None:
            self._evict(replaced)
        self._runs[run.chunk, run.first] = run
        self.size_bytes += len(run.data)
        if len(run.data) >= _LARGE_BYTES:
            self._unread_bytes[run.chunk, run.first] = len(run.data)
        for block in run.blocks:
            self._by_block[run.chunk, block] = run
        while self.size_bytes > self.limit_bytes:
            self._evict(self._runs.popitem(last=False)[1])

    def put_written(self, run: Run) -> None:
        room_bytes = self.limit_bytes // WRITTEN_SHARE - len(run.data)
        if room_bytes < 0:
            return
        while self._written_bytes > room_bytes:
            self._evict(self._runs.pop(next(iter(self._written))))
        self.put(run)
        self._written[run.chunk, run.first] = None
        self._written_bytes += len(run.data)
        self._unread_bytes[run.chunk, run.first] = len(run.data)

    def clear(self) -> None:
        while self._runs:
            self._evict(self._runs.popitem()[1])

    def _evict(self, run: Run) -> None:
        self.size_bytes -= len(run.data)
        self._unread_bytes.pop((run.chunk, run.first), None)
        self._spent.pop((run.chunk, run.first), None)
        if (run.chunk, run.first) in self._written:
            del self._written[run.chunk, run.first]
            self._written_bytes -= len(run.data)
        for block in run.blocks:
            if self._by_block.get((run.chunk, block)) is run:
                del self._by_block[run.chunk, block]
