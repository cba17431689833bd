"""Readahead: fetches in the background what the engine's policy (fs/engine/readahead.h) advises for Python's reads.

Readahead is a hint, and is dropped when the queue is full: a reader that is faster than the network gains nothing from
more requests. Ranges in an object store have a queue and a bound of their own: they may take long.
"""

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, NoReturn

import trio

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT, READAHEAD_STEP_BYTES
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.chunks.cold_reads import COLD_READAHEAD_BYTES_MAX
from shoalfs.fs.chunks.read_engine import ReadEngine, load_module
from shoalfs.fs.data.file_data import FileData

PREFETCHES_QUEUED_MAX: Final = 128
PREFETCHES_IN_FLIGHT_MAX: Final = 64  # fewer with a small cache, more for large chunks
_IN_FLIGHT_MIN: Final = 8
_FOLLOWED_MAX: Final = 64  # the files that are followed at a time
_COLD_IN_FLIGHT: Final = COLD_READAHEAD_BYTES_MAX // CHUNK_BYTES_DEFAULT

type _Range = tuple[FileData, int, int]


class Readahead:
    def __init__(self, counters: Counter[str], cache_bytes: int, engine: ReadEngine) -> None:
        self.streams = load_module().new_streams()
        self._counters = counters
        self._cache_bytes = cache_bytes
        self._engine = engine
        self._followed = BoundedDict[int, int](_FOLLOWED_MAX)  # how far each inode was followed
        self._fitting = max(_IN_FLIGHT_MIN, min(PREFETCHES_IN_FLIGHT_MAX, cache_bytes // CHUNK_BYTES_DEFAULT))
        self._wide_steps = 0  # the steps of the widest window that is queued
        self._slots = trio.CapacityLimiter(self._fitting)
        self._send, self._receive = trio.open_memory_channel[_Range](math.inf)  # `note` bounds both
        self._send_cold, self._receive_cold = trio.open_memory_channel[_Range](math.inf)

    def note(self, file: FileData, offset: int, end: int, certain_end: int, cold_bytes: int) -> None:
        """The bytes [offset, end) are being read, and all up to ``certain_end`` will be. ``cold_bytes``: the largest
        window, if they are in an object store."""
        limit = file.committed_inode.size_bytes
        limit = min(limit, certain_end or limit)
        shared_bytes = self._engine.native.ahead_bytes()
        wide_bytes = max(file.committed.wide_bytes(offset), file.committed.wide_bytes(offset + shared_bytes))
        start, until, step = self.streams.advise(
            file.ino, offset, end, limit, self._cache_bytes, shared_bytes, cold_bytes, bool(certain_end), wide_bytes
        )
        if start >= until and not cold_bytes:
            start, until = self._follow(file.ino, offset, end)
        if start >= until:
            return
        if not cold_bytes:
            queued = self._wide_steps if self._send.statistics().current_buffer_used else 0
            self._wide_steps = max(queued, wide_bytes // READAHEAD_STEP_BYTES)
            self._slots.total_tokens = max(self._fitting, self._wide_steps)
        queue, wide_steps = (self._send_cold, 0) if cold_bytes else (self._send, self._wide_steps)
        room = max(0, PREFETCHES_QUEUED_MAX + wide_steps - queue.statistics().current_buffer_used)
        steps = range(start - start % step, until, step)
        for at in steps[:room]:
            queue.send_nowait((file, max(start, at), min(until, at + step)))
        if len(steps) > room:
            self._counters["prefetches_dropped"] += 1

    def _follow(self, ino: int, offset: int, end: int) -> tuple[int, int]:
        """A mount's extension leaves single reads of a stream to Python, such as those of a slow or lost fragment. Its
        window has more of these, so Python goes through that too."""
        until = self._engine.read_ahead_end(ino, offset)
        if not until:
            return end, end
        before = self._followed.pop(ino, 0)
        self._followed[ino] = until
        return before if end < before <= until else end, until

    async def run(self) -> NoReturn:
        """Fetch queued ranges until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._dispatch, self._receive, self._slots, nursery)
            await self._dispatch(self._receive_cold, trio.CapacityLimiter(_COLD_IN_FLIGHT), nursery)
        raise AssertionError("the queues are never closed")

    async def _dispatch(
        self, queue: trio.MemoryReceiveChannel[_Range], slots: trio.CapacityLimiter, nursery: trio.Nursery
    ) -> None:
        """One in each turn of the event loop, because the tasks of one turn run in any order, and servers send in the
        order in which they were asked."""
        async for file, start, end in queue:
            await slots.acquire_on_behalf_of(token := object())
            nursery.start_soon(self._fetch, file, start, end, partial(slots.release_on_behalf_of, token))

    async def _fetch(self, file: FileData, start: int, end: int, release: Callable[[], None]) -> None:
        try:
            await file.committed.prefetch(start, end)
        except Exception as error:
            errno_of("readahead", f"inode {file.ino}", error)  # logs the error; other files are still read ahead
        finally:
            release()
