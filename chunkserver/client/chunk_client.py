"""Stores and fetches chunks. It trusts no server: everything that it returns is verified end to end.

One call concerns one target. The caller chooses the replicas, and what to do when one fails. Large data is
hashed in a thread, small data in place.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

import msgspec
import trio

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.buffers import Payload
from shoalfs.base.checksum import chunk_hash, damaged_block, hashes_fit
from shoalfs.base.errors import (
    BadMessage,
    ChunkCorrupt,
    ChunkMissing,
    PeerUnreachable,
    ProtocolViolation,
    ShoalError,
    UserError,
    from_wire,
)
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId, InodeId, TargetId
from shoalfs.base.limits import (
    BLOCK_BYTES,
    CHUNK_BYTES_DEFAULT,
    COLD_GET_TIMEOUT_MS,
    GET_MANY_BYTES_MAX,
    GET_MANY_CHUNK_BYTES_MAX,
    MIB,
    PUT_LARGE_BYTES_MAX,
    REQUEST_TIMEOUT_MS_DEFAULT,
)
from shoalfs.base.method import Method
from shoalfs.chunkserver.client.chain import checked, error_of
from shoalfs.chunkserver.client.messages import (
    FETCH_MANY,
    GET,
    GET_MANY,
    LIST,
    PUT,
    PUT_CHAIN,
    PUT_MANY,
    SERVER_STATUS,
    SYNC,
    VERIFY,
    ChainLink,
    ChunksListed,
    ChunkStored,
    FetchChunks,
    FoundChunk,
    GetChunk,
    GetChunks,
    GetServerStatus,
    ListChunks,
    Put,
    PutChain,
    PutChunk,
    PutChunks,
    ServerStatus,
    SyncChunks,
    VerifiedChunk,
    VerifyChunks,
    Wanted,
)
from shoalfs.chunkserver.client.node_cache import NodeCache
from shoalfs.chunkserver.client.put_batcher import PutBatcher
from shoalfs.mds.client.permits import Permits
from shoalfs.mds.messages import OBJECT_STORE, CopySource, Receipt, Target
from shoalfs.transport.carriers.bare_link import Bare
from shoalfs.transport.native.payloads import hash_blocks
from shoalfs.transport.rpc.cleartext import Cleartext
from shoalfs.transport.rpc.client_pool import Network
from shoalfs.transport.rpc.path_state import PathState
from shoalfs.transport.rpc.router import Router
from shoalfs.transport.rpc.server import Reply
from shoalfs.transport.wire.link import buffers_of, size_of

# Hashed in the event loop, in about 0.2 ms. A thread waits for the interpreter lock after each block, which costs more.
HASH_INLINE_BYTES_MAX: Final = CHUNK_BYTES_DEFAULT
UNVERIFIED_BYTES_MIN: Final = GET_MANY_CHUNK_BYTES_MAX  # smaller reads of an object store do not wait for neighbours
# Of one GET for a copy. A source holds that much for each fetch, and its disk and its connection are taken meanwhile.
COPY_PART_BYTES: Final = 4 * MIB
_HASH_LISTS_MAX: Final = 1_024  # of up to 8 KiB each


class _CameWrong(Exception):
    """The answer to a GET is not what the extent describes."""


async def hash_chunk(payload: Payload) -> bytes:
    """The hash that PUT and the extent of a chunk with these bytes carry."""
    buffers = buffers_of(payload)
    if sum(map(len, buffers)) <= HASH_INLINE_BYTES_MAX:
        return chunk_hash(*hash_blocks([buffers]))
    return chunk_hash(*await trio.to_thread.run_sync(hash_blocks, [buffers]))


class Fetched(NamedTuple):
    """A verified chunk, and its place in its file when it was stored."""

    parts: list[memoryview]  # all but the last have COPY_PART_BYTES
    ino: InodeId
    file_offset_bytes: int


class ChunkClient:
    """Every method may raise PeerUnreachable, DeadlineExceeded and TargetDown, besides the errors that it names; and
    NotAllowed if this client is restricted, and ``permits`` has no valid one for the chunk."""

    def __init__(self, network: Network, permits: Permits | None = None, node_cache: NodeCache | None = None) -> None:
        self.node_cache = node_cache  # readers ask it before a target
        self._permits = permits or Permits()
        self._network = network
        self._put_bytes_max: dict[TargetId, int] = {}  # of a PUT_MANY, from the last reply
        self._hash_lists = BoundedDict[bytes, bytes](_HASH_LISTS_MAX)  # of large chunks
        self._batcher = PutBatcher(self._put_many)

    @property
    def router(self) -> Router:
        return self._network.router

    @property
    def cleartext(self) -> Cleartext:
        return self._network.cleartext

    def dial_for_reads(self, address: str, path: PathState | None = None) -> AbstractAsyncContextManager[Bare | None]:
        return self._network.dial_for_reads(address, path, for_chunks=True)

    async def call[Q: msgspec.Struct, A: msgspec.Struct](
        self,
        address: str,
        method: Method[Q, A],
        request: Q,
        payload: Payload = b"",
        *,
        timeout_ms: int = REQUEST_TIMEOUT_MS_DEFAULT,
    ) -> Reply[A]:
        try:
            return await self._network.call(address, method, request, payload, timeout_ms=timeout_ms)
        except UserError as error:  # a server has registered an address that this process cannot dial: others may
            raise PeerUnreachable(str(error)) from error

    async def put(
        self,
        target: Target,
        *,
        chunk: ChunkId,
        ino: InodeId,
        offset_bytes: int,
        payload: Payload,
        chunk_hash: bytes,
        durable: bool,
        fragment: Fragment | None = None,
        is_promised: bool = False,
        timeout_ms: int = REQUEST_TIMEOUT_MS_DEFAULT,
    ) -> Receipt:
        """Store ``payload`` as ``chunk``. It must not change meanwhile. Repeating the call is harmless.

        ``durable``: the receipt comes when the chunk is on disk. Raises ChunkCorrupt (it changed on the way),
        ChunkConflict, TargetFull. If cancelled, it may be stored or not.
        """
        permit = self._permits.of(chunk)
        request = PutChunk(target.id, chunk, ino, offset_bytes, chunk_hash, durable, fragment, permit, is_promised)
        buffers, result = buffers_of(payload), None
        if size_of(buffers) <= GET_MANY_CHUNK_BYTES_MAX and timeout_ms == REQUEST_TIMEOUT_MS_DEFAULT:
            result = await self._batcher.put(target, request, buffers)
        if result is None:
            receipt = await self._put_one(target, request, buffers, timeout_ms)
        elif result.receipt is None:
            raise error_of(result)
        else:
            receipt = result.receipt
        _check_receipt(target, request, receipt)
        return receipt

    def begin_put(self, target: Target, put: Put, done: Callable[[Receipt | ShoalError], None]) -> bool:
        """As :meth:`put` without a task, for a small chunk that can leave at once. False: nothing was sent."""
        request, buffers = put
        if size_of(buffers) > GET_MANY_CHUNK_BYTES_MAX or (end := self._batcher.begin_alone(request)) is None:
            return False
        if permit := self._permits.of(request.chunk):
            request = msgspec.structs.replace(request, permit=permit)

        def answered(reply: Reply[ChunkStored] | ShoalError) -> None:
            end()
            if isinstance(reply, ShoalError):
                return done(reply)
            self._put_bytes_max[target.id] = min(reply.body.bytes_max, PUT_LARGE_BYTES_MAX)
            try:
                _check_receipt(target, request, reply.body.receipt)
            except ProtocolViolation as error:
                return done(error)
            return done(reply.body.receipt)

        if not (is_begun := self._network.begin_call(target.address, PUT, request, answered, buffers)):
            end()
        return is_begun

    async def put_many(self, target: Target, puts: Sequence[Put]) -> list[Receipt | ShoalError]:
        """As :meth:`put` for each, with one request if the server allows it."""
        if permits := self._permits.of_all([put.chunk for put, _ in puts]):
            pairs = zip(puts, permits, strict=True)
            puts = [(msgspec.structs.replace(put, permit=permit), buffers) for (put, buffers), permit in pairs]
        results = await self._put_many(target, puts)
        for (put, _), result in zip(puts, results, strict=True):
            if result.receipt is not None:
                _check_receipt(target, put, result.receipt)
        return [result.receipt or error_of(result) for result in results]

    async def _put_one(
        self, target: Target, request: PutChunk, payload: Payload, timeout_ms: int = REQUEST_TIMEOUT_MS_DEFAULT
    ) -> Receipt:
        stored = (await self.call(target.address, PUT, request, payload, timeout_ms=timeout_ms)).body
        self._put_bytes_max[target.id] = min(stored.bytes_max, PUT_LARGE_BYTES_MAX)
        return stored.receipt

    async def _put_many(self, target: Target, puts: Sequence[Put]) -> Sequence[ChainLink]:
        if len(puts) == 1:
            return [ChainLink(target.id, await self._put_one(target, *puts[0]))]
        request = PutChunks(tuple([put for put, _ in puts]), tuple([sum(map(len, buffers)) for _, buffers in puts]))
        if sum(request.sizes_bytes) > self._put_bytes_max.get(target.id, GET_MANY_BYTES_MAX):
            half = len(puts) // 2
            return [*await self._put_many(target, puts[:half]), *await self._put_many(target, puts[half:])]
        payload = [buffer for _, buffers in puts for buffer in buffers]
        try:
            stored = (await self.call(target.address, PUT_MANY, request, payload)).body
        except ShoalError:
            self._put_bytes_max.pop(target.id, None)  # its server may have been restarted with another limit
            raise
        results, self._put_bytes_max[target.id] = stored.results, min(stored.bytes_max, PUT_LARGE_BYTES_MAX)
        if len(results) != len(puts):
            raise ProtocolViolation(f"{target.address} answered for {len(results)} chunks of {len(puts)}")
        return results

    async def put_chain(self, target: Target, request: PutChain, payload: Payload) -> Sequence[ChainLink]:
        """Store ``payload`` on all targets that ``request`` names. The first is ``target``, which passes it on. Returns
        the result of each, in their order.

        The payload must not change meanwhile. Repeating the call is harmless. If cancelled, any of the targets
        may have the chunk.
        """
        request = msgspec.structs.replace(request, permit=self._permits.of(request.chunk))
        reply = await self.call(target.address, PUT_CHAIN, request, payload)
        return checked(request, reply.body.links)

    async def get(
        self,
        target: Target,
        *,
        chunk: ChunkId,
        chunk_bytes: int,
        chunk_hash: bytes,
        offset_bytes: int,
        length_bytes: int,
        timeout_ms: int = REQUEST_TIMEOUT_MS_DEFAULT,
    ) -> memoryview:
        """Exactly this range of the chunk. ``chunk_bytes`` and ``chunk_hash`` are those of its extent.

        Raises ChunkMissing, and ChunkCorrupt if wrong bytes came. Keep the view no longer than needed: it holds the
        blocks around the range in memory.
        """
        start = offset_bytes // BLOCK_BYTES * BLOCK_BYTES
        end = offset_bytes + length_bytes
        stop = min(-(-end // BLOCK_BYTES) * BLOCK_BYTES, chunk_bytes)
        request = GetChunk(target.id, chunk, offset_bytes, length_bytes, self._permits.of(chunk))
        ask = partial(self._ask, target, Wanted(chunk, chunk_bytes, chunk_hash), start, stop)
        if target.media == OBJECT_STORE:
            timeout_ms = max(timeout_ms, COLD_GET_TIMEOUT_MS)
            if stop - start >= UNVERIFIED_BYTES_MIN:
                with suppress(_CameWrong):  # the chunkserver finds out whether the store or the way has damaged it
                    blocks = await ask(msgspec.structs.replace(request, may_be_unverified=True), timeout_ms)
                    return blocks[offset_bytes - start : end - start]
        try:
            return (await ask(request, timeout_ms))[offset_bytes - start : end - start]
        except _CameWrong as error:
            raise ChunkCorrupt(str(error)) from None

    async def _ask(
        self, target: Target, wanted: Wanted, start: int, stop: int, request: GetChunk, timeout_ms: int
    ) -> memoryview:
        """The verified bytes [start, stop) of a chunk, which are whole blocks. Raises _CameWrong."""
        chunk, chunk_bytes, chunk_hash = wanted
        if known := self._hash_lists.get(chunk_hash, b""):
            request = msgspec.structs.replace(request, known_hash=chunk_hash)
        body, payload = await self.call(target.address, GET, request, timeout_ms=timeout_ms)
        if body.offset_bytes != start or len(payload) != stop - start:
            raise _CameWrong(f"target {target.id} answered with another range of chunk {chunk:#x}")
        if not hashes_fit(hashes := body.block_hashes or known, chunk_bytes, chunk_hash):
            raise _CameWrong(f"target {target.id} has another chunk {chunk:#x} than the file")
        if chunk_bytes > CHUNK_BYTES_DEFAULT:
            self._hash_lists[chunk_hash] = hashes
        find = partial(damaged_block, payload, hashes, start // BLOCK_BYTES)
        damaged = find() if len(payload) <= HASH_INLINE_BYTES_MAX else await trio.to_thread.run_sync(find)
        if damaged is not None:
            raise _CameWrong(f"block {damaged} of chunk {chunk:#x} came damaged from target {target.id}")
        return payload

    async def get_many(self, target: Target, wanted: Sequence[Wanted]) -> list[memoryview | ShoalError]:
        """Several small chunks whole, in their order: each in memory of its own, or its error (ChunkMissing,
        ChunkCorrupt). Their number and sizes must be within the limits of GET_MANY."""
        chunks = tuple(one.chunk for one in wanted)
        request = GetChunks(target.id, chunks, self._permits.of_all(chunks))
        body, payload = await self.call(target.address, GET_MANY, request)
        if len(body.chunks) != len(wanted):
            raise ProtocolViolation(f"{target.address} answered for {len(body.chunks)} chunks of {len(wanted)}")
        return _cut(target, wanted, body.chunks, payload)

    async def fetch(self, source: CopySource, wanted: Sequence[Wanted]) -> Sequence[Fetched | ShoalError]:
        """Fetch whole chunks for a chunkserver.

        Returns them in their order, or their errors (ChunkMissing, ChunkCorrupt). Several must be within the limits of
        GET_MANY.
        """
        if len(wanted) == 1:
            return [await self._fetch_one(source, wanted[0])]
        chunks, sizes_bytes, _ = zip(*wanted, strict=True)
        request = FetchChunks(source.target, chunks, sum(sizes_bytes))
        body, payload = await self.call(source.address, FETCH_MANY, request, timeout_ms=COLD_GET_TIMEOUT_MS)
        if len(body.chunks) != len(wanted):
            raise ProtocolViolation(f"{source.address} answered for {len(body.chunks)} chunks of {len(wanted)}")
        ends = accumulate([one.chunk_bytes for one in body.chunks], initial=0)
        parts = [payload[start:end] for start, end in pairwise(ends)]
        hashes = map(chunk_hash, hash_blocks([[part] for part in parts]))
        return [
            from_wire(came.code, f"target {source.target} does not give chunk {one.chunk:#x}")
            if came.code
            else _if_wanted(source, one, Fetched([part], came.ino, came.file_offset_bytes), digest)
            for one, came, part, digest in zip(wanted, body.chunks, parts, hashes, strict=True)
        ]

    async def _fetch_one(self, source: CopySource, wanted: Wanted) -> Fetched | ShoalError:
        parts: list[memoryview] = []
        for start in range(0, max(1, wanted.chunk_bytes), COPY_PART_BYTES):
            request = GetChunk(source.target, wanted.chunk, start, min(COPY_PART_BYTES, wanted.chunk_bytes - start))
            try:
                body, payload = await self.call(source.address, GET, request, timeout_ms=COLD_GET_TIMEOUT_MS)
            except (ChunkMissing, ChunkCorrupt, BadMessage) as error:  # the last: its chunk is shorter
                return error
            if len(payload) != request.length_bytes:
                break  # of another chunk
            parts.append(payload)
        return _if_wanted(source, wanted, Fetched(parts, body.ino, body.file_offset_bytes), await hash_chunk(parts))

    async def sync(
        self, target: Target, chunks: Sequence[ChunkId], *, timeout_ms: int = REQUEST_TIMEOUT_MS_DEFAULT
    ) -> tuple[Receipt, ...]:
        """Sync these chunks. Returns durable receipts for those that the target has, in their order."""
        request = SyncChunks(target.id, tuple(chunks), skips_missing=True, permits=self._permits.of_all(chunks))
        reply = await self.call(target.address, SYNC, request, timeout_ms=timeout_ms)
        synced = {receipt.chunk for receipt in reply.body.receipts}
        _check_receipts(target, [chunk for chunk in chunks if chunk in synced], reply.body.receipts, durable=True)
        return reply.body.receipts

    async def list(self, target: Target, *, after: ChunkId, count: int) -> ChunksListed:
        """Up to ``count`` (1..CHUNK_LIST_MAX) chunks of the target with a higher id, in rising order."""
        request = ListChunks(target.id, after, count)
        return (await self.call(target.address, LIST, request)).body

    async def verify(
        self,
        target: Target,
        chunks: Sequence[ChunkId],
        *,
        deep: bool,
        timeout_ms: int = REQUEST_TIMEOUT_MS_DEFAULT,
    ) -> tuple[VerifiedChunk, ...]:
        """What the target has of each chunk, in their order. ``deep``: the target reads every byte first."""
        request = VerifyChunks(target.id, tuple(chunks), deep)
        reply = await self.call(target.address, VERIFY, request, timeout_ms=timeout_ms)
        if len(reply.body.chunks) != len(chunks):
            raise ProtocolViolation(f"{target.address} verified {len(reply.body.chunks)} of {len(chunks)}")
        return reply.body.chunks

    async def status(self, address: str) -> ServerStatus:
        """The status of this chunkserver."""
        return (await self.call(address, SERVER_STATUS, GetServerStatus())).body


def _if_wanted(source: CopySource, wanted: Wanted, came: Fetched, digest: bytes) -> Fetched | ChunkCorrupt:
    if sum(map(len, came.parts)) == wanted.chunk_bytes and digest == wanted.chunk_hash:
        return came
    return ChunkCorrupt(f"target {source.target} has another chunk {wanted.chunk:#x} than the file")


def _check_receipt(target: Target, put: PutChunk, receipt: Receipt) -> None:
    if receipt.chunk != put.chunk or receipt.target != target.id or receipt.durable < put.durable:
        raise ProtocolViolation(f"{target.address} sent receipts for something else")
    if receipt.chunk_hash != put.chunk_hash:
        raise ProtocolViolation(f"{target.address} stored other bytes than it was sent")


def _check_receipts(target: Target, chunks: Sequence[ChunkId], receipts: Sequence[Receipt], *, durable: bool) -> None:
    """Raise ProtocolViolation unless there is one receipt for each chunk, from this target, and as durable as
    requested.
    """
    stated = [(receipt.chunk, receipt.target) for receipt in receipts]
    if stated != [(chunk, target.id) for chunk in chunks] or not all(
        receipt.durable >= durable for receipt in receipts
    ):
        raise ProtocolViolation(f"{target.address} sent receipts for something else")


def _cut(
    target: Target, wanted: Sequence[Wanted], found: Sequence[FoundChunk], payload: memoryview
) -> list[memoryview | ShoalError]:
    """The chunks of an answer to GET_MANY. Each is verified, and copied so that it does not keep the others in
    memory."""
    chunks: list[memoryview | ShoalError] = []
    start = 0
    for one, result in zip(wanted, found, strict=True):
        data = payload[start : start + result.chunk_bytes] if not result.code else payload[:0]
        start += len(data)
        if result.code:
            chunks.append(from_wire(result.code, f"target {target.id} does not give chunk {one.chunk:#x}"))
        elif len(data) != one.chunk_bytes or not hashes_fit(result.block_hashes, one.chunk_bytes, one.chunk_hash):
            chunks.append(ChunkCorrupt(f"target {target.id} has another chunk {one.chunk:#x} than the file"))
        elif (damaged := damaged_block(data, result.block_hashes)) is not None:
            chunks.append(ChunkCorrupt(f"block {damaged} of chunk {one.chunk:#x} came damaged from target {target.id}"))
        else:
            chunks.append(memoryview(bytes(data)))
    return chunks
