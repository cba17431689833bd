"""NodeCache: a client's side of the cache on its machine's disk.

Each part of a chunk is one file: its bytes, then the block checksums of the chunk. Only large chunks have several.
Clients read these files themselves. The read engine also writes them (`fs/chunks/node_cache_misses.py`); Python asks
the cache server for what is missing. Nothing is believed before it matches the hash in the extent, and no failure of
the cache is an error: the caller asks the chunkserver instead.
"""

import logging
import math
import os
import secrets
import stat
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from shoalfs.base.checksum import BLOCK_HASH_BYTES, block_count, damaged_block, hashes_fit
from shoalfs.base.errors import ChunkMissing, DeadlineExceeded, ShoalError, TargetFull, UserError
from shoalfs.base.fragments import cut
from shoalfs.base.ids import TargetId
from shoalfs.base.limits import BLOCK_BYTES, MIB
from shoalfs.base.method import Nothing
from shoalfs.chunkserver.client.cache_messages import CACHE_ROOM, CACHE_STATUS, Room, WantRoom, Written
from shoalfs.chunkserver.client.messages import GET, GET_MANY, ChunksRead, GetChunk, GetChunks, Wanted
from shoalfs.mds.client.permits import Permits
from shoalfs.transport.rpc.client_pool import Network

log: Final = logging.getLogger("shoal.node_cache")

TOUCH_S: Final = 600  # a reader sets the time of a file that is older: the server evicts by it
CACHE_PART_BYTES: Final = 4 * MIB
CACHE_FRAGMENT_PARTS: Final = 8  # a miss in a chunk of 32 MiB then fetches as much as one in a chunk of 4 MiB
CACHE_FOLDERS: Final = 256  # by the first byte of a chunk's hash
_ANSWER_MS: Final = 15_000
_PAUSE_S: Final = 1.0  # without requests, after the server was full or absent
_HUNG_PAUSE_S: Final = 120.0  # after it or its disk did not answer


class Part(NamedTuple):
    """The bytes [start, stop) of a chunk or fragment, which a cache fetches and keeps together."""

    of: Wanted
    start: int
    stop: int

    @classmethod
    def whole(cls, wanted: Wanted) -> Part:
        return cls(wanted, 0, wanted.chunk_bytes)


