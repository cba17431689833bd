"""Readahead: predicts which part of a file will be read next. Pure.

For a sequential reader the window doubles with each step, up to READAHEAD_BYTES_MAX; there is none for random reads.
The kernel sends several reads at a time, and they may arrive in another order. So a read that begins a little before or
after the expected offset still continues its stream. A file can have a few streams, for several handles or workers that
read different parts of it.

A program that loads a mapped model jumps from tensor to tensor, and reads each to its end. So where the last streams
were all longer than the read that begins a new one, as much as the shortest of them is fetched at once, and no more
until that is used up.

In an object store a request is slow and a byte costs money. So there the window is a multiple of what the stream has
read: nothing for a look at a file's header, and all after a few MiB. It ends where a chunk does, and moves by several
chunks at a time, because the chunkserver joins requests for neighbours that come together.
"""

from dataclasses import dataclass
from typing import Final

from shoalfs.base.limits import (
    BLOCK_BYTES,
    CHUNK_BYTES_DEFAULT,
    COLD_FETCH_BYTES_MAX,
    FUSE_IO_BYTES_MAX,
    READAHEAD_BYTES_MAX,
    READAHEAD_BYTES_MIN,
)

STREAMS_MAX: Final = 8
_LEARNT_FROM: Final = 3  # streams
_COLD_GROWTH: Final = 16  # bytes of window for each byte read
_COLD_STEP_BYTES: Final = 8 * COLD_FETCH_BYTES_MAX  # of a wide window, asked for at once


@dataclass(slots=True)
class _Stream:
    first: int  # offset of its first read
    next: int  # offset at which the next read is expected
    asked: int  # end of the readahead requested so far; Invariant: asked >= next once the window is open
    window: int
    expected: int = 0  # offset at which it will probably end


class Readahead:
    def __init__(self) -> None:
        self._streams: list[_Stream] = []  # least recently used first

    def advance(self, offset_bytes: int, size_bytes: int, cold_bytes: int = 0) -> tuple[int, int] | None:
        """Record a read. Returns the range (start, end) to fetch ahead now, if any; it may lie beyond the end of the
        file. ``cold_bytes``: the largest window, if the read is from an object store."""
        end = offset_bytes + size_bytes
        stream = self._find(offset_bytes)
        if stream is None:
            # A read at the start of a file counts as a scan; elsewhere a second read has to follow.
            window = READAHEAD_BYTES_MIN if offset_bytes == 0 else 0
            last = self._streams[-_LEARNT_FROM:]
            self._streams = [*self._streams[-(STREAMS_MAX - 1) :], _Stream(offset_bytes, end, end, window)]
            usual_bytes = min(one.next - one.first for one in last) if len(last) == _LEARNT_FROM else 0
            if usual_bytes >= 2 * max(size_bytes, READAHEAD_BYTES_MIN):
                return self._ask_usual(self._streams[-1], min(usual_bytes, READAHEAD_BYTES_MAX))
            if cold_bytes:
                is_scan = offset_bytes == 0 and size_bytes > BLOCK_BYTES
                return self._ask_cold(self._streams[-1], size_bytes, cold_bytes) if is_scan else None
            return self._ask(self._streams[-1])
        self._streams.remove(stream)
        self._streams.append(stream)
        if end <= stream.next:
            return None
        stream.next = end
        if end <= stream.expected and stream.window < READAHEAD_BYTES_MAX:
            return None
        if cold_bytes:
            return self._ask_cold(stream, size_bytes, cold_bytes)
        stream.window = min(max(2 * stream.window, READAHEAD_BYTES_MIN), READAHEAD_BYTES_MAX)
        return self._ask(stream)

    def _ask(self, stream: _Stream) -> tuple[int, int] | None:
        start, end = max(stream.next, stream.asked), stream.next + stream.window
        if stream.window >= 2 * CHUNK_BYTES_DEFAULT:
            end = max(start, end - end % CHUNK_BYTES_DEFAULT)  # whole chunks cost least
        # Half a window at a time: few large requests instead of a small one per read.
        if 2 * (end - start) < stream.window or end == start:
            return None
        stream.asked = end
        return start, end

    def _ask_usual(self, stream: _Stream, size_bytes: int) -> tuple[int, int]:
        stream.window = READAHEAD_BYTES_MAX if size_bytes == READAHEAD_BYTES_MAX else 0  # a long one goes on at once
        stream.asked = stream.expected = stream.first + size_bytes
        return stream.next, stream.asked

    def _ask_cold(self, stream: _Stream, read_bytes: int, window_bytes_max: int) -> tuple[int, int] | None:
        stream.window = min(stream.window + _COLD_GROWTH * read_bytes, window_bytes_max)
        if stream.window < COLD_FETCH_BYTES_MAX:
            return self._ask(stream)
        start = max(stream.next, stream.asked)
        end = (stream.next + stream.window) // COLD_FETCH_BYTES_MAX * COLD_FETCH_BYTES_MAX
        if end - start < min(stream.window // 2, _COLD_STEP_BYTES):
            return None
        stream.asked = end
        return start, end

    def _find(self, offset_bytes: int) -> _Stream | None:
        near = [s for s in self._streams if abs(offset_bytes - s.next) <= FUSE_IO_BYTES_MAX]
        return min(near, key=lambda s: abs(offset_bytes - s.next), default=None)
