"""UploadChunks: for a client that takes uploads and has no page cache, as the S3 gateway.

It syncs every file that it writes. So disks take each chunk while the next ones are on their way, and the sync at the
end has little left to wait for. And what was uploaded is often fetched next, while large chunks are in no server's
memory: so the last ones stay here, in the buffers that held them until their commit.
"""

from collections import OrderedDict
from collections.abc import Sequence
from typing import Any

import msgspec

from shoalfs.base.buffers import Buffer, Payload, aligned
from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import DIRECT_BYTES_MIN
from shoalfs.chunkserver.client.messages import ChainLink, PutChain, Wanted
from shoalfs.fs.base.interfaces import Chunks
from shoalfs.mds.messages import Extent, Receipt, Target
from shoalfs.transport.wire.link import buffers_of, size_of, unsent_part


class UploadChunks:
    """As ``chunks``, but each chunk is on disk when its receipt comes. Payloads must never change: the last
    ``kept_bytes_max`` of them are kept, each until :meth:`get` has returned it whole."""

    def __init__(self, chunks: Chunks, kept_bytes_max: int) -> None:
        self._chunks = chunks
        self._kept_bytes_max = kept_bytes_max
        self._kept: OrderedDict[Wanted, list[Buffer]] = OrderedDict()  # the oldest first
        self._kept_bytes = 0

    async def put(self, target: Target, **request: Any) -> Receipt:
        request["durable"] = True
        self._keep(request["chunk"], request["chunk_hash"], buffers_of(request["payload"]))
        return await self._chunks.put(target, **request)

    async def put_chain(self, target: Target, request: PutChain, payload: Payload) -> Sequence[ChainLink]:
        return await self._chunks.put_chain(target, msgspec.structs.replace(request, durable=True), payload)

    async def get(self, target: Target, **request: Any) -> memoryview:
        wanted = Wanted(request["chunk"], request["chunk_bytes"], request["chunk_hash"])
        buffers = self._kept.get(wanted)
        if buffers is None:
            return await self._chunks.get(target, **request)
        if request["length_bytes"] == wanted.chunk_bytes:  # the read cache has it from now on
            self._drop(wanted)
        return _joined(_part(buffers, request["offset_bytes"], request["length_bytes"]))

    def kept(self, extent: Extent) -> list[Buffer] | None:
        """The bytes of the extent as they were put, without a copy. None: they are not kept."""
        buffers = self._kept.get(Wanted(extent.chunk, extent.chunk_bytes, extent.chunk_hash))
        if buffers is None or extent.fragments:
            return None
        return _part(buffers, extent.chunk_offset_bytes, extent.length_bytes)

    async def get_many(self, target: Target, wanted: Sequence[Wanted]) -> list[memoryview | ShoalError]:
        return await self._chunks.get_many(target, wanted)

    async def sync(self, target: Target, chunks: Sequence[ChunkId]) -> tuple[Receipt, ...]:
        return await self._chunks.sync(target, chunks)

    def _keep(self, chunk: ChunkId, chunk_hash: bytes, buffers: list[Buffer]) -> None:
        wanted = Wanted(chunk, size_of(buffers), chunk_hash)
        if wanted.chunk_bytes >= DIRECT_BYTES_MIN and wanted not in self._kept:
            self._kept[wanted] = buffers
            self._kept_bytes += wanted.chunk_bytes
            while self._kept_bytes > self._kept_bytes_max:
                self._drop(next(iter(self._kept)))

    def _drop(self, wanted: Wanted) -> None:
        del self._kept[wanted]
        self._kept_bytes -= wanted.chunk_bytes


def _part(buffers: list[Buffer], offset_bytes: int, size_bytes: int) -> list[Buffer]:
    part: list[Buffer] = []
    for buffer in unsent_part(buffers, offset_bytes):
        if size_bytes and len(buffer):
            part.append(memoryview(buffer)[:size_bytes])
            size_bytes -= len(part[-1])
    assert not size_bytes, size_bytes
    return part


def _joined(buffers: list[Buffer]) -> memoryview:
    whole, at = aligned(size_of(buffers)), 0
    for buffer in buffers:
        whole[at : at + len(buffer)] = buffer
        at += len(buffer)
    return whole
