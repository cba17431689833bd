"""Serves the requests of chunkserver/client/messages.py from the targets of this server. Uses no sockets.

A request names a target by the number that the metadata service gave it. If no target of this server has that number,
or not yet, the answer is TargetDown, so that the caller fetches the cluster map again.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from typing import Final

import msgspec
import trio

from shoalfs.base.buffers import Buffer, Payload
from shoalfs.base.checksum import chunk_hash
from shoalfs.base.errors import BadMessage, ChunkCorrupt, ChunkMissing, ShoalError, TargetDown, wire_code
from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.base.limits import (
    CHUNK_LIST_MAX,
    CONDITION_TIMEOUT_MS,
    GET_MANY_CHUNKS_MAX,
    PUT_LARGE_BYTES_MAX,
    REPLICAS_MAX,
)
from shoalfs.base.method import Nothing
from shoalfs.chunkserver.client.bucket_messages import SURVEY_BUCKET, BucketSurveyed, SurveyBucket
from shoalfs.chunkserver.client.chain import failed
from shoalfs.chunkserver.client.local_messages import (
    LOCATE,
    OPEN_SEGMENT,
    ChunksLocated,
    LocateChunks,
    OpenSegment,
    SegmentOpened,
)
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
    ChainStored,
    ChunkRead,
    ChunksFetched,
    ChunksListed,
    ChunksRead,
    ChunksStored,
    ChunksSynced,
    ChunkStored,
    ChunksVerified,
    FetchChunks,
    FetchedChunk,
    FoundChunk,
    GetChunk,
    GetChunks,
    GetServerStatus,
    ListChunks,
    ListedChunk,
    PutChain,
    PutChunk,
    PutChunks,
    ServerStatus,
    SyncChunks,
    TargetStatus,
    VerifiedChunk,
    VerifyChunks,
)
from shoalfs.chunkserver.forwarder import Forwarder
from shoalfs.chunkserver.store.appender import NewChunk
from shoalfs.chunkserver.store.reader import Blocks
from shoalfs.chunkserver.target.target import Target
from shoalfs.chunkserver.target.target_manager import TargetSet
from shoalfs.mds.messages import CHUNKSERVER, SYNC_TARGET, Receipt, SyncTarget
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.rpc.threads import ON_BEHALF

_ID_MAX: Final = (1 << 64) - 1
_ACCESS_BYTES: Final = 64 << 10  # what an access to a disk costs besides its bytes


class ChunkService:
    """The RPC methods of a chunkserver.

    ``targets`` may change meanwhile. ``forwarder`` passes on chunks that are also for targets of other servers.
    ``local_reads``: whether clients of this machine get descriptors of segments.
    """

    def __init__(self, node: str, targets: TargetSet, forwarder: Forwarder, local_reads: bool = True) -> None:
        self._local_reads = local_reads
        self._node = node
        self._targets = targets
        self._forwarder = forwarder
        self.rpc = Service()
        self.rpc.add(PUT, self._put)
        self.rpc.add(PUT_CHAIN, self._put_chain)
        self.rpc.add(PUT_MANY, self._put_many)
        self.rpc.add(GET, self._get)
        self.rpc.add(GET_MANY, self._get_many)
        self.rpc.add(FETCH_MANY, self._fetch_many)
        self.rpc.add(LOCATE, self._locate)
        self.rpc.add(OPEN_SEGMENT, self._open_segment)
        self.rpc.add(SYNC, self._sync)
        self.rpc.add(SYNC_TARGET, self._sync_target)
        self.rpc.add(LIST, self._list)
        self.rpc.add(VERIFY, self._verify)
        self.rpc.add(SERVER_STATUS, self._status)
        self.rpc.add(SURVEY_BUCKET, self._survey_bucket)

    def _target(self, number: TargetId) -> Target:
        """Return the target with this number. Raises TargetDown if this server has none."""
        for target in self._targets.living.values():
            if target.id == number and number:
                return target
        raise TargetDown(f"target {number} is not on {self._node}")

    def _read_target(self, call: Call, number: TargetId, size_bytes: int = 0) -> Target:
        """Return the target for a read, and count the read as a job's unless another chunkserver reads to repair."""
        target = self._target(number)
        if call.peer.role != CHUNKSERVER:
            target.jobs.note()
        self._wait_for_disk(call, number, size_bytes)
        return target

    def _wait_for_disk(self, call: Call, number: TargetId, size_bytes: int = 0) -> None:
        """Charge the disk's work to the caller, and have the caller wait while the target's queue moves."""
        ON_BEHALF.set((call.peer.name, _ACCESS_BYTES + size_bytes))
        call.wait_while(partial(self._is_working, number))

    def _is_working(self, number: TargetId) -> bool:
        """Whether the target's queue moves, however long it is."""
        targets = self._targets.living.values()
        return any(target.id == number and not (target.is_stalled or target.failed) for target in targets)

    async def _put(self, call: Call, request: PutChunk, payload: memoryview) -> ChunkStored:
        """Answer PUT: store one chunk, and return its receipt."""
        self._wait_for_disk(call, request.target, len(payload))
        return ChunkStored(await self._store(request.target, request, payload), PUT_LARGE_BYTES_MAX)

    async def _put_many(self, call: Call, request: PutChunks, payload: memoryview) -> ChunksStored:
        """Answer PUT_MANY: store several chunks, together if possible, and return a result for each."""
        sizes_bytes = request.sizes_bytes
        if not 0 < len(request.puts) == len(sizes_bytes) <= GET_MANY_CHUNKS_MAX:
            raise BadMessage(f"1 to {GET_MANY_CHUNKS_MAX} chunks are stored at a time, each with its size")
        if min(sizes_bytes) < 0 or sum(sizes_bytes) != len(payload):
            raise BadMessage(f"the sizes of the chunks are not the {len(payload)} bytes that came")
        self._wait_for_disk(call, request.puts[0].target, len(payload))
        parts = [payload[end - size : end] for size, end in zip(sizes_bytes, accumulate(sizes_bytes), strict=True)]
        with suppress(ShoalError):  # then each chunk gets a result of its own below
            if receipts := await self._store_together(request.puts, parts):
                return ChunksStored(
                    tuple([ChainLink(receipt.target, receipt) for receipt in receipts]), PUT_LARGE_BYTES_MAX
                )
        results: dict[int, ChainLink] = {}

        async def store(at: int, put: PutChunk, data: memoryview) -> None:
            results[at] = await self._result(put.target, put, data)

        async with trio.open_nursery() as nursery:
            for at, put in enumerate(request.puts):
                nursery.start_soon(store, at, put, parts[at])
        return ChunksStored(tuple(results[at] for at in range(len(results))), PUT_LARGE_BYTES_MAX)

    async def _store_together(self, puts: Sequence[PutChunk], parts: Sequence[memoryview]) -> list[Receipt] | None:
        """Store chunks with one write, one commit of the index and one sync. Returns None if they cannot share that."""
        first, chunks = puts[0], []
        for put, part in zip(puts, parts, strict=True):
            if put.target != first.target or put.durable != first.durable:
                return None
            if not 0 <= put.chunk | put.ino | put.offset_bytes < _ID_MAX:
                return None
            chunks.append(NewChunk(put.chunk, put.ino, put.offset_bytes, [part], put.chunk_hash, put.fragment))
        target = self._target(first.target)
        target.jobs.note(len(chunks))
        return await target.put_new(chunks, durable=first.durable)

    async def _put_chain(self, call: Call, request: PutChain, payload: memoryview) -> ChainStored:
        """Store the chunk here, and pass it on at the same time. If one of these fails, the other continues."""
        if not 0 < len(request.targets) <= REPLICAS_MAX or len(set(request.targets)) != len(request.targets):
            raise BadMessage(f"a chain has 1 to {REPLICAS_MAX} targets, each once")
        here, *others = request.targets
        links: dict[TargetId, ChainLink] = {}

        ON_BEHALF.set((call.peer.name, _ACCESS_BYTES + len(payload)))
        # The calls to the other targets have their own timeouts.
        call.wait_while(lambda: len(links.keys() - {here}) < len(others) or self._is_working(here))

        async def store() -> None:
            links[here] = await self._result(here, request, payload)

        async def forward() -> None:
            rest = msgspec.structs.replace(request, targets=tuple(others))
            for link in await self._forwarder.forward(rest, payload, call.timeout_s):
                links[link.target] = link

        async with trio.open_nursery() as nursery:
            nursery.start_soon(store)
            if others:
                nursery.start_soon(forward)
        return ChainStored(tuple(links[target] for target in request.targets))

    async def _result(self, target: TargetId, request: PutChunk | PutChain, payload: memoryview) -> ChainLink:
        try:
            return ChainLink(target, await self._store(target, request, payload))
        except ShoalError as error:
            return failed(target, error)

    async def _store(self, target: TargetId, request: PutChunk | PutChain, payload: memoryview) -> Receipt:
        _check_ids(request.chunk, request.ino, request.offset_bytes)
        found = self._target(target)
        found.jobs.note()
        return await found.put(
            chunk=request.chunk,
            ino=request.ino,
            offset_bytes=request.offset_bytes,
            data=[payload],
            chunk_hash=request.chunk_hash,
            durable=request.durable,
            fragment=request.fragment if isinstance(request, PutChunk) else None,
            is_promised=isinstance(request, PutChunk) and request.is_promised,
        )

    async def _get(self, call: Call, request: GetChunk, payload: memoryview) -> tuple[ChunkRead, Payload]:
        """Answer GET: return verified blocks of a chunk, with their hashes unless the client has these."""
        reply, blocks = await self._read(call, request)
        if request.known_hash and not request.may_be_exact and request.known_hash == chunk_hash(reply.block_hashes):
            reply = msgspec.structs.replace(reply, block_hashes=b"")
        return reply, blocks

    async def _read(self, call: Call, request: GetChunk) -> tuple[ChunkRead, Payload]:
        _check_ids(request.chunk)
        wanted = request.chunk, request.offset_bytes, request.length_bytes
        if (cached := self._target(request.target).get_now(*wanted)) is not None:
            return _read_reply(cached)
        target = self._read_target(call, request.target, max(0, min(request.length_bytes, PUT_LARGE_BYTES_MAX)))
        came = await target.joined.get(*wanted) if request.may_be_unverified and target.joined is not None else None
        if came is None:
            return _read_reply(await target.get(*wanted))
        header = came.head.header
        reply = ChunkRead(came.offset_bytes, header.chunk_bytes, came.head.hashes, header.ino, header.offset_bytes)
        return reply, came.pieces

    async def _read_many(self, call: Call, request: GetChunks | FetchChunks) -> list[Blocks | ShoalError]:
        _check_ids(*request.chunks)
        if not 0 < len(request.chunks) <= GET_MANY_CHUNKS_MAX:
            raise BadMessage(f"1 to {GET_MANY_CHUNKS_MAX} chunks are read at a time")
        target = self._read_target(call, request.target, len(request.chunks) * _ACCESS_BYTES)
        return await target.get_many(request.chunks)

    async def _fetch_many(
        self, call: Call, request: FetchChunks, payload: memoryview
    ) -> tuple[ChunksFetched, list[Buffer]]:
        found = await self._read_many(call, request)
        reply = [
            FetchedChunk(code=wire_code(one))
            if isinstance(one, ShoalError)
            else FetchedChunk(one.chunk_bytes, one.ino, one.file_offset_bytes)
            for one in found
        ]
        return ChunksFetched(tuple(reply)), [one.data for one in found if not isinstance(one, ShoalError)]

    async def _get_many(self, call: Call, request: GetChunks, payload: memoryview) -> tuple[ChunksRead, list[Buffer]]:
        found = await self._read_many(call, request)
        reply = [
            FoundChunk(code=wire_code(one))
            if isinstance(one, ShoalError)
            else FoundChunk(one.chunk_bytes, one.block_hashes)
            for one in found
        ]
        return ChunksRead(tuple(reply)), [one.data for one in found if not isinstance(one, ShoalError)]

    async def _locate(self, call: Call, request: LocateChunks, payload: memoryview) -> ChunksLocated:
        _check_ids(*request.chunks)
        sharing = self._read_target(call, request.target).sharing
        return ChunksLocated((None,) * len(request.chunks) if sharing is None else await sharing.locate(request.chunks))

    async def _open_segment(self, call: Call, request: OpenSegment, payload: memoryview) -> SegmentOpened:
        sharing = self._target(request.target).sharing
        if sharing is None or not self._local_reads:
            return SegmentOpened("it has no segments, or chunkserver.local_reads is off")
        return SegmentOpened(await sharing.give(request.segment, request.ticket, direct=request.direct))

    async def _sync(self, call: Call, request: SyncChunks, payload: memoryview) -> ChunksSynced:
        """Answer SYNC: put chunks on disk, and return their durable receipts."""
        _check_ids(*request.chunks)
        target = self._target(request.target)
        self._wait_for_disk(call, target.id)
        return ChunksSynced(await target.sync(request.chunks, skips_missing=request.skips_missing))

    async def _sync_target(self, call: Call, request: SyncTarget, payload: memoryview) -> Nothing:
        self._wait_for_disk(call, request.target)
        await self._target(request.target).sync(None)
        return Nothing()

    async def _list(self, call: Call, request: ListChunks, payload: memoryview) -> ChunksListed:
        _check_ids(request.after)
        if not 0 < request.count <= CHUNK_LIST_MAX:
            raise BadMessage(f"count must be 1..{CHUNK_LIST_MAX}")
        # One more than requested shows whether there are more.
        found = await self._target(request.target).chunks_after(request.after, request.count + 1)
        listed = (ListedChunk(chunk, row.chunk_bytes, row.stored_ns) for chunk, row in found[: request.count])
        return ChunksListed(tuple(listed), eof=len(found) <= request.count)

    async def _verify(self, call: Call, request: VerifyChunks, payload: memoryview) -> ChunksVerified:
        _check_ids(*request.chunks)
        if len(request.chunks) > CHUNK_LIST_MAX:
            raise BadMessage(f"at most {CHUNK_LIST_MAX} chunks")
        target = self._target(request.target)
        self._wait_for_disk(call, target.id)
        verify = partial(_verify_one, target, deep=request.deep)
        return ChunksVerified(tuple([await verify(chunk) for chunk in request.chunks]))

    async def _survey_bucket(self, call: Call, request: SurveyBucket, payload: memoryview) -> BucketSurveyed:
        return await self._target(request.target).survey_bucket(clears=request.clears)

    async def _status(self, call: Call, request: GetServerStatus, payload: memoryview) -> ServerStatus:
        targets, left_out = tuple(self._targets.living.values()), dict(self._targets.dead)
        statuses: dict[bytes, TargetStatus] = {}

        async def ask(target: Target) -> None:
            status = await _target_status(target)
            if status is not None:
                statuses[target.uuid] = status

        async with trio.open_nursery() as nursery:
            for target in targets:
                nursery.start_soon(ask, target)
        living = [statuses[target.uuid] for target in targets if target.uuid in statuses]
        dead = [TargetStatus(TargetId(0), b"", path, 0, 0, 0, 0, 0, 0, one.reason) for path, one in left_out.items()]
        self.rpc.collect()
        counters = self.rpc.counters + self._forwarder.counters
        for target in targets:
            counters.update(target.counters)
        return ServerStatus(self._node, (*living, *dead), dict(counters))


