"""MergeQueue: merges the inline extents of files in the background, one file at a time.

Nothing waits for it or depends on it. A file is looked at when its tail has grown, and TAIL_S after it got an
inline extent.

A program that keeps writing to the same range is always faster than a merge. So a merge that failed for that reason is
tried again a few times, after pauses that double.
"""

import logging
from collections import Counter
from typing import Final, NamedTuple, NoReturn

import trio

from shoalfs.base.errors import LayoutConflict, ShoalError
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.data.file_data import FileData

MERGES_QUEUED_MAX: Final = 64
TAIL_S: Final = 10.0
TAILS_MAX: Final = 1_024  # files with inline extents; merging them all takes some seconds

log = logging.getLogger("shoal.fs.merge_queue")

_AGAIN_S: Final = 1.0
_TIMES_MAX: Final = 6  # the last attempt is half a minute after the one before


class _Look(NamedTuple):
    file: FileData
    start: int
    end: int
    times: int = 0  # attempts that failed


class MergeQueue:
    """The files whose inline extents are to be merged.

    ``counters``: merges, pieces_merged, merges_failed, merges_dropped. Bound: MERGES_QUEUED_MAX requests are queued,
    and as many files, each once, wait for another attempt; TAILS_MAX files wait for their time.
    """

    def __init__(self, counters: Counter[str]) -> None:
        self._counters = counters
        self._send, self._receive = trio.open_memory_channel[_Look](MERGES_QUEUED_MAX)
        self._resting: set[FileData] = set()
        self._tails: dict[FileData, float] = {}  # when each is due, the earliest first
        self._has_tails = trio.Event()

    def watch_tail(self, file: FileData) -> bool:
        """Merge the inline extents that the file has in TAIL_S at the latest. False: too many files wait for that."""
        if file not in self._tails and len(self._tails) < TAILS_MAX:
            self._tails[file] = trio.current_time() + TAIL_S
            self._has_tails.set()
        return file in self._tails

    def ask(self, file: FileData, start: int, end: int) -> None:
        """Queue a check for inline extents in [start, end) of the file, or drop it if the queue is full."""
        if file not in self._resting:
            self._queue(_Look(file, start, end))

    async def run(self) -> NoReturn:
        """Merge until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._queue_tails)
            async for look in self._receive:
                try:
                    merged = await look.file.merge(look.start, look.end)
                except ShoalError as error:
                    self._counters["merges_failed"] += 1
                    log.debug("the extents of inode %d are not merged: %s", look.file.ino, error)
                    is_worth = isinstance(error, LayoutConflict) and look.times < _TIMES_MAX
                    if is_worth and len(self._resting) < MERGES_QUEUED_MAX and look.file not in self._resting:
                        self._resting.add(look.file)
                        nursery.start_soon(self._again, look)
                except Exception as error:
                    errno_of("merging extents", f"inode {look.file.ino}", error)  # logs it; other files are merged
                else:
                    self._counters["merges"] += bool(merged)
                    self._counters["pieces_merged"] += merged
        raise AssertionError("it never ends")

    async def _queue_tails(self) -> None:
        while True:
            await self._has_tails.wait()
            self._has_tails = trio.Event()
            while self._tails:
                file, due = next(iter(self._tails.items()))
                await trio.sleep_until(due)
                del self._tails[file]
                if file.merger.tail:
                    await self._send.send(_Look(file, *file.merger.tail.bounds))

    async def _again(self, look: _Look) -> None:
        await trio.sleep(_AGAIN_S * 2**look.times)
        self._resting.discard(look.file)
        self._queue(look._replace(times=look.times + 1))

    def _queue(self, look: _Look) -> None:
        try:
            self._send.send_nowait(look)
        except trio.WouldBlock:
            self._counters["merges_dropped"] += 1
