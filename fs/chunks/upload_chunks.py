"""UploadChunks: for a client that takes uploads and has no page cache, as the S3 gateway.

It syncs every file that it writes. So disks take each chunk while the next ones are on their way, and the sync at the
end has little left to wait for. And what was uploaded is often fetched next, while large chunks are in no server's
memory: so they go into the read cache.
"""

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from shoalfs.base.buffers import Buffer, Payload, aligned
from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import DIRECT_BYTES_MIN
from shoalfs.chunkserver.client.messages import ChainLink, Put, PutChain, Wanted
from shoalfs.fs.base.interfaces import Chunks
from shoalfs.fs.chunks.block_cache import Cache, Run
from shoalfs.mds.messages import Receipt, Target
from shoalfs.transport.wire.link import buffers_of, size_of


class UploadChunks:
    """Wraps ``chunks`` so that each chunk is on disk when its receipt comes."""

    def __init__(self, chunks: Chunks, cache: Cache) -> None:
        self.node_cache = chunks.node_cache
        self._chunks = chunks
        self._cache = cache

    async def put(self, target: Target, **request: Any) -> Receipt:
        request["durable"] = True
        if request.get("fragment") is None:
            self._keep(request["chunk"], buffers_of(request["payload"]))
        return await self._chunks.put(target, **request)

    def begin_put(self, target: Target, put: Put, done: Callable[[Receipt | ShoalError], None]) -> bool:
        return put[0].durable and size_of(put[1]) < DIRECT_BYTES_MIN and self._chunks.begin_put(target, put, done)

    async def put_many(self, target: Target, puts: Sequence[Put]) -> list[Receipt | ShoalError]:
        durable = [(msgspec.structs.replace(put, durable=True), buffers) for put, buffers in puts]
        return await self._chunks.put_many(target, durable)

    async def put_chain(self, target: Target, request: PutChain, payload: Payload) -> Sequence[ChainLink]:
        return await self._chunks.put_chain(target, msgspec.structs.replace(request, durable=True), payload)

    async def get(self, target: Target, **request: Any) -> memoryview:
        return await self._chunks.get(target, **request)

    async def get_many(self, target: Target, wanted: Sequence[Wanted]) -> list[memoryview | ShoalError]:
        return await self._chunks.get_many(target, wanted)

    async def sync(self, target: Target, chunks: Sequence[ChunkId]) -> tuple[Receipt, ...]:
        return await self._chunks.sync(target, chunks)

    def _keep(self, chunk: ChunkId, buffers: list[Buffer]) -> None:
        if size_of(buffers) >= DIRECT_BYTES_MIN and (chunk, 0) not in self._cache:
            self._cache.put_written(Run(chunk, 0, memoryview(buffers[0]) if len(buffers) == 1 else _joined(buffers)))


def _joined(buffers: list[Buffer]) -> memoryview:
    whole, at = aligned(size_of(buffers)), 0
    for buffer in buffers:
        whole[at : at + len(buffer)] = buffer
        at += len(buffer)
    return whole