def part_bytes(size_bytes: int, *, is_fragment: bool) -> int:
    """Return the size of the parts in which a chunk or fragment of this size is cached."""
    if is_fragment and size_bytes > CACHE_PART_BYTES // 2:
        return -(-block_count(size_bytes) // CACHE_FRAGMENT_PARTS) * BLOCK_BYTES
    return CACHE_PART_BYTES


class CachePaths:
    """What lies in the directory that the option ``cache`` names."""

    def __init__(self, directory: str) -> None:
        self.top = os.path.join(directory, "shoal-cache")
        self.chunks = f"{self.top}/chunks"
        self.address = f"unix:{self.top}/socket"
        self.server_lock = f"{self.top}/server.lock"
        self.mounts_lock = f"{self.top}/mounts.lock"
        self.log = f"{self.top}/server.log"

    def file_of(self, part: Part) -> str:
        """The hash keeps the fragments of a chunk apart, and chunks of other clusters."""
        chunk, _, digest = part.of
        which = "" if part == Part.whole(part.of) else f"-{part.start:x}-{part.stop:x}"
        return f"{self.chunks}/{digest[0]:02x}/{chunk:016x}-{digest.hex()}{which}"

    def is_private(self) -> bool:
        """Checksums find accidents only, so the files and the socket of another user are not used."""
        try:
            found = os.lstat(self.top)
        except OSError:
            return False
        return found.st_uid == os.geteuid() and stat.S_ISDIR(found.st_mode) and not found.st_mode & 0o077

    def prepare(self) -> None:
        """Make the directory. Raises OSError, and UserError if another user could put chunks there or read them."""
        os.makedirs(self.top, 0o700, exist_ok=True)
        if not self.is_private():
            raise UserError(f"cache: {self.top}: not a directory of this user alone: remove it, or name another cache")


class Blocks(NamedTuple):
    """Whole blocks of a chunk, and the checksums of all its blocks."""

    data: memoryview
    hashes: bytes

    def are_of(self, wanted: Wanted, start: int, stop: int) -> bool:
        return (
            len(self.data) == stop - start
            and hashes_fit(self.hashes, wanted.chunk_bytes, wanted.chunk_hash)
            and damaged_block(self.data, self.hashes, start // BLOCK_BYTES) is None
        )


def blocks_around(request: GetChunk) -> tuple[Part, int, int]:
    """The part of a request to a cache, and where its answer begins and ends."""
    start, end = request.offset_bytes // BLOCK_BYTES * BLOCK_BYTES, request.offset_bytes + request.length_bytes
    wanted = Wanted(request.chunk, request.chunk_bytes, request.chunk_hash)
    each_bytes = request.part_bytes or request.chunk_bytes
    first = start - start % each_bytes
    part = Part(wanted, first, min(first + each_bytes, request.chunk_bytes))
    return part, start, min(block_count(end) * BLOCK_BYTES, request.chunk_bytes)


def read_file(paths: CachePaths, part: Part, start: int, stop: int) -> Blocks | None:
    """Read and verify blocks from a file of the cache. Blocks the thread.

    Returns None if the file is missing, unreadable or damaged.
    """
    try:
        with open(paths.file_of(part), "rb", buffering=0) as file:
            hashes = os.pread(
                file.fileno(), block_count(part.of.chunk_bytes) * BLOCK_HASH_BYTES, part.stop - part.start
            )
            blocks = Blocks(memoryview(os.pread(file.fileno(), stop - start, start - part.start)), hashes)
            with suppress(OSError):  # a disk that has become read-only still serves
                if abs(time.time() - os.fstat(file.fileno()).st_mtime) > TOUCH_S:
                    os.utime(file.fileno())
    except OSError:
        return None
    return blocks if blocks.are_of(part.of, start, stop) else None


def cut_many(wanted: Sequence[Wanted], reply: ChunksRead, payload: memoryview) -> list[Blocks | None]:
    """The verified chunks of an answer to GET_MANY, each in memory of its own."""
    found: list[Blocks | None] = [None] * len(wanted)
    start = 0
    for index, (one, result) in enumerate(zip(wanted, reply.chunks, strict=False)):
        if not result.code:
            blocks = Blocks(memoryview(bytes(payload[start : start + result.chunk_bytes])), result.block_hashes)
            found[index] = blocks if blocks.are_of(one, 0, one.chunk_bytes) else None
            start += result.chunk_bytes
    return found


class NodeCache:
    def __init__(self, paths: CachePaths, network: Network, permits: Permits) -> None:
        self.top, self.address = paths.top, paths.address
        self.missed_bytes: Counter[TargetId] = Counter()  # returned, but fetched by the server first
        self._writer = secrets.randbits(63)
        self._paths = paths
        self._network = network
        self._permits = permits
        self._asks_at = self._reads_at = -math.inf
        self._last_failure = ""
        self._is_private = False  # at the last read
        self._threads = trio.CapacityLimiter(16)  # its own: those at a hanging disk never return

    @property
    def takes_misses(self) -> bool:
        """Whether the server is worth asking now."""
        return trio.current_time() >= self._asks_at

    @property
    def _may_answer(self) -> bool:
        """A server that was full a moment ago may have been cleared, so only one that hangs is left alone."""
        return self._is_private and self._asks_at <= trio.current_time() + _PAUSE_S

    async def room(self, written: Written, held_bytes: int, wanted_bytes: int) -> Room | None:
        """Report new files, and ask for room for more. None: the server is not available, and the room that the client
        had is lost."""
        await self._read([])  # checks the directory
        if self._may_answer:
            request = WantRoom(self._writer, written, held_bytes, wanted_bytes)
            try:
                return (await self._network.call(self.address, CACHE_ROOM, request, timeout_ms=_ANSWER_MS)).body
            except (ShoalError, UserError) as error:
                self._failed(error)
        self._writer = secrets.randbits(63)  # the server counts the former one's room as used
        return None

    def _requests(
        self, target: TargetId, wanted: Wanted, span: range, is_fragment: bool, permit: bytes | None = None
    ) -> list[GetChunk]:
        """One for each part that has some of the bytes."""
        permit = self._permits.of(wanted.chunk) if permit is None else permit
        each = part_bytes(wanted.chunk_bytes, is_fragment=is_fragment)
        return [
            GetChunk(target, wanted.chunk, index * each + at, length, permit, False, *wanted[1:], part_bytes=each)
            for index, at, length in cut(span.start, span.stop, each)
        ]

    async def get(
        self, target: TargetId, wanted: Wanted, start: int, end: int, *, is_fragment: bool
    ) -> memoryview | None:
        """Exactly the bytes [start, end) of a chunk that ``target`` has."""
        return await self._get_all(self._requests(target, wanted, range(start, end), is_fragment), reads_disk=True)

    async def fetch(
        self, target: TargetId, wanted: Wanted, permit: bytes, span: range, *, is_fragment: bool
    ) -> memoryview | None:
        """As :meth:`get`, for bytes that the caller has not found on the disk."""
        return await self._get_all(self._requests(target, wanted, span, is_fragment, permit), reads_disk=False)

    async def _get_all(self, requests: list[GetChunk], *, reads_disk: bool) -> memoryview | None:
        found = []
        for request in requests:
            around = blocks_around(request)
            blocks = (await self._read([around]))[0] if reads_disk else None
            if (blocks := blocks or await self._ask(request)) is None:
                return None
            found.append(blocks.data[request.offset_bytes - around[1] :][: request.length_bytes].toreadonly())
        return found[0] if len(found) == 1 else memoryview(b"".join(found))

    async def _ask(self, request: GetChunk) -> Blocks | None:
        if not self.takes_misses:
            return None
        try:
            body, payload = await self._network.call(self.address, GET, request, timeout_ms=_ANSWER_MS)
        except (ShoalError, UserError) as error:
            self._failed(error)
            return None
        blocks, (part, start, stop) = Blocks(payload, body.block_hashes), blocks_around(request)
        if not blocks.are_of(part.of, start, stop):
            return None
        self.missed_bytes[request.target] += request.length_bytes
        return blocks

    async def get_many(self, target: TargetId, wanted: Sequence[Wanted]) -> list[memoryview | None]:
        """Whole chunks, within the limits of GET_MANY."""
        found = await self._read([(Part.whole(one), 0, one.chunk_bytes) for one in wanted])
        missing = tuple(one for one, blocks in zip(wanted, found, strict=True) if blocks is None)
        if missing and self.takes_misses:
            chunks = tuple(one.chunk for one in missing)
            request = GetChunks(target, chunks, self._permits.of_all(chunks), missing)
            try:
                reply = await self._network.call(self.address, GET_MANY, request, timeout_ms=_ANSWER_MS)
            except (ShoalError, UserError) as error:
                self._failed(error)
            else:
                fetched = cut_many(missing, *reply)
                self.missed_bytes[target] += sum(len(blocks.data) for blocks in fetched if blocks)
                came = iter(fetched)
                found = [blocks or next(came) for blocks in found]
        return [None if blocks is None else blocks.data for blocks in found]

    async def keep(self, target: TargetId, wanted: Wanted, start: int, end: int, *, is_fragment: bool) -> bool:
        """Have these bytes fetched unless they are there. Returns whether the cache, or its group, has them then."""
        for request in self._requests(target, wanted, range(start, end), is_fragment):
            if not await self._keep(replace(request, length_bytes=1)):
                return False
        return True

    async def _keep(self, request: GetChunk) -> bool:
        if any(await self._read([blocks_around(request)])):
            return True
        if not self._may_answer:
            return False
        try:
            await self._network.call(self.address, GET, request, timeout_ms=_ANSWER_MS)
            if any(await self._read([blocks_around(request)])):
                return True
            return (
                await self._network.call(self.address, CACHE_STATUS, Nothing(), timeout_ms=_ANSWER_MS)
            ).body.peers > 0
        except (ShoalError, UserError) as error:
            self._failed(error)
            return False

    async def _read(self, ranges: list[tuple[Part, int, int]]) -> list[Blocks | None]:
        def read() -> list[Blocks | None] | None:
            return [read_file(self._paths, *one) for one in ranges] if self._paths.is_private() else None

        if trio.current_time() >= self._reads_at:
            with trio.move_on_after(_ANSWER_MS / 1000):
                found = await trio.to_thread.run_sync(read, abandon_on_cancel=True, limiter=self._threads)
                self._is_private = found is not None
                if found is None:
                    self._failed(UserError("missing, or not of this user alone"))
                return found or [None] * len(ranges)
            self._failed(DeadlineExceeded("its disk does not answer"))
            self._reads_at = self._asks_at
        return [None] * len(ranges)

    def _failed(self, error: Exception) -> None:
        if isinstance(error, ChunkMissing):  # the target's fault, which the caller will meet itself
            return
        pause_s = _HUNG_PAUSE_S if isinstance(error, DeadlineExceeded) else _PAUSE_S
        self._asks_at = trio.current_time() + pause_s
        if not isinstance(error, TargetFull) and str(error) != self._last_failure:
            self._last_failure = str(error)
            log.warning("cache %s: %s: reading from the chunkservers meanwhile", self._paths.top, error)
