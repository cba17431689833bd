"""FileLayout: what the extents of one file cost in space and in read requests, and which are worth rewriting. Pure.

**Waste.** A chunk stays whole while any of its bytes is in use. One that takes more than r times its live bytes is
emptied, which copies at most 1 / (r - 1) bytes for each byte that it frees: the cleaning cost of a log-structured
filesystem.

**Breaks.** Wherever one extent follows another, a reader needs another request. A stretch of the file with many breaks
is rewritten in order.
"""

import enum
from collections import Counter
from dataclasses import dataclass
from typing import Final

from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT, KIB, RECORD_ALIGN_BYTES
from shoalfs.mds.messages import Extent

WINDOW_BYTES: Final = CHUNK_BYTES_DEFAULT  # breaks are counted for each stretch of this size
GAIN_BYTES_MIN: Final = 64 * KIB  # less is not worth an order
PIECE_BYTES: Final = 512 * KIB  # extents of this mean length are read nearly as fast as whole chunks
DENSE_EXTENTS: Final = 128  # a window with so many is rewritten even while the file is being written

_FILE_BREAKS: Final = 2  # so many more are allowed in a file
_WINDOW_BREAKS: Final = 2  # and in a window: rewriting leaves these
_ROW_BYTES: Final = 32  # counts as live for each extent, or a chunk of tiny ones would never be full enough


class Need(enum.IntEnum):
    """How urgently space is needed."""

    NONE = 1
    SHORT = 2  # a target is filling up
    LAST = 3  # a write fails unless compaction frees some

    @property
    def ratio(self) -> float:
        """How many times its live bytes a chunk may take."""
        return {Need.NONE: 3 / 2, Need.SHORT: 4 / 3, Need.LAST: 16 / 15}[self]


def taken_bytes(size_bytes: int) -> int:
    """About what a copy or fragment of this size takes on a disk, with its header."""
    return RECORD_ALIGN_BYTES + size_bytes + -size_bytes % RECORD_ALIGN_BYTES


@dataclass(slots=True)
class ChunkPart:
    """What the file uses of one chunk, from its offset ``first_bytes`` to ``end_bytes``."""

    chunk: ChunkId
    taken_bytes: int
    first_bytes: int
    end_bytes: int = 0
    live_bytes: int = 0
    rows: int = 0

    @property
    def fill(self) -> float:
        return (self.live_bytes + self.rows * _ROW_BYTES) / self.taken_bytes


class FileLayout:
    """Sums up the extents of one file, whose chunk size is ``chunk_bytes``."""

    def __init__(self, chunk_bytes: int) -> None:
        self._chunk_bytes = chunk_bytes
        self._piece_bytes = min(PIECE_BYTES, chunk_bytes // 4)
        self.parts: dict[ChunkId, ChunkPart] = {}
        self._partial: dict[ChunkId, ChunkPart] = {}  # those that may be wasteful
        self.live_bytes = self._taken_bytes = 0
        self.stored_bytes = 0  # of its chunks and inline extents, without headers and padding
        self._extents = Counter[int]()  # by window, without inline ones
        self._excess = Counter[int]()  # by window: its breaks, each as the bytes of a piece, less its bytes
        self._ragged: dict[int, None] = {}  # those that had too many at some point
        self._breaks, self._end_bytes = 0, -1

    def add(self, extent: Extent) -> None:
        """Count one more extent. They must come in the order of their offsets."""
        is_break, window = extent.offset_bytes == self._end_bytes, extent.offset_bytes // WINDOW_BYTES
        self._breaks += is_break
        self._excess[window] += is_break * self._piece_bytes - min(extent.length_bytes, WINDOW_BYTES)
        if self._has_many_breaks(window):
            self._ragged[window] = None
        self._end_bytes = extent.end_bytes
        self.live_bytes += extent.length_bytes
        if extent.is_inline:
            self.stored_bytes += extent.length_bytes
            return
        self._extents[window] += 1
        if (part := self.parts.get(extent.chunk)) is None:
            part = ChunkPart(extent.chunk, taken_bytes(extent.chunk_bytes), extent.offset_bytes)
            self.parts[extent.chunk] = part
            self._taken_bytes += part.taken_bytes
            self.stored_bytes += extent.chunk_bytes
            if 16 * extent.length_bytes < 15 * part.taken_bytes:
                self._partial[extent.chunk] = part
        part.end_bytes = self._end_bytes
        part.live_bytes += extent.length_bytes
        part.rows += 1

    def _has_many_breaks(self, window: int) -> bool:
        return self._excess[window] > _WINDOW_BREAKS * self._piece_bytes

    @property
    def is_ragged(self) -> bool:
        return self._breaks > self.live_bytes // self._piece_bytes + _FILE_BREAKS

    @property
    def may_gain(self) -> bool:
        """Whether rewriting the file could gain anything, at the greatest need."""
        has_waste = bool(self._partial) and self._taken_bytes - self.live_bytes > GAIN_BYTES_MIN
        return has_waste or self.is_ragged

    def ragged_windows(self) -> list[int]:
        """The offsets of those that have too many breaks."""
        return [window * WINDOW_BYTES for window in filter(self._has_many_breaks, self._ragged)]

    def dense_windows(self) -> list[int]:
        return [start for start in self.ragged_windows() if self._extents[start // WINDOW_BYTES] >= DENSE_EXTENTS]

    def wasteful(self, need: Need) -> list[ChunkPart]:
        """The chunks to empty, the emptiest first. Without need, none while the file as a whole is small enough."""
        ratio = need.ratio
        if need is Need.NONE and self._taken_bytes <= ratio * self.live_bytes + self._chunk_bytes // 2:
            return []
        return sorted((part for part in self._partial.values() if part.fill * ratio < 1), key=lambda part: part.fill)
