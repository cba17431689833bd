"""LocalReads: reads chunks from the disks of this machine, without passing their bytes through the chunkserver.

The chunkserver says where a chunk lies, and gives a read-only descriptor of its segment. Nothing of that is trusted or
ever recalled: every block is verified against the hash in the metadata. So a record that was deleted, moved or damaged
meanwhile is simply not found here. Whatever is not found, the caller asks the chunkserver for, which says what
is wrong.

Small chunks are read through the page cache, and large ones past it, as they were written. A client without a page
cache of its own has that of the chunkserver's machine keep large chunks, too, from their second use on.
"""

import logging
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, Never, Protocol

import trio

from shoalfs.base.buffers import aligned, unfilled
from shoalfs.base.checksum import BLOCK_HASH_BYTES, block_count, damaged_block, hashes_fit
from shoalfs.base.errors import ChunkMissing, NotAllowed, ProtocolViolation, UnknownMethod
from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.base.limits import (
    BLOCK_BYTES,
    CHUNK_BYTES_DEFAULT,
    DIRECT_BYTES_MIN,
    DISK_SHED_MS,
    GET_MANY_CHUNK_BYTES_MAX,
    PAGE_BYTES,
)
from shoalfs.base.method import A, Method, Q
from shoalfs.chunkserver.client.local_messages import LOCATE, OPEN_SEGMENT, LocateChunks, Location, OpenSegment
from shoalfs.chunkserver.client.messages import Wanted
from shoalfs.chunkserver.client.shared_segments import Read, Segment, SegmentId, SegmentReader, SharedSegments
from shoalfs.mds.messages import OBJECT_STORE, Target
from shoalfs.transport.carriers.descriptors import Taker
from shoalfs.transport.rpc.server import Reply

CHUNKS_KEPT_MAX: Final = 16_384  # locations of chunks of which only a part was read: 12 MiB with their hashes
REFUSED_MS: Final = 60_000  # a target that gives no descriptors, or whose disk hangs, is not tried for this long
TOGETHER_MIN: Final = 4  # fewer small chunks cost less with one GET_MANY than with LOCATE and a thread

_log: Final = logging.getLogger("shoal.chunkserver.local_reads")


class Call(Protocol):
    def __call__(self, address: str, method: Method[Q, A], request: Q) -> Awaitable[Reply[A]]: ...


@dataclass(slots=True)
class _Known:
    """``hashes`` are verified, or empty. ``left_bytes``: when so much more was read, the chunk is forgotten."""

    segment: SegmentId
    location: Location
    left_bytes: int
    hashes: bytes = b""


