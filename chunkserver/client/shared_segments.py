"""SharedSegments: the descriptors that chunkservers of this machine have given to a client, and threads that read them.

An open descriptor keeps a removed segment on its disk, and the disk mounted. So all are given up after KEPT_MS, and
asked for again. The event loop never waits for a disk, not even to close a file.
"""

import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, Never, Protocol
from weakref import WeakSet

import outcome
import trio

from shoalfs.base.ids import TargetId

KEPT_MS: Final = 2_000
SEGMENTS_OPEN_MAX: Final = 128
READS_AT_ONCE_MAX: Final = 64  # threads, also those that a hanging disk keeps


class SegmentId(NamedTuple):
    target: TargetId
    number: int
    direct: bool  # read past the page cache

    @property
    def key(self) -> int:
        """64 bits, not all zero. If two segments have the same, reads of one of them find wrong hashes."""
        return hash(self) % (1 << 63) + 1


class SegmentReader(Protocol):
    """Reads segments by itself, from duplicates of the descriptors."""

    def add_segment(self, key: int, fd: int, /) -> None: ...

    def recall_segments(self) -> None: ...


@dataclass(slots=True, eq=False)
class Segment:
    fd: int
    direct: bool
    readers: int = 0  # threads
    is_kept: bool = True  # else its last reader closes it


@dataclass(slots=True)
class Read:
    """Until ``is_filled`` the buffer may have anything, even the right bytes from an earlier use."""

    segment: Segment
    buffer: memoryview
    position_bytes: int
    is_filled: bool = False

    def from_memory(self) -> bool:
        """Fill the buffer if that needs no waiting. If it does, Linux begins to fetch the pages."""
        if not self.segment.direct and hasattr(os, "RWF_NOWAIT"):
            self._fill(os.RWF_NOWAIT)
        return self.is_filled

    def from_disk(self) -> None:
        self._fill(0)

    def _fill(self, flags: int) -> None:
        with suppress(OSError):  # the chunkserver will meet the same error, and knows what it means
            self.is_filled = os.preadv(self.segment.fd, [self.buffer], self.position_bytes, flags) == len(self.buffer)


class SharedSegments:
    """:meth:`run` must be running. A segment may be used until the next await, or by :meth:`read`."""

    def __init__(self) -> None:
        self._kept: dict[SegmentId, Segment] = {}
        self._open: set[Segment] = set()  # also those that are only open for their readers
        self._reads = 0
        self._reader: SegmentReader | None = None
        self._came = trio.Event()
        _all.add(self)

    def share_with(self, reader: SegmentReader | None) -> None:
        """Share all segments with ``reader`` for as long as they are kept here. None: stop sharing them."""
        if self._reader is not None:
            self._reader.recall_segments()
        self._reader = reader
        if reader is not None:
            for which, segment in self._kept.items():
                reader.add_segment(which.key, segment.fd)

    def find(self, which: SegmentId) -> Segment | None:
        return self._kept.get(which)

    @property
    def has_room(self) -> bool:
        return len(self._open) < SEGMENTS_OPEN_MAX

    @property
    def may_read(self) -> bool:
        return self._reads < READS_AT_ONCE_MAX

    def add(self, which: SegmentId, fd: int) -> None:
        assert which not in self._kept
        segment = self._kept[which] = Segment(fd, which.direct)
        self._open.add(segment)
        if self._reader is not None:
            self._reader.add_segment(which.key, fd)
        self._came.set()

    async def read(self, reads: Sequence[Read]) -> None:
        """Fill the buffers in a thread, as far as they can be read. Cancelled: the thread goes on."""
        segments, ended, token = {read.segment for read in reads}, trio.Event(), trio.lowlevel.current_trio_token()

        def end(result: outcome.Outcome[None]) -> None:
            self._reads -= 1
            for segment in segments:
                segment.readers -= 1
            self._close_unused(segments)
            ended.set()
            result.unwrap()

        def deliver(result: outcome.Outcome[None]) -> None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(end, result)

        # Not trio.to_thread, which does not report when an abandoned thread is done with the descriptors.
        if _in_thread(partial(_read_all, reads), deliver):
            self._reads += 1
            for segment in segments:
                segment.readers += 1
            await ended.wait()

    async def run(self) -> Never:
        """Give up descriptors until cancelled, and then all of them."""
        try:
            while True:
                await self._came.wait()
                await trio.sleep(KEPT_MS / 1000)
                self._came = trio.Event()
                self._give_up()
        finally:
            self._give_up()

    def _give_up(self) -> None:
        if self._reader is not None:
            self._reader.recall_segments()  # first: only the last close of a file can wait for the disk
        for segment in self._kept.values():
            segment.is_kept = False
        self._kept.clear()
        self._close_unused(self._open)

    def _close_unused(self, segments: set[Segment]) -> None:
        unused = [segment for segment in segments if not segment.is_kept and not segment.readers]
        if unused:
            self._open.difference_update(unused)
            close = partial(_close_all, unused)
            if not _in_thread(close, lambda result: result.unwrap()):
                close()

    def close_inherited(self) -> None:
        """In a forked process, which has none of the threads, and would keep the files open for as long as it runs."""
        _close_all(list(self._open))
        self._open.clear()
        self._kept.clear()


def _read_all(reads: Sequence[Read]) -> None:
    """The disk works on all that go through the page cache at once."""
    for read in reads if len(reads) == 1 else [read for read in reads if not read.from_memory()]:
        read.from_disk()


def _close_all(segments: Sequence[Segment]) -> None:
    for segment in segments:
        with suppress(OSError):  # nothing was written, and the descriptor is gone in any case
            os.close(segment.fd)


def _in_thread(work: Callable[[], None], deliver: Callable[[outcome.Outcome[None]], object]) -> bool:
    """False: the process may have no more threads."""
    try:
        trio.lowlevel.start_thread_soon(work, deliver)
    except threading.ThreadError:
        return False
    return True


def _after_fork() -> None:
    for segments in _all:
        segments.close_inherited()


_all: Final[WeakSet[SharedSegments]] = WeakSet()
os.register_at_fork(after_in_child=_after_fork)