def _read_reply(blocks: Blocks) -> tuple[ChunkRead, memoryview]:
    read = ChunkRead(blocks.offset_bytes, blocks.chunk_bytes, blocks.block_hashes, blocks.ino, blocks.file_offset_bytes)
    return read, blocks.data


async def _verify_one(target: Target, chunk: ChunkId, *, deep: bool) -> VerifiedChunk:
    try:
        row = await target.verify(chunk, deep=deep)
    except (ChunkMissing, ChunkCorrupt) as error:
        return VerifiedChunk(wire_code(error))
    return VerifiedChunk(0, row.chunk_bytes, row.chunk_hash)


async def _target_status(target: Target) -> TargetStatus | None:
    """Return a target's status, or None if it is being removed.

    If its disk does not answer, the usage is the last known one.
    """
    usage = target.last_usage
    try:
        with trio.move_on_after(CONDITION_TIMEOUT_MS / 1000):
            usage = await target.usage()
    except TargetDown:
        if not target.failed:
            return None
    return TargetStatus(
        target.id,
        target.uuid,
        target.path,
        target.epoch,
        usage.capacity_bytes,
        usage.used_bytes,
        usage.chunks,
        usage.segments,
        usage.quarantined,
        target.failed,
        usage.dead_bytes,
    )


def _check_ids(*numbers: int) -> None:
    """Raise BadMessage for a number that does not fit the store's 64 bits."""
    for number in numbers:
        if not 0 <= number < _ID_MAX:
            raise BadMessage(f"{number} is no id")
