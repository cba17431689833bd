"""ChunkReader: reads ranges of chunks, from the cache or from any replica.

The read engine (`fs/chunks/read_engine.py`) is asked first. The rest of this module is for what the engine leaves: a
damaged or missing copy, an object store, a connection that only Python can use.

It fetches whole blocks, at most GET_BYTES_MAX per request. A block is never fetched twice at the same time: a second
reader waits for the first request. A request tries all replicas before it fails. Readahead works the same way but sends
separate requests, so a damaged block that no program asked for fails no read.

In erasure-coded pools each fragment is read like a chunk, from the one target that has it. A fragment that cannot be
read is rebuilt from the others at once (`fs/chunks/degraded_read.py`), without a request if its target failed recently.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import repeat, takewhile
from typing import Final

import trio

from shoalfs.base.errors import (
    ChunkCorrupt,
    ChunkMissing,
    PeerUnreachable,
    ShoalError,
    TargetDown,
    from_wire,
    wire_code,
)
from shoalfs.base.fragments import cut
from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.base.limits import (
    BLOCK_BYTES,
    CHUNK_BYTES_DEFAULT,
    GET_MANY_BYTES_MAX,
    GET_MANY_CHUNK_BYTES_MAX,
    GET_MANY_CHUNKS_MAX,
)
from shoalfs.chunkserver.client.messages import Wanted
from shoalfs.fs.base.backoff import Backoff, NoLongerWanted
from shoalfs.fs.base.gather import all_of, settle_all
from shoalfs.fs.base.interfaces import Chunks, Metadata
from shoalfs.fs.base.memory import GETS_IN_FLIGHT_MAX
from shoalfs.fs.chunks.bad_replica_reports import BadReplicaReports
from shoalfs.fs.chunks.block_cache import Cache, PieceId, Run
from shoalfs.fs.chunks.cold_reads import ColdReads
from shoalfs.fs.chunks.degraded_read import DegradedReads, Piece, fragment
from shoalfs.fs.chunks.failed_targets import ANSWERS, FailedTargets
from shoalfs.fs.chunks.read_engine import ReadEngine, spans_of
from shoalfs.mds.messages import OBJECT_STORE, Extent, Target

GET_BYTES_MAX: Final = CHUNK_BYTES_DEFAULT  # a request costs as much as moving a MiB; a mount reads less at a time
# Batches to one target: its disk reads one while it sends another, and a third is verified here.
_BATCHES_IN_FLIGHT: Final = 3

type _Block = tuple[PieceId, int]

_FETCH_BLOCKS = GET_BYTES_MAX // BLOCK_BYTES


class _Flight:
    """One GET in progress. When ``landed`` is set, it has a run or an error, or neither if it was cancelled."""

    def __init__(self) -> None:
        self.landed = trio.Event()
        self.run: Run | None = None
        self.error: ShoalError | None = None


class ChunkReader:
    """Fetches and verifies the bytes of extents, for all files of a mount."""

    def __init__(
        self,
        metadata: Metadata,
        chunks: Chunks,
        bad: BadReplicaReports,
        counters: Counter[str],
        engine: ReadEngine,
    ) -> None:
        self.cache: Cache = engine.cache
        self.node_cache: Final = chunks.node_cache
        self.cold = ColdReads(self.cache.limit_bytes)
        self._engine = engine
        self._bad = bad
        self._metadata = metadata
        self._chunks = chunks
        self._counters = counters
        self._slots = trio.CapacityLimiter(GETS_IN_FLIGHT_MAX)
        self._flights: dict[_Block, _Flight] = {}
        self._failed = FailedTargets()
        self._current = engine.placement
        self._rebuilder = DegradedReads(metadata, self.cache, self._failed, self._current, self._ask_source)

    def limit_gets(self, count: int) -> None:
        """Fetch at most this many ranges at a time from disks, and as many from object stores."""
        self._slots.total_tokens = self.cold.slots.total_tokens = min(count, GETS_IN_FLIGHT_MAX)
        self._engine.native.limit_threads(count)

    def cached(self, extent: Extent, start: int, end: int) -> memoryview | None:
        """The bytes [start, end) of the file, which must lie in ``extent``, if they are in the cache in one run."""
        if extent.is_inline:
            return memoryview(extent.data)[start - extent.offset_bytes : end - extent.offset_bytes]
        if extent.fragments:
            return None
        shift = extent.chunk_offset_bytes - extent.offset_bytes
        return self.cache.span(extent.chunk, start + shift, end + shift)

    async def read(self, extent: Extent) -> list[memoryview]:
        """Return the bytes of an extent, in order, as read-only views.

        Raises a replica's error if no replica has them intact. If this is cancelled, other readers that wait for the
        same bytes fetch them again.
        """
        views = await self.fetch(extent)
        self.cache.were_read(extent.chunk, extent.chunk_offset_bytes, extent.chunk_offset_bytes + extent.length_bytes)
        return views

    async def read_into(self, extent: Extent, buffer: memoryview, *, bypasses_cache: bool) -> None:
        """As :meth:`read`, into a buffer of the extent's length. Fragments always go through the cache: if one is
        missing, it is computed from the others there."""
        if not await self._engine.fill(extent, buffer, bypasses_cache=bypasses_cache and not extent.fragments):
            for view in await self.read(extent):
                buffer[: len(view)] = view
                buffer = buffer[len(view) :]

    def wide_bytes(self, extent: Extent) -> int:
        """Return the readahead window for chunks like this one, if they need more than the usual one; else 0."""
        return self._engine.wide_bytes(extent)

    def fills_window(self, size_bytes: int) -> bool:
        """Whether a read of this size keeps all chunkservers busy without any readahead."""
        self._current()  # the window follows from the map
        return size_bytes >= self._engine.native.ahead_bytes()

    async def fetch(self, extent: Extent, *, is_ahead: bool = False) -> list[memoryview]:
        """As :meth:`read`, for bytes that will be read later. ``is_ahead``: other reads go first."""
        if extent.is_inline:
            return [memoryview(extent.data)]
        start, end = extent.chunk_offset_bytes, extent.chunk_offset_bytes + extent.length_bytes
        if extent.fragments:
            return await self._read_fragments(extent, start, end, is_ahead)
        return await self._read(Piece(extent.chunk, None, extent.chunk_bytes, extent.chunk_hash), start, end, is_ahead)

    async def fetch_many(self, extents: Iterable[Extent], came: Callable[[ChunkId, memoryview], None]) -> None:
        """Fetch small chunks into the cache, many with each request, and call ``came`` for each. This is a hint. It
        skips large chunks and fragments, and may skip cached ones and chunks that the first target does not return."""
        small = {  # several files may share a chunk
            extent.chunk: Piece(extent.chunk, None, extent.chunk_bytes, extent.chunk_hash)
            for extent in extents
            if not extent.fragments and extent.chunk_bytes <= GET_MANY_CHUNK_BYTES_MAX
        }
        found = await self._engine.read([(piece, 0, piece.piece_bytes) for piece in small.values()])
        for chunk, views in zip([*small], found, strict=True):
            if views is not None:
                came(small.pop(chunk).chunk, views[0] if len(views) == 1 else memoryview(b"".join(views)))
        of_target: dict[TargetId, list[Piece]] = {}
        avoid = self._failed.now(self._current().target)
        for piece in small.values():
            if self.cache.get(piece.chunk, 0) is None:  # if it is there, it is now the last to be evicted
                for target in self._replicas(piece, avoid)[:1]:
                    of_target.setdefault(target.id, []).append(piece)
        await settle_all([partial(self._fetch_from, target, pieces, came) for target, pieces in of_target.items()])

    async def keep_on_node(self, extent: Extent) -> bool:
        """Put the extent's bytes into the node's cache, even if they are in memory. Returns whether they are there."""
        assert self.node_cache is not None
        spans = list(spans_of(extent, self._current()))
        for piece, start, end in spans:
            try:
                holders = self._holders(piece, start)
            except TargetDown:
                return False
            for target in holders:
                wanted = Wanted(piece.chunk, *piece[2:])
                if await self.node_cache.keep(target.id, wanted, start, end, is_fragment=piece.place is not None):
                    break
            else:
                return False
        return bool(spans)

    async def _fetch_from(
        self, target: TargetId, pieces: list[Piece], came: Callable[[ChunkId, memoryview], None]
    ) -> None:
        """Fetch whole chunks from one target, a few requests at a time; all count as being fetched at once. After the
        error of a request no further one is sent. Readers that wait for a chunk that was not returned try again."""
        flights: dict[ChunkId, tuple[_Flight, list[_Block]]] = {}
        for piece in pieces:
            keys = piece.blocks
            if not any(key in self._flights or key in self.cache for key in keys):
                flight = _Flight()
                flights[piece.chunk] = flight, keys
                self._flights.update(dict.fromkeys(keys, flight))
        batches = deque(_batches(piece for piece in pieces if piece.chunk in flights))

        async def work() -> None:
            try:
                while batches:
                    batch = batches.popleft()
                    for piece, data in zip(batch, await self._get_many(target, batch), strict=True):
                        if not isinstance(data, ShoalError):
                            run = flights[piece.chunk][0].run = Run(piece.chunk, 0, data)
                            self.cache.put(run)
                            came(piece.chunk, data)
                        self._land(*flights.pop(piece.chunk))
            finally:
                batches.clear()

        try:
            await all_of([work] * min(len(batches), _BATCHES_IN_FLIGHT))
        finally:
            for flight, keys in flights.values():
                self._land(flight, keys)

    def _land(self, flight: _Flight, keys: Iterable[_Block]) -> None:
        """End a request, and wake the readers that wait for its blocks."""
        for key in keys:
            del self._flights[key]
        flight.landed.set()

    async def _get_many(self, target: TargetId, pieces: list[Piece]) -> list[memoryview | ShoalError]:
        if self.node_cache is None:
            return await self._ask_many(target, pieces)
        async with self._slots:
            found = await self.node_cache.get_many(target, [Wanted(piece.chunk, *piece[2:]) for piece in pieces])
        self._counters["node_cache_bytes"] += sum(len(data) for data in found if data is not None)
        rest = [piece for piece, data in zip(pieces, found, strict=True) if data is None]
        asked = iter(await self._ask_many(target, rest) if rest else ())
        return [next(asked) if data is None else data for data in found]

    async def _ask_many(self, target: TargetId, pieces: list[Piece]) -> list[memoryview | ShoalError]:
        """Send one GET_MANY request. An error of a single chunk is recorded as an error of a GET would be."""
        found = self._current().target(target)
        if found is None:
            raise TargetDown(f"target {target} is no longer in the cluster map")
        async with self._slots_of(found):
            wanted = [Wanted(piece.chunk, piece.piece_bytes, piece.piece_hash) for piece in pieces]
            chunks = await self._chunks.get_many(found, wanted)
        for piece, data in zip(pieces, chunks, strict=True):
            if isinstance(data, ShoalError):
                self._failed_at(found, piece, data)
            else:
                self._count_fetched(found, len(data))
        self._counters["chunks_fetched_together"] += len(pieces)
        return chunks

    async def _read_fragments(self, extent: Extent, start: int, end: int, is_ahead: bool) -> list[memoryview]:
        """The bytes [start, end) of a chunk that is stored as fragments."""
        pool = self._current().pool_of(extent.chunk)
        if pool is None:
            raise ChunkMissing(f"chunk {extent.chunk:#x} is of a group that the cluster map does not have")
        each_bytes = fragment(extent, 0, pool.data).piece_bytes
        parts = list(cut(start, end, each_bytes))
        results = await settle_all(
            [
                partial(self._read, fragment(extent, place, pool.data), at, at + length, is_ahead)
                for place, at, length in parts
            ]
        )
        lost = {
            place: (at, at + length)
            for (place, at, length), found in zip(parts, results, strict=True)
            if isinstance(found, ShoalError)
        }
        rebuilt = await self._rebuilder.rebuild(extent, pool, lost, is_ahead=is_ahead) if lost else {}
        if lost:
            self._counters["fragments_rebuilt"] += len(lost)
        pieces: list[memoryview] = []
        for (place, _, _), found in zip(parts, results, strict=True):
            pieces += [rebuilt[place]] if isinstance(found, ShoalError) else found
        return pieces

    async def _read(self, piece: Piece, start: int, end: int, is_ahead: bool) -> list[memoryview]:
        """Return the bytes [start, end) of a chunk or fragment: from the cache, by the engine, or by requests."""
        which = piece.id
        view = self.cache.span(which, start, end, keep=is_ahead or piece.place is None)  # last use: see `cached`
        if view is not None:
            return [view]
        # After a copy has failed it, the engine may choose another, and then nobody would report the damaged one.
        suspect, is_late = self._engine.trouble(piece)
        has_failed = suspect and not is_late
        if not has_failed and (read := (await self._engine.read([(piece, start, end)], is_ahead=is_ahead))[0]):
            return read
        if (trouble := self._engine.trouble(piece))[1]:
            raise TargetDown(f"target {trouble[0]} is slow with a fragment of chunk {piece.chunk:#x}")
        blocks = range(start // BLOCK_BYTES, -(-end // BLOCK_BYTES))
        views: dict[int, memoryview] = {}
        while missing := [block for block in blocks if block not in views]:
            for block in missing:
                view = self.cache.get(which, block)
                if view is not None:
                    views[block] = view
            missing = [block for block in missing if block not in views]
            runs = await all_of([partial(self._fetch, piece, blocks) for blocks in self._split(which, missing)])
            for run in runs:
                if run is not None and blocks[0] in run.blocks and blocks[-1] in run.blocks:
                    base = run.first * BLOCK_BYTES
                    return [run.data[start - base : end - base]]  # in one piece, so that the caller need not join it
                if run is not None:
                    views.update((block, run.block(block)) for block in run.blocks if block in blocks)
        pieces = [views[block] for block in blocks]
        pieces[-1] = pieces[-1][: end - blocks[-1] * BLOCK_BYTES]
        pieces[0] = pieces[0][start - blocks[0] * BLOCK_BYTES :]
        return pieces

    def _split(self, which: PieceId, missing: list[int]) -> Iterator[range]:
        """Group adjacent blocks into requests. Blocks that are being fetched already form groups of their own."""
        flights = [*map(self._flights.get, zip(repeat(which), missing))]
        first, count = 0, len(missing)
        for at in range(1, count + 1):
            if (
                at == count
                or missing[at] != missing[at - 1] + 1
                or at - first == _FETCH_BLOCKS
                or flights[at] is not flights[first]
            ):
                yield range(missing[first], missing[at - 1] + 1)
                first = at

    async def _fetch(self, piece: Piece, blocks: range) -> Run | None:
        """Fetch these blocks, or wait for the request that already does.

        After None, try again: it ended without them.
        """
        on_its_way = self._flights.get((piece.id, blocks[0]))
        if on_its_way is not None:
            await on_its_way.landed.wait()
            if on_its_way.error is not None:
                raise from_wire(wire_code(on_its_way.error), str(on_its_way.error))
            return on_its_way.run
        # Other tasks may have sent requests since the blocks were split. Fetch only the blocks before theirs.
        keys = list(zip(repeat(piece.id), blocks))
        if not self._flights.keys().isdisjoint(keys):
            keys = list(takewhile(lambda key: key not in self._flights, keys))
        blocks = range(blocks[0], blocks[0] + len(keys))
        flight = _Flight()
        self._flights.update(dict.fromkeys(keys, flight))
        try:
            flight.run = Run(piece.id, blocks[0], await self._get(piece, blocks))
            self.cache.put(flight.run)
        except ShoalError as error:
            flight.error = None if isinstance(error, NoLongerWanted) else error
            raise
        finally:
            self._land(flight, keys)
        return flight.run

    async def _get(self, piece: Piece, blocks: range) -> memoryview:
        """Fetch blocks from the first replica that has them intact. If none has, but a target did not respond, ask
        again as :class:`Backoff` says."""
        cold = self._current().cold_target(piece.chunk)
        if cold is not None and piece.place is None:
            return await self._get_cold(cold, piece, blocks)
        with Backoff(self._metadata) as pauses:
            while True:
                data, failures = await self._try_replicas(piece, blocks)
                if data is not None:
                    return data
                silent = [target for target, error in failures.items() if not isinstance(error, ANSWERS)]
                if silent:
                    await self._metadata.refresh_map()
                if piece.place is not None:  # a fragment is rebuilt instead of waited for
                    break
                placement = self._current()
                if await pauses.outlast(placement.awaited(silent)):
                    continue
                if not placement.may_come_back(silent) or not await pauses.next():
                    break
        raise next(iter(failures.values()), ChunkMissing(f"no target may hold chunk {piece.chunk:#x}"))

    async def _get_cold(self, target: TargetId, piece: Piece, blocks: range) -> memoryview:
        """Fetch blocks from an object store.

        A mount waits for its chunkserver and the network, but not for the store.
        """
        last: list[ShoalError] = []

        async def attempt() -> tuple[memoryview | None, dict[TargetId, ShoalError]]:
            data, failures = await self._try_replicas(piece, blocks)
            last[:] = failures.values()
            return data, failures

        with Backoff(self._metadata) as pauses:
            while True:
                try:
                    return await self.cold.get(piece.chunk, target, attempt, self._metadata.refresh_map)
                except TargetDown:
                    is_away = self._metadata.outages.is_leader_away or any(isinstance(e, PeerUnreachable) for e in last)
                    if not (is_away and await pauses.outlast(self._current().awaited([target]))):
                        raise

    async def _try_replicas(self, piece: Piece, blocks: range) -> tuple[memoryview | None, dict[TargetId, ShoalError]]:
        """Ask each target that may have the piece once, until one returns the blocks. Also returns the errors of the
        others."""
        offset = blocks[0] * BLOCK_BYTES
        length = min(len(blocks) * BLOCK_BYTES, piece.piece_bytes - offset)
        failures: dict[TargetId, ShoalError] = {}
        holders = self._holders(piece, offset)
        self._engine.forget_error(piece)
        for target in holders:
            try:
                return await self._ask(target, piece, offset, length), failures
            except ShoalError as error:
                failures[target.id] = error
        return None, failures

    def _holders(self, piece: Piece, offset: int) -> list[Target]:
        """The targets to ask, in order; for a fragment only those likely to respond. Raises TargetDown if none is."""
        placement = self._current()
        avoid = self._failed.now(placement.target)
        if piece.place is None:
            return self._replicas(piece, avoid, offset)
        holders = placement.fragments(piece.chunk, avoid).get(piece.place, [])
        likely = [target for target in holders if not placement.is_doubtful(target, avoid)]
        if not likely:
            raise TargetDown(
                f"the fragment of chunk {piece.chunk:#x} at place {piece.place} is on no target that is up"
            )
        return likely

    def _replicas(self, piece: Piece, avoid: Collection[TargetId], offset: int = 0) -> list[Target]:
        """Return the replicas of a chunk in the order in which to ask them.

        A copy that the engine could not read comes first, so that its damage is met here, and reported. The parts of a
        large chunk begin with different copies.
        """
        placement = self._current()
        replicas = placement.replicas(piece.chunk, self._metadata.session + offset // GET_BYTES_MAX, avoid)
        suspect = self._engine.trouble(piece)[0]
        return sorted(replicas, key=lambda target: target.id != suspect or placement.is_doubtful(target, avoid))

    async def _ask_source(self, target: Target, piece: Piece, offset: int, length: int) -> memoryview:
        """As :meth:`_ask`, but through the engine if it can: its readahead may be fetching the same bytes."""
        if views := (await self._engine.read([(piece, offset, offset + length)]))[0]:
            return views[0] if len(views) == 1 else memoryview(b"".join(views))
        return await self._ask(target, piece, offset, length)

    async def _ask(self, target: Target, piece: Piece, offset: int, length: int) -> memoryview:
        """Fetch a range of a piece from one target. Raises its error, which is recorded."""
        async with self._slots_of(target):
            if self.node_cache is not None:
                wanted, is_fragment = Wanted(piece.chunk, *piece[2:]), piece.place is not None
                cached = await self.node_cache.get(target.id, wanted, offset, offset + length, is_fragment=is_fragment)
                if cached is not None:
                    self._counters["node_cache_bytes"] += length
                    return cached
            try:
                data = await self._chunks.get(
                    target,
                    chunk=piece.chunk,
                    chunk_bytes=piece.piece_bytes,
                    chunk_hash=piece.piece_hash,
                    offset_bytes=offset,
                    length_bytes=length,
                )
            except ShoalError as error:
                self._failed_at(target, piece, error)
                raise
        assert len(data) == length, (len(data), length)
        self._count_fetched(target, length)
        return data.toreadonly()

    def _count_fetched(self, target: Target, size_bytes: int) -> None:
        self._counters["cold_bytes" if target.media == OBJECT_STORE else "fetched_bytes"] += size_bytes

    def _failed_at(self, target: Target, piece: Piece, error: ShoalError) -> None:
        """Count and report a target's failure, and avoid the target for a while if it did not answer."""
        self._counters["replicas_failed"] += 1
        if isinstance(error, ChunkCorrupt):
            self._counters["chunks_corrupt"] += 1
        elif isinstance(error, ChunkMissing):
            self._counters["chunks_missing"] += 1
        self._bad.note(target.id, piece.chunk, error)
        if not isinstance(error, ANSWERS):
            self._failed.add(target)

    @property
    def has_cold(self) -> bool:
        """Whether any chunk may be in an object store."""
        return self._current().has_cold

    def is_cold(self, chunk: ChunkId) -> bool:
        """Whether the chunk is in an object store."""
        return self._current().cold_target(chunk) is not None

    def _slots_of(self, target: Target) -> trio.CapacityLimiter:
        return self.cold.slots if target.media == OBJECT_STORE else self._slots


def _batches(pieces: Iterable[Piece]) -> Iterator[list[Piece]]:
    """Group pieces into GET_MANY requests."""
    batch: list[Piece] = []
    size_bytes = 0
    for piece in pieces:
        if batch and (len(batch) == GET_MANY_CHUNKS_MAX or size_bytes + piece.piece_bytes > GET_MANY_BYTES_MAX):
            yield batch
            batch, size_bytes = [], 0
        batch.append(piece)
        size_bytes += piece.piece_bytes
    if batch:
        yield batch