class _Blocks:
    """Buffers for the blocks [start, stop) of a chunk, and for the head of its record unless its hashes are known."""

    def __init__(self, wanted: Wanted, known: _Known, segment: Segment, start: int, stop: int) -> None:
        self._wanted, self._known, self._start = wanted, known, start
        at = known.location
        head_bytes = 0 if known.hashes else at.data_offset_bytes
        size_bytes = head_bytes + stop - start
        # A record is padded to whole pages, which a direct read needs.
        whole = aligned(size_bytes + -size_bytes % PAGE_BYTES) if segment.direct else unfilled(size_bytes)
        self._head, self._data = whole[:head_bytes], whole[head_bytes:size_bytes].toreadonly()
        if head_bytes and not start:
            self.reads = [Read(segment, whole, at.position_bytes)]
        else:
            self.reads = [Read(segment, whole[head_bytes:], at.position_bytes + at.data_offset_bytes + start)]
            if head_bytes:
                self.reads.append(Read(segment, self._head, at.position_bytes))

    def verified(self) -> memoryview | None:
        known, (_, chunk_bytes, chunk_hash) = self._known, self._wanted
        if not all(read.is_filled for read in self.reads):
            return None
        if not known.hashes:
            first = known.location.hashes_offset_bytes
            hashes = bytes(self._head[first : first + block_count(chunk_bytes) * BLOCK_HASH_BYTES])
            if not hashes_fit(hashes, chunk_bytes, chunk_hash):
                return None
            known.hashes = hashes
        return self._data if damaged_block(self._data, known.hashes, self._start // BLOCK_BYTES) is None else None


class LocalReads:
    """:meth:`run` must be running. ``has_page_cache``: the kernel caches what this client reads, as for a mount.
    Methods raise the errors of requests to the chunkserver, which a GET would meet as well."""

    def __init__(self, call: Call, counters: Counter[str], *, has_page_cache: bool) -> None:
        self._counters = counters
        self._call = call
        self._has_page_cache = has_page_cache
        self._segments = SharedSegments()
        # Least recently used first. None: a little of the chunk was fetched by a GET.
        self._chunks: OrderedDict[tuple[TargetId, Wanted], _Known | None] = OrderedDict()
        self._refused: dict[TargetId, tuple[int, float]] = {}  # the target's epoch then, and until when
        self._asking: dict[Hashable, trio.Event] = {}

    async def run(self) -> Never:
        await self._segments.run()

    async def get(self, target: Target, wanted: Wanted, start: int, stop: int) -> memoryview | None:
        """The verified bytes [start, stop) of a chunk, which are whole blocks. None: ask the chunkserver."""
        if not self.may_try(target) or stop - start > CHUNK_BYTES_DEFAULT:
            return None
        key, is_little = (target.id, wanted), stop - start <= GET_MANY_CHUNK_BYTES_MAX
        if is_little and key not in self._chunks:  # one GET is cheaper, unless more reads follow
            if stop - start < wanted.chunk_bytes:
                self._keep(key, None)
            return None
        if self._chunks.get(key) is None:
            await self._once(key, partial(self._locate_one, target, wanted))
        known = self._chunks.get(key)
        segment = None if known is None else await self._segment(target, known.segment)
        if known is None or segment is None:
            self._chunks.pop(key, None)
            return None
        blocks = _Blocks(wanted, known, segment, start, stop)
        is_read = is_little and all(read.from_memory() for read in blocks.reads)
        if not is_read and not await self._read(target, blocks.reads):
            return None
        data = self._verified(blocks)
        known.left_bytes -= stop - start
        if data is None or known.left_bytes <= 0:
            self._chunks.pop(key, None)
        else:
            self._keep(key, known)
        return data

    async def get_many(self, target: Target, wanted: Sequence[Wanted]) -> list[memoryview | None]:
        """Small chunks whole and verified, in their order, each in memory of its own. None: ask the chunkserver."""
        if len(wanted) < TOGETHER_MIN or not self.may_try(target):
            return [None] * len(wanted)
        located = await self._locate(target, wanted)
        for which in {known.segment for known in located if known is not None}:
            await self._segment(target, which)
        each: list[_Blocks | None] = []
        for one, known in zip(wanted, located, strict=True):
            segment = None if known is None else self._segments.find(known.segment)
            each.append(None if known is None or segment is None else _Blocks(one, known, segment, 0, one.chunk_bytes))
        reads = [read for blocks in each if blocks is not None for read in blocks.reads]
        reads.sort(key=lambda read: (read.segment.fd, read.position_bytes))
        if not reads or not await self._read(target, reads):
            return [None] * len(wanted)
        return [None if blocks is None else self._verified(blocks) for blocks in each]

    def share_with(self, reader: SegmentReader | None) -> None:
        """As :meth:`SharedSegments.share_with`."""
        self._segments.share_with(reader)

    async def places(self, target: Target, wanted: Sequence[Wanted]) -> list[tuple[SegmentId, Location]] | None:
        """Where these chunks lie, at most GET_MANY_CHUNKS_MAX, in segments that were just opened. None: not all of them
        can be read here."""
        if not self.may_try(target):
            return None
        located = [known for known in await self._locate(target, wanted) if known is not None]
        if len(located) < len(wanted):
            return None
        for which in {known.segment for known in located}:
            if await self._segment(target, which) is None:
                return None
        return [(known.segment, known.location) for known in located]

    def may_try(self, target: Target) -> bool:
        """False: the target is known to give no descriptors to this client."""
        epoch, until_s = self._refused.get(target.id, (0, 0.0))
        is_refused = epoch == target.epoch and trio.current_time() < until_s
        return not is_refused and target.media != OBJECT_STORE and not target.address.startswith("memory:")

    def _refuse(self, target: Target, why: str) -> None:
        _log.debug("target %d is read through its chunkserver: %s", target.id, why)
        self._refused[target.id] = target.epoch, trio.current_time() + REFUSED_MS / 1000

    def _keep(self, key: tuple[TargetId, Wanted], known: _Known | None) -> None:
        self._chunks[key] = known
        self._chunks.move_to_end(key)
        if len(self._chunks) > CHUNKS_KEPT_MAX:
            self._chunks.popitem(last=False)

    async def _once(self, key: Hashable, ask: Callable[[], Awaitable[None]]) -> None:
        """Ask, or wait for the task that asks the same."""
        if key in self._asking:
            await self._asking[key].wait()
            return
        self._asking[key] = trio.Event()
        try:
            await ask()
        finally:
            self._asking.pop(key).set()

    async def _locate_one(self, target: Target, wanted: Wanted) -> None:
        (known,) = await self._locate(target, [wanted])
        self._keep((target.id, wanted), known)

    async def _locate(self, target: Target, wanted: Sequence[Wanted]) -> list[_Known | None]:
        chunks: tuple[ChunkId, ...] = tuple(one.chunk for one in wanted)
        try:
            locations = (await self._call(target.address, LOCATE, LocateChunks(target.id, chunks))).body.locations
        except UnknownMethod:
            self._refuse(target, "it is of an older release")
            return [None] * len(wanted)
        except NotAllowed:
            self._refuse(target, "this client is restricted")
            return [None] * len(wanted)
        if len(locations) != len(wanted):
            raise ProtocolViolation(f"{target.address} located {len(locations)} chunks of {len(wanted)}")
        return [None if at is None else self._known(target, one, at) for one, at in zip(wanted, locations, strict=True)]

    def _known(self, target: Target, wanted: Wanted, at: Location) -> _Known:
        direct = wanted.chunk_bytes >= DIRECT_BYTES_MIN and (self._has_page_cache or not at.is_repeated)
        return _Known(SegmentId(target.id, at.segment, direct), at, wanted.chunk_bytes)

    async def _segment(self, target: Target, which: SegmentId) -> Segment | None:
        if self._segments.find(which) is None and self._segments.has_room and self.may_try(target):
            await self._once(which, partial(self._open, target, which))
        return self._segments.find(which)

    async def _open(self, target: Target, which: SegmentId) -> None:
        try:
            with Taker() as taker:
                request = OpenSegment(target.id, which.number, which.direct, taker.ticket)
                refusal = (await self._call(target.address, OPEN_SEGMENT, request)).body.refusal
                fd = None if refusal else taker.take()
        except ChunkMissing:
            return  # its chunks were moved or deleted
        except (OSError, NotAllowed) as error:
            refusal, fd = str(error), None
        if fd is None:
            self._refuse(target, refusal or "no file descriptor was received")
        else:
            self._segments.add(which, fd)

    async def _read(self, target: Target, reads: Sequence[Read]) -> bool:
        """False: the buffers must not be used."""
        if not self._segments.may_read:
            return False
        with trio.move_on_after(DISK_SHED_MS / 1000):
            await self._segments.read(reads)
            return True
        _log.warning("target %d: its disk has not answered for %d ms: asking its chunkserver", target.id, DISK_SHED_MS)
        self._refuse(target, "its disk does not answer")
        return False

    def _verified(self, blocks: _Blocks) -> memoryview | None:
        data = blocks.verified()
        self._counters["local_reads_missed" if data is None else "local_reads"] += 1
        return data
