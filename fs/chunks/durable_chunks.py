"""DurableChunks: for a client that syncs every file that it writes. Disks take each chunk while the next ones are on
their way, and the sync at the end has little left to wait for."""

from collections.abc import Sequence
from typing import Any

import msgspec

from shoalfs.chunkserver.client.messages import ChainLink, PutChain, Wanted
from shoalfs.fs.base.interfaces import Chunks
from shoalfs.mds.messages import Receipt, Target
from shoalfs.transport.base.buffers import Payload
from shoalfs.transport.base.errors import ShoalError
from shoalfs.transport.base.ids import ChunkId


class DurableChunks:
    """As ``chunks``, but each chunk is on disk when its receipt comes."""

    def __init__(self, chunks: Chunks) -> None:
        self._chunks = chunks

    async def put(self, target: Target, **request: Any) -> Receipt:
        request["durable"] = True
        return await self._chunks.put(target, **request)

    async def put_chain(self, target: Target, request: PutChain, payload: Payload) -> Sequence[ChainLink]:
        return await self._chunks.put_chain(target, msgspec.structs.replace(request, durable=True), payload)

    async def get(self, target: Target, **request: Any) -> memoryview:
        return await self._chunks.get(target, **request)

    async def get_many(self, target: Target, wanted: Sequence[Wanted]) -> list[memoryview | ShoalError]:
        return await self._chunks.get_many(target, wanted)

    async def sync(self, target: Target, chunks: Sequence[ChunkId]) -> tuple[Receipt, ...]:
        return await self._chunks.sync(target, chunks)
