"""JoinedReads: serves the GETs that come together for neighbours in an object with one request to the store.

Each GET is answered as soon as its bytes have come, in the pieces in which they came, and unverified: its client
verifies them anyway, and asks for verified ones if they are wrong. Whatever is unusual, a chunk that is staged,
compressed, moved or cut short, is left to :meth:`Target.get`, which knows what it means.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Never

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ChunkId
from shoalfs.chunkserver.objects import runs
from shoalfs.chunkserver.objects.object_reader import Unverified
from shoalfs.chunkserver.objects.object_store import ObjectStore
from shoalfs.chunkserver.objects.runs import BlockRange
from shoalfs.transport.rpc import reactor

_GATHER_S: Final = 0.001  # a client sends its readahead at once, but not always with one write


@dataclass(slots=True, eq=False)
class _Get:
    wanted: tuple[ChunkId, int, int]
    result: Unverified | ShoalError | None = None
    ended: trio.Event = field(default_factory=trio.Event)  # it has its result, or no caller waits for one

    def end(self, result: Unverified | ShoalError | None) -> None:
        if not self.ended.is_set():
            self.result = result
            self.ended.set()


class JoinedReads:
    """Gathers GETs into runs, and fetches each run with one request.

    ``in_thread`` runs a function in one of the target's threads, and raises TargetDown. :meth:`run` must be running.
    Bounded by its callers: a run for which no caller waits any more is not started, or is cancelled.
    """

    def __init__(self, store: ObjectStore, in_thread: Callable[..., Awaitable[Any]]) -> None:
        self._store = store
        self._in_thread = in_thread
        self._gathered: list[_Get] = []
        self._waiting: set[_Get] = set()
        self._has_ended = False
        self._came = trio.Event()
        self._under_way = 0  # runs
        self._came_bytes = 0  # of all runs
        self._connections = runs.Connections()

    async def get(self, chunk: ChunkId, offset_bytes: int, length_bytes: int) -> Unverified | None:
        """The blocks that cover the range. None: it has to be read alone. Raises TargetDown."""
        if self._has_ended:
            return None
        get = _Get((chunk, offset_bytes, length_bytes))
        self._waiting.add(get)
        self._gathered.append(get)
        self._came.set()
        try:
            await get.ended.wait()
        finally:
            get.ended.set()
            self._waiting.remove(get)
        result, get.result = get.result, None  # or its run would keep the bytes in memory
        if isinstance(result, ShoalError):
            raise result
        return result

    async def run(self) -> Never:
        """Gather and serve GETs until cancelled.

        When this is cancelled, all GETs are left to the target, which says why it is out of service.
        """
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    await self._came.wait()
                    await trio.sleep(_GATHER_S)
                    gets, self._gathered, self._came = self._gathered, [], trio.Event()
                    nursery.start_soon(self._serve, gets)
        finally:
            self._has_ended = True
            for get in self._waiting:
                get.end(None)

    async def _serve(self, gets: Sequence[_Get]) -> None:
        try:
            parts: list[BlockRange | None] = await self._in_thread(
                self._store.reader.parts, [get.wanted for get in gets]
            )
        except ShoalError:
            parts = [None] * len(gets)  # each meets the error again
        found = [(get, part) for get, part in zip(gets, parts, strict=True) if part is not None]
        for get, part in zip(gets, parts, strict=True):
            if part is None:
                get.end(None)
        more = self._connections.wanted(trio.current_time()) - self._under_way
        async with trio.open_nursery() as nursery:
            for run in runs.joined([part for _, part in found], more):
                self._under_way += 1
                nursery.start_soon(self._fetch, [found[at][0] for at in run], [found[at][1] for at in run])

    async def _fetch(self, gets: Sequence[_Get], run: Sequence[BlockRange]) -> None:
        failure: ShoalError | None = None
        began_s, before_bytes = trio.current_time(), self._came_bytes
        try:
            run_bytes = await self._in_thread(self._stream, gets, run, reactor.current().mailbox)
            now_s = trio.current_time()
            self._connections.ended(now_s, now_s - began_s, run_bytes, self._came_bytes - before_bytes)
        except ShoalError as error:
            failure = error
        finally:
            self._under_way -= 1
            for get in gets:
                get.end(failure)

    def _stream(self, gets: Sequence[_Get], run: Sequence[BlockRange], mailbox: reactor.Mailbox) -> int:
        """Read a run in a thread, post each GET's blocks, and return how many bytes they were.

        The thread's end comes through the same mailbox, and so after all bytes.
        """
        coming, run_bytes = self._store.reader.stream(run), 0
        for at, (get, part) in enumerate(zip(gets, run, strict=True)):
            if all(one.ended.is_set() for one in gets[at:]) or (blocks := next(coming, None)) is None:
                break
            run_bytes += part.length_bytes
            mailbox.post(self._hand_on, get, blocks, part.length_bytes)
        return run_bytes

    def _hand_on(self, get: _Get, blocks: Unverified, length_bytes: int) -> None:
        self._came_bytes += length_bytes
        get.end(blocks)
