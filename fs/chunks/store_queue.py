"""StoreQueue: stores the chunks of files that are still being written, in the order in which they became full.

A chunk that waits here has no task. A few that wait together are stored as one *round*
(:meth:`ChunkWriter.store_round`), which costs the interpreter little more than one chunk does. So rounds grow when the
writers are ahead of the chunkservers, and a chunk never waits for another to come. Beyond
PUTS_IN_FLIGHT_MIN, as on a large machine, only whole rounds begin, and only while the servers have room for all chunks.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice, takewhile
from typing import Final, NamedTuple, Never

import trio

from shoalfs.base.limits import GET_MANY_CHUNK_BYTES_MAX, PUT_LARGE_BYTES_MAX
from shoalfs.fs.base.interfaces import Stored
from shoalfs.fs.base.memory import PUTS_IN_FLIGHT_MIN
from shoalfs.fs.chunks.chunk_writer import ChunkWriter, Write

ROUND_CHUNKS_MAX: Final = 8

Done = Callable[[Stored | Exception | None], None]
"""Gets the result of a chunk, once. None: the queue was cancelled. It must not raise."""


class _Chunk(NamedTuple):
    write: Write
    size_bytes: int
    done: Done


class StoreQueue:
    """Stores the full chunks of files that are still being written.

    :meth:`run` must be running. The budget for uncommitted bytes bounds it. ``rounds_bytes_max``: no round beyond
    PUTS_IN_FLIGHT_MIN begins while the others have more.
    """

    def __init__(self, writer: ChunkWriter, rounds_bytes_max: int) -> None:
        self._room_bytes = rounds_bytes_max  # what is left of that bound
        self._writer = writer
        self._waiting: deque[_Chunk] = deque()
        self._in_rounds = 0  # the number of chunks in rounds
        self._size_bytes = 0  # the size of the chunks that have not ended
        self._awaited_bytes = 0  # so many more are to end until :meth:`wait_for` returns
        self._idle = trio.lowlevel.ParkingLot()
        self._watchers = trio.lowlevel.ParkingLot()

    def add(self, write: Write, size_bytes: int, done: Done) -> None:
        self._waiting.append(_Chunk(write, size_bytes, done))
        if len(self._waiting) == 1 or self._has_room():
            self._idle.unpark()
        self._size_bytes += size_bytes

    async def wait_for(self, size_bytes: int) -> None:
        """Wait until so many bytes have ended, or as many as are here now. One task at a time may call this."""
        self._awaited_bytes = min(size_bytes, self._size_bytes)
        if self._awaited_bytes > 0:
            await self._watchers.park()

    async def run(self) -> Never:
        waiting = self._waiting
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    if waiting and waiting[0].size_bytes <= GET_MANY_CHUNK_BYTES_MAX:
                        nursery.start_soon(self._store_small, waiting.popleft())
                    elif waiting and self._has_room():
                        taken = [waiting.popleft() for _ in range(self._round_length())]
                        self._in_rounds += len(taken)
                        self._room_bytes -= len(taken) * taken[0].size_bytes
                        nursery.start_soon(self._store_round, taken)
                    else:
                        await self._idle.park()
        finally:
            while waiting:
                self._end(waiting.popleft(), None)

    def _has_room(self) -> bool:
        if self._in_rounds <= PUTS_IN_FLIGHT_MIN:
            return True
        writer = self._writer
        has_memory = self._in_rounds <= writer.puts_max and self._room_bytes >= 0
        return has_memory and len(self._waiting) >= ROUND_CHUNKS_MAX and not writer.held_back

    def _round_length(self) -> int:
        """How many of the first chunks go together."""
        write, size_bytes, _ = self._waiting[0]
        first = islice(self._waiting, min(ROUND_CHUNKS_MAX, PUT_LARGE_BYTES_MAX // size_bytes or 1))
        alike = takewhile(lambda one: (one.size_bytes, one.write.inode.pool) == (size_bytes, write.inode.pool), first)
        return len([*alike])

    async def _store_round(self, chunks: list[_Chunk]) -> None:
        left, failure = dict(enumerate(chunks)), None

        def end(at: int, result: Stored | Exception | None) -> None:
            self._in_rounds -= 1
            self._room_bytes += left[at].size_bytes
            if self._idle and self._waiting and self._has_room():
                self._idle.unpark()
            self._end(left.pop(at), result)

        try:
            await self._writer.store_round([(one.write, partial(end, at)) for at, one in left.items()])
        except Exception as error:
            failure = error
        finally:
            for at in [*left]:
                end(at, failure)

    async def _store_small(self, chunk: _Chunk) -> None:
        result: Stored | Exception | None = None
        try:
            result = await self._writer.store(*chunk.write[:3], durable=False)
        except Exception as error:
            result = error
        finally:
            self._end(chunk, result)

    def _end(self, chunk: _Chunk, result: Stored | Exception | None) -> None:
        self._size_bytes -= chunk.size_bytes
        self._awaited_bytes -= chunk.size_bytes
        chunk.done(result)
        if self._awaited_bytes <= 0 and self._watchers:
            self._watchers.unpark()
