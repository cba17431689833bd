"""PutBatcher: small chunks that are put on the same target at the same time travel in one request.

A request costs both sides more than storing 100 KiB does. A chunk goes at once if none is on its way to its target.
Those that come meanwhile wait for that answer, at most GATHER_MS, and go together.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import TargetId
from shoalfs.base.limits import GET_MANY_BYTES_MAX, GET_MANY_CHUNKS_MAX
from shoalfs.chunkserver.client.chain import failed
from shoalfs.chunkserver.client.messages import ChainLink, Put, PutChunk
from shoalfs.mds.messages import Target
from shoalfs.transport.wire.link import size_of

GATHER_MS: Final = 20

Send = Callable[[Target, Sequence[Put]], Awaitable[Sequence[ChainLink]]]


@dataclass(slots=True)
class _Batch:
    puts: list[Put] = field(default_factory=list)
    size_bytes: int = 0
    gathering: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)
    results: Sequence[ChainLink] = ()  # none: each has to be sent by itself

    def takes(self, size_bytes: int) -> bool:
        return len(self.puts) < GET_MANY_CHUNKS_MAX and self.size_bytes + size_bytes <= GET_MANY_BYTES_MAX


class PutBatcher:
    """Gathers small PUTs for each target. ``send`` makes the request, and returns a result for each chunk."""

    def __init__(self, send: Send) -> None:
        self._send = send
        # Both by target, and by whether the chunks are to be durable.
        self._gathering: dict[tuple[TargetId, bool], _Batch] = {}
        self._sent: dict[tuple[TargetId, bool], trio.Event] = {}  # the end of the last request, until then

    def begin_alone(self, request: PutChunk) -> Callable[[], None] | None:
        """The caller sends this chunk itself, and calls the result at its answer. None: it should wait for others."""
        key = request.target, request.durable
        if key in self._sent or key in self._gathering:
            return None
        ended = self._sent[key] = trio.Event()
        return partial(self._end, key, ended)

    async def put(self, target: Target, request: PutChunk, buffers: Sequence[Buffer]) -> ChainLink | None:
        """The result of this chunk. None: send it alone, because the task that sent it was cancelled; repeating a
        PUT is harmless."""
        key, size_bytes = (target.id, request.durable), size_of(buffers)
        batch = self._gathering.get(key)
        if batch is None or not batch.takes(size_bytes):
            if batch is not None:
                batch.gathering.cancel()
            batch = self._gathering[key] = _Batch()
        place = len(batch.puts)
        batch.puts.append((request, buffers))
        batch.size_bytes += size_bytes
        if place:
            await batch.ended.wait()
        else:
            await self._lead(target, key, batch)
        return batch.results[place] if batch.results else None

    async def _lead(self, target: Target, key: tuple[TargetId, bool], batch: _Batch) -> None:
        try:
            await self._gather(key, batch)
            self._sent[key] = batch.ended
            batch.results = await self._send(target, batch.puts)
        except ShoalError as error:
            batch.results = [failed(target.id, error)] * len(batch.puts)
        finally:
            self._end(key, batch.ended)

    def _end(self, key: tuple[TargetId, bool], ended: trio.Event) -> None:
        if self._sent.get(key) is ended:
            del self._sent[key]
        ended.set()

    async def _gather(self, key: tuple[TargetId, bool], batch: _Batch) -> None:
        try:
            if key in self._sent:
                batch.gathering.deadline = trio.current_time() + GATHER_MS / 1000
                with batch.gathering:
                    await self._sent[key].wait()
        finally:
            if self._gathering.get(key) is batch:
                del self._gathering[key]
