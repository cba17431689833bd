"""CacheService: answers GET and GET_MANY from the disk, from the responsible cache of the group, or from a chunkserver.

A miss fetches the whole chunk, or one part of a large one, once however many wait for it. Without a group, the read
engines of clients fetch and write most chunks themselves, and only ask for room (CACHE_ROOM).

A peer gets only what a chunkserver would send it. No cache uses its machine's rights for another: if it lacks what a
peer wants, it has that peer fetch the chunk (RELAY). A restricted machine has no permit for that, and a full one no
room. Then it only records who wanted the chunk first (CLAIM), and the others ask there. Such a request waits only for
a fill that has made its own claim, so no requests wait for each other in a circle.
"""

import logging
import math
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import filterfalse, islice, takewhile
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.buffers import Payload
from shoalfs.base.checksum import CHUNK_HASH_BYTES
from shoalfs.base.errors import (
    BadMessage,
    ChunkCorrupt,
    ChunkMissing,
    ShoalError,
    TargetFull,
    UserError,
    wire_code,
)
from shoalfs.base.ids import TargetId
from shoalfs.base.limits import (
    BLOCK_BYTES,
    CHUNK_BYTES_MAX,
    COLD_GET_TIMEOUT_MS,
    GET_MANY_BYTES_MAX,
    GET_MANY_CHUNKS_MAX,
    REQUEST_TIMEOUT_MS_DEFAULT,
)
from shoalfs.base.method import Method, Nothing
from shoalfs.chunkserver.cache.peers import ranked, seed_of
from shoalfs.chunkserver.cache.rights import PeerRights
from shoalfs.chunkserver.cache.store import CacheStore
from shoalfs.chunkserver.client.cache_messages import (
    CACHE_CLEAR,
    CACHE_ROOM,
    CACHE_STATUS,
    CLAIM,
    RELAY,
    CacheStatus,
    Claim,
    Claimed,
    Room,
    WantRoom,
)
from shoalfs.chunkserver.client.messages import (
    GET,
    GET_MANY,
    ChunkRead,
    ChunksRead,
    FoundChunk,
    GetChunk,
    GetChunks,
)
from shoalfs.chunkserver.client.node_cache import CACHE_FOLDERS, Blocks, Part, blocks_around, cut_many
from shoalfs.chunkserver.forwarder import Addresses
from shoalfs.transport.rpc.client_pool import Network
from shoalfs.transport.rpc.server import Reply
from shoalfs.transport.rpc.service import Call, Service

log: Final = logging.getLogger("shoal.cache.service")

_FILLS_MAX: Final = 16  # at a time from peers, and as many from chunkservers
_OTHERS_SHARE: Final = 0.5  # a cache that is fuller keeps only the chunks that it is responsible for
_CLAIMS_MAX: Final = 65_536  # the oldest is forgotten, which costs one more fetch
_PEER_MS: Final = 10_000
_PEERS_TRIED: Final = 2  # for one chunk
_ABSENT_S: Final = 2.0  # a peer that refused is left out this long: it may be starting
_SILENT_S: Final = 60.0  # likewise, one that took a second or more to fail


@dataclass(slots=True)
class _Fill:
    ended: trio.Event = field(default_factory=trio.Event)
    whole: Blocks | None = None
    is_admitted: bool = False
    has_claimed: bool = False
    own: GetChunk | None = None  # once a client of this machine waits for it


