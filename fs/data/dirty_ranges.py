"""DirtyRanges: the bytes of one file that programs have written and that are not yet taken for a chunk. Pure.

A file is divided into windows of ``window_bytes`` (its chunk size), so that a file written from start to end becomes
one chunk per window. Within a window the bytes are in runs: a run is a bytearray that grows at its end and never
crosses a window's border. Bytes that are written again are overwritten in place, so runs never overlap, and small
writes cost no copying beyond the growth of the run. A large write is a run of its own: it keeps the writer's buffer,
and is copied to a bytearray only if some of it is written again.

The windows of a long stream (`fs/chunks/chunk_sizes.py`) are taken several at a time, for one larger chunk.

``take_*`` return the bytes as parts of units (`fs/data/pending_writes.py`); they are no longer dirty here then.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from typing import Final

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import BLOCK_BYTES, DIRTY_RUN_COST_BYTES, KIB, UNITS_EXTENTS_MAX
from shoalfs.fs.chunks.chunk_sizes import grown_bytes
from shoalfs.fs.data.pending_writes import Unit

_LARGE_BYTES: Final = 64 * KIB  # a write of this size is kept without a copy, if its buffer cannot change


class DirtyRanges:
    """The dirty bytes of one file, as runs of consecutive bytes within windows of a chunk's size.

    Invariants: runs do not overlap and are not empty; ``_offsets`` are theirs, in order; ``_window_bytes[w]`` is the
    sum of the runs of window w; ``full`` are the windows for which that sum is ``window_bytes``. All of the stream from
    ``_untaken`` on is dirty, and no run crosses that offset.

    A list and a dict, because most files have one run: a SortedDict costs as much as everything else in writing a small
    file, and a list of the 100,000 runs that the budget allows is moved in 20 us.
    """

    def __init__(self, window_bytes: int) -> None:
        assert window_bytes > 0
        self._size = window_bytes
        self._runs: dict[int, bytearray | memoryview] = {}  # what a memoryview shows never changes
        self._offsets: list[int] = []
        self._window_bytes: dict[int, int] = {}
        self.cost_bytes = 0  # the memory that is used: the bytes, and a fixed cost for each run
        self.end_bytes = 0  # the end of the last dirty byte; 0 if there is none
        self.full: set[int] = set()
        self._stream_start = self._stream_end = self._untaken = 0
        self._limit_bytes = 0  # the largest size of the stream's chunks

    @property
    def stream(self) -> range:
        """The offsets of the last writes, as far back as each has followed the one before."""
        return range(self._stream_start, self._stream_end)

    @property
    def has_chunk(self) -> bool:
        """Whether the bytes of a chunk are complete."""
        return bool(self.full) and self._grown_end() <= self._stream_end

    def begin_stream(self, offset_bytes: int) -> None:
        """Chunks are small again."""
        self._stream_start = self._stream_end = offset_bytes
        self._untaken, self._limit_bytes = offset_bytes + -offset_bytes % self._size, 0

    def __bool__(self) -> bool:
        return bool(self._runs)

    def write(self, offset_bytes: int, data: Buffer, *, is_given: bool = False) -> None:
        """Put bytes over what was written before. ``is_given``: the caller never changes the buffer."""
        view = memoryview(data).cast("B")
        is_constant = is_given or isinstance(view.obj, bytes)
        if offset_bytes != self._stream_end:
            self.begin_stream(offset_bytes)
        self._stream_end += len(view)
        while view:
            room = self._size - offset_bytes % self._size
            self._write_in_window(offset_bytes, view[:room], is_constant)
            self.end_bytes = max(self.end_bytes, offset_bytes + min(room, len(view)))
            offset_bytes, view = offset_bytes + room, view[room:]

    def read(self, start: int, end: int) -> Iterator[tuple[int, Buffer]]:
        """The dirty parts of [start, end) as (file offset, bytes), in order. Copies bytearrays, because one with a view
        on it cannot grow."""
        for offset in self._touching(start, end):
            run = self._runs[offset]
            low, high = max(start, offset), min(end, offset + len(run))
            part = memoryview(run)[low - offset : high - offset]
            yield low, part if isinstance(run, memoryview) else bytes(part)

    def truncate(self, size_bytes: int) -> None:
        """Drop the bytes from ``size_bytes`` on."""
        if size_bytes < self._stream_end:
            self.begin_stream(size_bytes)
        for offset in reversed(self._touching(size_bytes, self.end_bytes)):
            if offset >= size_bytes:
                self._remove(offset)
            else:
                run = self._runs[offset]
                self._count(offset, size_bytes - offset - len(run))
                self._runs[offset] = run[: size_bytes - offset]
        self._find_end()

    def take_full(self, limit_bytes: int = 0) -> list[Unit]:
        """Return the complete chunks, one unit each. Those of the stream may grow to ``limit_bytes``."""
        self._limit_bytes, units = limit_bytes, []
        for window in sorted(self.full):
            start, end = window * self._size, (window + 1) * self._size
            while window in self.full:
                if not (self._untaken < end and start < self._stream_end and (grown_end := self._grown_end())):
                    units.append(self._take(start, end))
                elif grown_end <= self._stream_end:
                    units.append(self._take(self._untaken, grown_end))
                else:
                    break
        return units

    def _grown_end(self) -> int:
        """Where the next chunk of the stream ends; 0 if it does not grow. A large one begins at a block of the file, or
        each aligned read of it would fetch a block more."""
        start = self._untaken
        size_bytes = grown_bytes(self._size, start - self._stream_start, self._limit_bytes)
        if size_bytes == self._size:
            return 0
        return start - start % self._size + (self._size if start % BLOCK_BYTES else size_bytes)

    def take_all(self) -> list[Unit]:
        """Return everything: complete chunks as one unit each, the rest packed into as few units as possible."""
        units = self.take_full(self._limit_bytes) if self.full else []
        if self.full:  # the full windows were waiting for more of the stream
            units.append(self._take(self._untaken, self._stream_end))
        self._untaken = self._stream_end
        packing: list[tuple[int, Buffer]] = []
        room = self._size
        for offset in self._offsets:
            run = self._runs[offset]
            if packing and (len(run) > room or len(packing) == UNITS_EXTENTS_MAX):
                units.append(Unit(packing))
                packing, room = [], self._size
            packing.append((offset, run))
            room -= len(run)
        if packing:
            units.append(Unit(packing))
        self._runs.clear()
        self._offsets.clear()
        self._window_bytes.clear()
        self.cost_bytes = self.end_bytes = 0
        return units

    def _take(self, start: int, stop: int) -> Unit:
        """The runs that begin in this range."""
        if start < self._stream_end:
            self._untaken = max(self._untaken, stop)
        first, end = bisect_left(self._offsets, start), bisect_left(self._offsets, stop)
        runs = [(offset, self._runs.pop(offset)) for offset in self._offsets[first:end]]
        del self._offsets[first:end]
        for offset, run in runs:
            self._count(offset, -len(run))
        self.cost_bytes -= len(runs) * DIRTY_RUN_COST_BYTES
        self._find_end()
        return Unit(runs)

    def _find_end(self) -> None:
        self.end_bytes = self._offsets[-1] + len(self._runs[self._offsets[-1]]) if self._offsets else 0

    def _write_in_window(self, start: int, view: memoryview, is_constant: bool) -> None:
        at, end = start, start + len(view)
        for offset in self._touching(start, end):
            run = self._runs[offset]
            if at < offset:
                self._add(at, view[at - start : offset - start], is_constant)
                at = offset
            if isinstance(run, memoryview):
                run = self._runs[offset] = bytearray(run)
            stop = min(end, offset + len(run))
            run[at - offset : stop - offset] = view[at - start : stop - start]
            at = stop
        if at < end:
            self._add(at, view[at - start :], is_constant)

    def _add(self, offset: int, data: memoryview, is_constant: bool) -> None:
        """Add bytes where none are dirty: they extend the run before them, or begin a new one."""
        self._count(offset, len(data))
        is_kept = len(data) >= _LARGE_BYTES and is_constant
        before = bisect_left(self._offsets, offset) - 1
        if before >= 0 and not is_kept:
            run_offset = self._offsets[before]
            run = self._runs[run_offset]
            is_neighbour = run_offset + len(run) == offset and run_offset // self._size == offset // self._size
            if is_neighbour and isinstance(run, bytearray):
                run += data
                return
        self._runs[offset] = data if is_kept else bytearray(data)
        insort(self._offsets, offset)
        self.cost_bytes += DIRTY_RUN_COST_BYTES

    def _touching(self, start: int, end: int) -> list[int]:
        """Offsets of the runs that reach into [start, end), in order."""
        first = bisect_right(self._offsets, start) - 1
        if first < 0 or self._offsets[first] + len(self._runs[self._offsets[first]]) <= start:
            first += 1
        return self._offsets[first : bisect_left(self._offsets, end)]

    def _remove(self, offset: int) -> None:
        self._count(offset, -len(self._runs.pop(offset)))
        del self._offsets[bisect_left(self._offsets, offset)]
        self.cost_bytes -= DIRTY_RUN_COST_BYTES

    def _count(self, offset: int, change: int) -> None:
        self.cost_bytes += change
        window = offset // self._size
        count = self._window_bytes.get(window, 0) + change
        assert 0 <= count <= self._size
        if count:
            self._window_bytes[window] = count
        else:
            self._window_bytes.pop(window, None)
        (self.full.add if count == self._size else self.full.discard)(window)
