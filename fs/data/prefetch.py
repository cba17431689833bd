"""Prefetcher: fetches readahead ranges in the background, a bounded number at a time.

Readahead is a hint, and is dropped when the queue is full: a reader that is faster than the network gains nothing from
more requests. Ranges in an object store have a queue and workers of their own: they may take long.
"""

from collections import Counter
from typing import Final, NoReturn, TypeAlias

import trio

from shoalfs.base.limits import CHUNK_BYTES_DEFAULT, FETCH_BYTES_MAX
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.chunks.cold_reads import COLD_READAHEAD_BYTES_MAX
from shoalfs.fs.data.file_data import FileData

PREFETCHES_QUEUED_MAX: Final = 64  # further readahead is skipped, because it is only a hint
PREFETCHES_IN_FLIGHT_MAX: Final = 8
COLD_PREFETCHES_IN_FLIGHT_MAX: Final = COLD_READAHEAD_BYTES_MAX // CHUNK_BYTES_DEFAULT

_Range: TypeAlias = tuple[FileData, int, int]


class Prefetcher:
    def __init__(self, counters: Counter[str]) -> None:
        self._counters = counters
        self._send, self._receive = trio.open_memory_channel[_Range](PREFETCHES_QUEUED_MAX)
        self._send_cold, self._receive_cold = trio.open_memory_channel[_Range](PREFETCHES_QUEUED_MAX)

    def ask(self, file: FileData, start: int, end: int, is_cold: bool = False) -> None:
        """Queue a fetch of [start, end) into the cache, or drop it if the queue is full. It is split, so that the first
        bytes arrive first, and several parts are fetched at a time."""
        queue = self._send_cold if is_cold else self._send
        try:
            if is_cold or end - start >= CHUNK_BYTES_DEFAULT // 2:  # cut where chunks end: a request is for one chunk
                for at in range(start - start % CHUNK_BYTES_DEFAULT, end, CHUNK_BYTES_DEFAULT):
                    queue.send_nowait((file, max(start, at), min(end, at + CHUNK_BYTES_DEFAULT)))
                return
            for at in range(start, end, FETCH_BYTES_MAX):
                queue.send_nowait((file, at, min(end, at + FETCH_BYTES_MAX)))
        except trio.WouldBlock:
            self._counters["prefetches_dropped"] += 1

    async def run(self) -> NoReturn:
        """Fetch queued ranges until cancelled."""
        async with trio.open_nursery() as nursery:
            for _ in range(PREFETCHES_IN_FLIGHT_MAX):
                nursery.start_soon(self._work, self._receive)
            for _ in range(COLD_PREFETCHES_IN_FLIGHT_MAX):
                nursery.start_soon(self._work, self._receive_cold)
        raise AssertionError("the workers never end")

    async def _work(self, queue: "trio.MemoryReceiveChannel[_Range]") -> None:
        async for file, start, end in queue:
            try:
                await file.committed.prefetch(start, end)
            except Exception as error:
                errno_of("readahead", f"inode {file.ino}", error)  # logs the error; other files are still read ahead