class CacheService:
    """Answers requests for cached chunks.

    ``local`` serves this machine, ``remote`` the group. Fills run in ``background``, and outlast their requests.
    ``rights`` None: the cluster has no certificates, so all its clients may read all chunks.
    """

    def __init__(
        self,
        store: CacheStore,
        cluster: Network,
        targets: Addresses,
        background: trio.Nursery,
        rights: PeerRights | None,
    ) -> None:
        self._rights = rights
        self._store = store
        self._cluster = self._group = cluster
        self._targets = targets
        self._background = background
        self._own = ""
        self._full_until = -math.inf
        self._seeds: dict[str, int] = {}
        self._avoided: dict[str, float] = {}
        self._fills: dict[Part, _Fill] = {}
        self._claims = BoundedDict[Part, str](_CLAIMS_MAX)
        self._asked: list[GetChunk] = []  # of peers, now
        self._fetches = 0  # from chunkservers, now
        self._peer_slots, self._origin_slots = trio.CapacityLimiter(_FILLS_MAX), trio.CapacityLimiter(_FILLS_MAX)
        self._counts: Counter[str] = Counter()
        self.local, self.remote = Service(), Service()
        self.local.add(GET, self._answer)
        self.local.add(GET_MANY, self._answer_many)
        self.local.add(CACHE_STATUS, self._status)
        self.local.add(CACHE_CLEAR, self._clear)
        self.local.add(CACHE_ROOM, self._room)
        self.remote.add(GET, self._answer_peer)
        self.remote.add(CLAIM, self._answer_claim)
        self.remote.add(RELAY, self._relay)

    def join(self, network: Network, own: str, addresses: Sequence[str]) -> None:
        self._group, self._own, self._seeds = network, own, {address: seed_of(address) for address in addresses}

    # --- requests ----------------------------------------------------------------------------------------------------

    async def _answer(self, call: Call, request: GetChunk, payload: memoryview) -> tuple[ChunkRead, Payload]:
        call.wait_while(self._is_fetching)
        blocks = await self._get(_check(replace(request, relay="")), self._peers_for(request))
        return ChunkRead(blocks_around(request)[1], request.chunk_bytes, blocks.hashes), blocks.data

    async def _answer_peer(self, call: Call, request: GetChunk, payload: memoryview) -> tuple[ChunkRead, Payload]:
        await self._admit(call, request)
        blocks = await (self._get(request, []) if request.relay else self._get_claimed(request))
        self._counts["to_peers"] += len(blocks.data)
        return ChunkRead(blocks_around(request)[1], request.chunk_bytes, blocks.hashes), blocks.data

    async def _answer_claim(self, call: Call, claim: Claim, payload: memoryview) -> Claimed:
        await self._admit(call, claim.request)
        return Claimed(self._claim(claim))

    async def _admit(self, call: Call, request: GetChunk) -> None:
        if _check(request).relay and request.relay not in self._seeds:
            raise BadMessage("the request names no cache of this group")
        if self._rights is not None:
            await self._rights.require(call, request)
        call.wait_while(lambda: self._fetches > 0)  # not for other peers, or caches could wait for each other for ever

    def _is_fetching(self) -> bool:
        """Fetches have their own timeouts."""
        return bool(self._fetches or self._asked)

    async def _answer_many(self, call: Call, request: GetChunks, payload: memoryview) -> tuple[ChunksRead, Payload]:
        wanted = request.wanted
        if len(wanted) > GET_MANY_CHUNKS_MAX or sum(one.chunk_bytes for one in wanted) > GET_MANY_BYTES_MAX:
            raise BadMessage("too many chunks or bytes for one request")
        if tuple(one.chunk for one in wanted) != request.chunks or len(request.permits) not in (0, len(wanted)):
            raise BadMessage("a cache needs the size and the hash of each chunk")
        gets = [
            _check(GetChunk(request.target, one.chunk, 0, one.chunk_bytes, permit, False, *one[1:]))
            for one, permit in zip(wanted, request.permits or [b""] * len(wanted), strict=True)
        ]
        call.wait_while(self._is_fetching)
        found = await (self._get_each(gets) if self._seeds else self._fill_together(request))
        missing = FoundChunk(code=wire_code(ChunkMissing()))
        results = tuple(missing if one is None else FoundChunk(len(one.data), one.hashes) for one in found)
        return ChunksRead(results), [one.data for one in found if one is not None]

    async def _relay(self, call: Call, request: GetChunk, payload: memoryview) -> tuple[ChunkRead, Payload]:
        await self._admit(call, request)
        own = next((one for one in self._asked if blocks_around(one)[0] == blocks_around(request)[0]), None)
        whole = None if own is None else await self._from_chunkserver(_whole(own))
        if whole is None:
            raise ChunkMissing(f"this cache did not ask for chunk {request.chunk:#x}, or did not get it")
        self._counts["to_peers"] += len(whole.data)
        return ChunkRead(blocks_around(request)[0].start, request.chunk_bytes, whole.hashes), whole.data

    async def _status(self, call: Call, request: Nothing, payload: memoryview) -> CacheStatus:
        counts = (self._counts[name] for name in ("from_chunkservers", "from_peers", "to_peers"))
        return CacheStatus(self._store.used_bytes, self._store.limit_bytes, max(0, len(self._seeds) - 1), *counts)

    async def _clear(self, call: Call, request: Nothing, payload: memoryview) -> CacheStatus:
        await trio.to_thread.run_sync(self._store.clear)
        return await self._status(call, request, payload)

    async def _room(self, call: Call, request: WantRoom, payload: memoryview) -> Room:
        written = request.written
        sizes = (request.held_bytes, request.wanted_bytes, written.data_bytes, *written.folder_bytes.values())
        if min(sizes) < 0 or not all(0 <= folder < CACHE_FOLDERS for folder in written.folder_bytes):
            raise BadMessage("a size is negative, or the cache has no such folder")
        self._counts["from_chunkservers"] += written.data_bytes
        if self._seeds:
            await trio.to_thread.run_sync(self._store.grant, replace(request, wanted_bytes=0))
            return Room(fetches_itself=True)
        return await trio.to_thread.run_sync(self._store.grant, request)

    # --- filling -----------------------------------------------------------------------------------------------------

    async def _get(self, request: GetChunk, peers: list[str]) -> Blocks:
        """Return blocks of a chunk from the disk, or else fetch the chunk into the cache.

        Raises TargetFull if asking for other chunks is of no use either, else ChunkMissing.
        """
        part, start, stop = blocks_around(request)
        fill = self._fills.get(part)
        if fill is None:
            if blocks := await trio.to_thread.run_sync(self._store.read, part, start, stop):
                return blocks
            if part not in self._fills:
                self._fills[part] = _Fill()
                self._background.start_soon(self._fill, _whole(request), peers)
            fill = self._fills[part]
        if not request.relay:
            fill.own = _whole(request)
        await fill.ended.wait()
        if fill.whole is not None:
            return Blocks(fill.whole.data[start - part.start : stop - part.start], fill.whole.hashes)
        if fill.is_admitted and not fill.has_claimed and not request.relay:  # it joined a peer's fill that had failed
            return await self._get(request, peers)
        if not fill.is_admitted and (blocks := await self._from_peers(request, peers)):
            return blocks
        if fill.is_admitted or self._seeds:
            raise ChunkMissing(f"the cache did not get chunk {request.chunk:#x}")
        raise TargetFull("the cache is full")

    async def _fill(self, request: GetChunk, peers: list[str]) -> None:
        part = blocks_around(request)[0]
        fill = self._fills[part]

        def prepare() -> None:
            fill.whole = self._store.read(*blocks_around(request))  # another fill may have ended since the miss
            fill.is_admitted = fill.whole is None and self._store.reserve(part, _OTHERS_SHARE if peers else 1)

        async with self._peer_slots if peers else self._origin_slots:
            await trio.to_thread.run_sync(prepare)
            if fill.is_admitted:
                if request.relay:
                    fill.whole = await self._from_peer(request.relay, RELAY, request)
                else:
                    fill.whole = await self._from_peers(request, peers)
                if fill.whole is None and fill.own is not None:
                    fill.has_claimed = True
                    fill.whole = await self._from_claimant(fill.own, peers) or await self._from_chunkserver(fill.own)
                await trio.to_thread.run_sync(self._store.settle, part, fill.whole)
        del self._fills[part]
        fill.ended.set()

    async def _get_claimed(self, request: GetChunk) -> Blocks:
        """Return blocks of a chunk that this cache has or has claimed, without beginning a fill.

        Raises ChunkMissing.
        """
        part, start, stop = blocks_around(request)
        if (fill := self._fills.get(part)) is not None and fill.has_claimed:
            await fill.ended.wait()
        if blocks := await trio.to_thread.run_sync(self._store.read, part, start, stop):
            return blocks
        raise ChunkMissing(f"the cache does not have chunk {request.chunk:#x}")

    def _claim(self, claim: Claim) -> str:
        part = blocks_around(claim.request)[0]
        if self._claims.get(part, claim.failed) == claim.failed:
            self._claims[part] = claim.request.relay
        return self._claims[part]

    async def _get_each(self, requests: list[GetChunk]) -> list[Blocks | None]:
        found: list[Blocks | None] = [None] * len(requests)

        async def get(index: int) -> None:
            with suppress(ChunkMissing):
                found[index] = await self._get(requests[index], self._peers_for(requests[index]))

        async with trio.open_nursery() as nursery:
            for index in range(len(requests)):
                nursery.start_soon(get, index)
        return found

    async def _fill_together(self, request: GetChunks) -> list[Blocks | None]:
        """The client has looked on the disk, and small chunks are cheaper to fetch twice than one by one."""
        store, wanted = self._store, request.wanted

        def keep(found: list[Blocks | None]) -> bool:
            for one, whole in zip(map(Part.whole, wanted), found, strict=True):
                if whole is not None and store.read(one, 0, one.stop) is None:
                    if not store.reserve(one, 1):
                        return False
                    store.settle(one, whole)
            return True

        if trio.current_time() < self._full_until:
            raise TargetFull("the cache is full")
        async with self._origin_slots:
            try:
                found = cut_many(wanted, *await self._fetch(request.target, GET_MANY, replace(request, wanted=())))
            except (ShoalError, UserError) as error:
                self._targets.doubt(request.target)
                raise ChunkMissing(str(error)) from None
            self._counts["from_chunkservers"] += sum(len(one.data) for one in found if one)
            if not await trio.to_thread.run_sync(keep, found):
                self._full_until = trio.current_time() + _ABSENT_S
        return found

    # --- fetching ----------------------------------------------------------------------------------------------------

    def _peers_for(self, request: GetChunk) -> list[str]:
        """Return the peers that rank before this cache. The parts of a chunk are spread as chunks are."""
        key = request.chunk ^ blocks_around(request)[0].start
        before = takewhile(lambda peer: peer != self._own, ranked(key, self._seeds))
        return list(islice(filterfalse(self._is_avoided, before), _PEERS_TRIED))

    def _is_avoided(self, peer: str) -> bool:
        return trio.current_time() < self._avoided.get(peer, -math.inf)

    async def _from_peers(self, request: GetChunk, peers: list[str]) -> Blocks | None:
        passed = replace(request, relay=self._own)
        self._asked.append(request)
        try:
            for peer in filterfalse(self._is_avoided, peers):
                if (blocks := await self._from_peer(peer, GET, passed)) or not self._is_avoided(peer):
                    return blocks
            return None
        finally:
            self._asked.remove(request)

    async def _from_claimant(self, request: GetChunk, peers: list[str]) -> Blocks | None:
        """Get a chunk from the cache of the group that has claimed it. Returns None if this cache has to fetch it."""
        responsible, claimant = next(filterfalse(self._is_avoided, peers), None), ""
        for _ in range(_PEERS_TRIED if self._seeds else 0):
            claim = Claim(replace(request, relay=self._own), failed=claimant)
            try:
                if responsible is None:
                    claimant = self._claim(claim)
                else:
                    claimant = (await self._group.call(responsible, CLAIM, claim, timeout_ms=_PEER_MS)).body.address
            except (ShoalError, UserError) as error:
                log.debug("chunk %#x was not claimed at %s: %s", request.chunk, responsible, error)
                break
            if claimant == self._own or claimant not in self._seeds:
                break
            if not self._is_avoided(claimant) and (blocks := await self._from_peer(claimant, GET, request)):
                return blocks
        return None

    async def _from_peer(self, peer: str, method: Method[GetChunk, ChunkRead], request: GetChunk) -> Blocks | None:
        began = trio.current_time()
        try:
            blocks = _verified(request, *await self._group.call(peer, method, request, timeout_ms=_PEER_MS))
        except ChunkMissing:
            return None
        except (ShoalError, UserError) as error:
            if peer not in self._avoided:
                log.warning("the cache at %s is left out until it answers: %s", peer, error)
            now = trio.current_time()
            self._avoided[peer] = now + (_ABSENT_S if now - began < 1 else _SILENT_S)
            return None
        self._avoided.pop(peer, None)
        self._counts["from_peers"] += len(blocks.data)
        return blocks

    async def _fetch[Q: msgspec.Struct, A: msgspec.Struct](
        self, target: TargetId, method: Method[Q, A], request: Q, timeout_ms: int = REQUEST_TIMEOUT_MS_DEFAULT
    ) -> Reply[A]:
        address = await self._targets.of(target)
        self._fetches += 1
        try:
            return await self._cluster.call(address, method, request, timeout_ms=timeout_ms)
        finally:
            self._fetches -= 1

    async def _from_chunkserver(self, request: GetChunk) -> Blocks | None:
        """Fetch and verify blocks from their target.

        Returns None on a failure: the client then asks the target itself, and reports what is wrong with it.
        """
        plain = GetChunk(request.target, request.chunk, request.offset_bytes, request.length_bytes, request.permit)
        try:
            blocks = _verified(request, *await self._fetch(request.target, GET, plain, COLD_GET_TIMEOUT_MS))
        except (ShoalError, UserError) as error:
            log.debug("chunk %#x did not come from target %d: %s", request.chunk, request.target, error)
            self._targets.doubt(request.target)
            return None
        self._counts["from_chunkservers"] += len(blocks.data)
        return blocks


