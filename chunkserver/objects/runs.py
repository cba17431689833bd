"""Runs: ranges that lie one behind the other in an object, and are fetched with one request.

Each request costs the store time, and its owner money. But some stores send only so much over one connection, and a
range waits for all that are before it in its run. So runs are long, unless more connections have brought more.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import BLOCK_BYTES, CHUNK_BYTES_DEFAULT, MIB
from shoalfs.chunkserver.store import record
from shoalfs.chunkserver.store.index import Row

RUN_BYTES_MAX: Final = 32 * MIB
# then a store is measured again: while many connections are busy, the rate of a single one is not visible
LEARNT_S: Final = 600.0

_MORE: Final = 1.5  # times the connections that were of use
_MEASURED_BYTES_MIN: Final = CHUNK_BYTES_DEFAULT  # the time of less is mostly that until its first byte
_GAP_BYTES_MAX: Final = BLOCK_BYTES  # the head of a record lies between the data of two chunks


class BlockRange(NamedTuple):
    """The blocks [start, stop) of a chunk."""

    chunk: ChunkId
    row: Row
    start: int
    stop: int

    @property
    def position_bytes(self) -> int:
        """Where they begin in the object."""
        return self.row.position_bytes + record.data_offset(self.row.chunk_bytes) + self.start

    @property
    def length_bytes(self) -> int:
        return self.stop - self.start

    @property
    def end_bytes(self) -> int:
        return self.position_bytes + self.length_bytes


class Connections:
    """How many connections to a store pay: those that it would take, at the best rate of one, to reach the best rate of
    all together, and some more. Where they share one bottleneck these stay few; where each is limited they grow."""

    def __init__(self) -> None:
        self._one_bytes_per_s = self._all_bytes_per_s = 0.0
        self._until_s = -math.inf

    def wanted(self, now_s: float) -> int:
        return math.ceil(_MORE * self._all_bytes_per_s / self._one_bytes_per_s) if now_s < self._until_s else 1

    def ended(self, now_s: float, took_s: float, run_bytes: int, all_bytes: int) -> None:
        """Learn the speed of the store from a finished run. ``all_bytes`` came while it lasted, its own included."""
        if run_bytes < _MEASURED_BYTES_MIN or took_s <= 0:
            return
        if now_s >= self._until_s:
            self._one_bytes_per_s, self._all_bytes_per_s, self._until_s = 0.0, 0.0, now_s + LEARNT_S
        self._one_bytes_per_s = max(self._one_bytes_per_s, run_bytes / took_s)
        self._all_bytes_per_s = max(self._all_bytes_per_s, all_bytes / took_s)


def joined(parts: Sequence[BlockRange], connections: int) -> list[list[int]]:
    """Which of the parts form each run, in the order of the object, so that there are about ``connections`` runs, or
    as few as possible."""
    share_bytes = sum(part.length_bytes for part in parts) // max(1, connections)
    found: list[list[int]] = []
    run_bytes = 0
    for at in sorted(range(len(parts)), key=lambda at: (parts[at].row.segment, parts[at].position_bytes)):
        part = parts[at]
        is_full = run_bytes >= max(share_bytes, _MEASURED_BYTES_MIN) or run_bytes + part.length_bytes > RUN_BYTES_MAX
        if not found or is_full or not _follows(part, parts[found[-1][-1]]):
            run_bytes = 0
            found.append([])
        found[-1].append(at)
        run_bytes += part.length_bytes
    return found


def _follows(part: BlockRange, before: BlockRange) -> bool:
    return part.row.segment == before.row.segment and 0 <= part.position_bytes - before.end_bytes <= _GAP_BYTES_MAX


def cut(run: Sequence[BlockRange], pieces: Iterable[memoryview]) -> Iterator[list[memoryview]]:
    """The bytes of each part as soon as they have come, not copied. ``pieces`` begin with the first part. If they end
    early, so does this."""
    coming, position, rest = iter(pieces), run[0].position_bytes, memoryview(b"")  # ``rest`` begins at ``position``
    for part in run:
        begin, end = part.position_bytes, part.end_bytes
        views: list[memoryview] = []
        while position < end:
            if not rest and not (rest := next(coming, rest)):
                return
            used, rest = rest[: end - position], rest[end - position :]
            if view := used[max(0, begin - position) :]:
                views.append(view)
            position += len(used)
        yield views
