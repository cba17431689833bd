"""Runs: ranges that lie one behind the other in an object, and are fetched with one request. Pure.

Each request costs the store time, and its owner money. But a distant store sends only so much over one connection,
and a range waits for all that are before it in its run. So a short file is fetched chunk by chunk, side by side, and
runs are so short that a mount's readahead still makes a dozen of them.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from shoalfs.chunkserver.store import record
from shoalfs.chunkserver.store.index import Row
from shoalfs.transport.base.ids import ChunkId
from shoalfs.transport.base.limits import BLOCK_BYTES, CHUNK_BYTES_DEFAULT, MIB

RUN_BYTES_MAX: Final = 8 * MIB
_SHORT_RUNS: Final = 8  # while fewer are on their way, a run has one chunk
_GAP_BYTES_MAX: Final = BLOCK_BYTES  # the head of a record lies between the data of two chunks


class Part(NamedTuple):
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


def joined(parts: Sequence[Part], under_way: int) -> list[list[int]]:
    """Which of the parts form each run, in the order of the object. ``under_way``: runs that have not ended yet."""
    found: list[list[int]] = []
    room_bytes = 0
    for at in sorted(range(len(parts)), key=lambda at: (parts[at].row.segment, parts[at].position_bytes)):
        part = parts[at]
        if not found or part.length_bytes > room_bytes or not _follows(part, parts[found[-1][-1]]):
            room_bytes = CHUNK_BYTES_DEFAULT if under_way + len(found) < _SHORT_RUNS else RUN_BYTES_MAX
            found.append([])
        found[-1].append(at)
        room_bytes -= part.length_bytes
    return found


def _follows(part: Part, before: Part) -> bool:
    return part.row.segment == before.row.segment and 0 <= part.position_bytes - before.end_bytes <= _GAP_BYTES_MAX


def cut(run: Sequence[Part], pieces: Iterable[memoryview]) -> Iterator[list[memoryview]]:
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