def _check(request: GetChunk) -> GetChunk:
    if len(request.chunk_hash) != CHUNK_HASH_BYTES or not 0 <= request.chunk < 1 << 64:
        raise BadMessage("a cache needs the number and the hash of the chunk")
    if (
        not 0
        <= request.offset_bytes
        < request.offset_bytes + request.length_bytes
        <= request.chunk_bytes
        <= CHUNK_BYTES_MAX
    ):
        raise BadMessage("the range is not in the chunk")
    if request.part_bytes < 0 or request.part_bytes % BLOCK_BYTES:
        raise BadMessage("a part of a chunk must be whole blocks")
    if request.offset_bytes + request.length_bytes > blocks_around(request)[0].stop:
        raise BadMessage("the range is not in one part of the chunk")
    return request


def _whole(request: GetChunk) -> GetChunk:
    part = blocks_around(request)[0]
    return replace(request, offset_bytes=part.start, length_bytes=part.stop - part.start)


def _verified(request: GetChunk, reply: ChunkRead, payload: memoryview) -> Blocks:
    blocks = Blocks(payload, reply.block_hashes)
    part, start, stop = blocks_around(request)
    if not blocks.are_of(part.of, start, stop):
        raise ChunkCorrupt(f"chunk {request.chunk:#x} came damaged")
    return blocks
