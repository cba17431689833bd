"""DegradedReads: computes fragments that no target returns from the other fragments of the chunk.

It works on *stripes*: the same blocks of each fragment. What it computes is checked: a mismatch is an error, never
data. A whole fragment is compared with its hash. For a small read of a large chunk that costs too much, so only its
blocks are computed, and checked with one more fragment. Computed and fetched blocks go to the cache.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

import trio

from shoalfs.base import erasure
from shoalfs.base.checksum import block_count, block_hashes, chunk_hash
from shoalfs.base.errors import ChunkCorrupt, ChunkMissing, ShoalError
from shoalfs.base.fragments import fragment_bytes, fragment_hash
from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.base.limits import BLOCK_BYTES, CHUNK_BYTES_DEFAULT, READAHEAD_STEP_BYTES
from shoalfs.fs.base.backoff import Backoff
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.base.interfaces import Metadata
from shoalfs.fs.chunks.block_cache import Cache, PieceId, Run
from shoalfs.fs.chunks.failed_targets import ANSWERS, FailedTargets
from shoalfs.fs.chunks.placement import Placement
from shoalfs.mds.messages import Extent, Pool, Target

REBUILDS_AT_ONCE_MAX: Final = 4  # rebuilds of one mount; each takes two stripes, and the fragments that it computes
_STRIPE_BYTES: Final = CHUNK_BYTES_DEFAULT  # the size of all data fragments together


class Piece(NamedTuple):
    """What one target stores of a chunk: the whole chunk (``place`` is None), or the fragment at a place."""

    chunk: ChunkId
    place: int | None
    piece_bytes: int
    piece_hash: bytes

    @property
    def id(self) -> PieceId:
        return self.chunk if self.place is None else (self.chunk, self.place)

    @property
    def blocks(self) -> list[tuple[PieceId, int]]:
        """The cache keys of all its blocks."""
        return [(self.id, block) for block in range(-(-self.piece_bytes // BLOCK_BYTES))]


type Ask = Callable[[Target, Piece, int, int], Awaitable[memoryview]]
"""Fetches a range of a piece from a target, verified. Raises ShoalError, which is already recorded and reported."""

type _Found = dict[int, memoryview]  # fragments by place
type _Span = tuple[int, int]  # the bytes [start, end) of a fragment


def fragment(extent: Extent, place: int, data: int) -> Piece:
    """The fragment at a place of the extent's chunk."""
    length = fragment_bytes(extent.chunk_bytes, data)
    return Piece(extent.chunk, place, length, fragment_hash(extent.fragments, place))


class _Chunk(NamedTuple):
    """A chunk that is being read. ``suspects`` are the places that have failed or were late during this read."""

    extent: Extent
    pool: Pool
    suspects: set[int]

    @property
    def whole(self) -> _Span:
        return 0, fragment_bytes(self.extent.chunk_bytes, self.pool.data)

    def stripes(self, start: int, end: int) -> Iterator[_Span]:
        step = block_count(fragment_bytes(_STRIPE_BYTES, self.pool.data)) * BLOCK_BYTES
        return ((at, min(at + step, end)) for at in range(start, end, step))


class DegradedReads:
    def __init__(
        self, metadata: Metadata, cache: Cache, failed: FailedTargets, placement: Callable[[], Placement], ask: Ask
    ) -> None:
        self._metadata = metadata
        self._cache = cache
        self._failed = failed
        self._placement = placement
        self._ask = ask
        self._busy: dict[ChunkId, trio.Event] = {}
        self._slots = trio.CapacityLimiter(REBUILDS_AT_ONCE_MAX)
        self._part_slots = trio.CapacityLimiter(REBUILDS_AT_ONCE_MAX)  # a small read does not queue behind readahead

    async def rebuild(self, extent: Extent, pool: Pool, wanted: Mapping[int, _Span], *, is_ahead: bool) -> _Found:
        """Compute the wanted ranges of fragments, by place, from the chunk's other fragments.

        Waits if another task already rebuilds whole ones of the chunk.

        Raises a target's error if too few fragments are available: at once if the missing ones are lost or corrupt,
        after retries if their targets do not respond. Cancelling it loses nothing.
        """
        chunk, found = _Chunk(extent, pool, set(wanted)), dict[int, memoryview]()
        # From here on, the rest of the chunk costs little more, or a stream will read it anyway.
        large_bytes = min(chunk.whole[1] // 2, READAHEAD_STEP_BYTES if is_ahead else extent.chunk_bytes)
        is_small = all(end - start < large_bytes for start, end in wanted.values())
        if is_small and extent.chunk_bytes > _STRIPE_BYTES and extent.chunk not in self._busy:
            for place, (start, end) in wanted.items():
                if (data := await self._rebuild_part(chunk, place, start, end)) is not None:
                    found[place] = data
        if rest := [place for place in wanted if place not in found]:
            whole = await self._rebuild_once(chunk, rest)
            found |= {place: whole[place][slice(*wanted[place])] for place in rest}
        return found

    async def _rebuild_part(self, chunk: _Chunk, place: int, start: int, end: int) -> memoryview | None:
        """Rebuild the bytes [start, end) of one fragment.

        None: no further fragment confirms the bytes, so only the hash of the whole one can.
        """
        first, parts = start - start % BLOCK_BYTES, []
        async with self._part_slots:
            for stripe in chunk.stripes(first, min(block_count(end) * BLOCK_BYTES, chunk.whole[1])):
                if not (found := self._cached(chunk, [place], stripe)):
                    found, _ = await self._fetch(chunk, stripe, with_spare=True)
                if (data := found.get(place) or _confirmed(found, place, chunk.pool)) is None:
                    return None
                self._cache.put(Run((chunk.extent.chunk, place), stripe[0] // BLOCK_BYTES, data))
                parts.append(data)
        return _joined(parts)[start - first : end - first]

    async def _rebuild_once(self, chunk: _Chunk, wanted: Collection[int]) -> _Found:
        while (busy := self._busy.get(chunk.extent.chunk)) is not None:
            await busy.wait()
        found = self._cached(chunk, wanted, chunk.whole)
        if len(found) == len(wanted):
            return found
        self._busy[chunk.extent.chunk] = done = trio.Event()
        try:
            with Backoff(self._metadata) as pauses:
                return await self._rebuild(chunk, wanted, pauses)
        finally:
            del self._busy[chunk.extent.chunk]
            done.set()

    async def _rebuild(self, chunk: _Chunk, wanted: Collection[int], pauses: Backoff) -> _Found:
        """Compute whole fragments, trying again while targets do not respond.

        It pauses without a slot and without the fragments, so that other chunks can be read meanwhile.
        """
        extent, pool, _ = chunk
        while True:
            stripes: list[_Found] = []
            async with self._slots:
                for stripe in chunk.stripes(*chunk.whole):
                    found, failures = await self._fetch(chunk, stripe, with_spare=False)
                    if len(found) < pool.data:
                        break
                    stripes.append(await trio.to_thread.run_sync(_decoded, found, wanted, pool))
                else:
                    return {place: self._keep(extent, place, [one[place] for one in stripes]) for place in wanted}
            places = set(found)
            found.clear()
            stripes.clear()
            silent = [target for target, error in failures.items() if not isinstance(error, ANSWERS)]
            if silent:
                await self._metadata.refresh_map()
            placement = self._placement()
            group, awaited = placement.group_of(extent.chunk), placement.not_given_up(silent)
            possible = places.union(group.place(one) for one in awaited if one in group.holders) if group else places
            if len(possible) >= pool.data and await pauses.outlast(placement.awaited(silent)):
                continue
            if not placement.may_come_back(silent) or not await pauses.next():
                text = f"chunk {extent.chunk:#x}: only {len(places)} good fragments of the {pool.data} required"
                raise next(iter(failures.values()), ChunkMissing(text))

    def _keep(self, extent: Extent, place: int, parts: list[memoryview]) -> memoryview:
        """Cache a rebuilt fragment. Raises ChunkCorrupt if it does not match its hash."""
        data = _joined(parts)
        if chunk_hash(block_hashes([data])) != fragment_hash(extent.fragments, place):
            raise ChunkCorrupt(
                f"the fragment at position {place} was rebuilt from good fragments and does not match its hash"
            )
        self._cache.put(Run((extent.chunk, place), 0, data))
        return data

    def _cached(self, chunk: _Chunk, places: Collection[int], stripe: _Span) -> _Found:
        found = {place: self._cache.blocks((chunk.extent.chunk, place), *stripe) for place in places}
        return {place: data for place, data in found.items() if data is not None}

    async def _fetch(
        self, chunk: _Chunk, stripe: _Span, *, with_spare: bool
    ) -> tuple[_Found, dict[TargetId, ShoalError]]:
        """The stripe of enough fragments, or of fewer if all targets were asked; and the targets' errors. It asks as
        many at a time as are needed, first those that are likely to respond. ``with_spare``: of one more fragment, and
        only from those."""
        extent, pool, suspects = chunk
        placement, found = self._placement(), self._cached(chunk, range(pool.replicas), stripe)
        avoid = self._failed.now(placement.target)
        holders = placement.fragments(extent.chunk, avoid)
        doubts = {place: (placement.is_doubtful(holders[place][0], avoid), place in suspects) for place in holders}
        places = [place for place in holders if place not in found and not (with_spare and any(doubts[place]))]
        untried = iter(sorted(places, key=doubts.__getitem__))
        failures: dict[TargetId, ShoalError] = {}
        while (lacking := pool.data + with_spare - len(found)) > 0 and (asked := list(islice(untried, lacking))):
            results = await settle_all(
                [partial(self._one, fragment(extent, at, pool.data), stripe, holders[at], failures) for at in asked]
            )
            for place, result in zip(asked, results, strict=True):
                if isinstance(result, ShoalError):
                    suspects.add(place)
                else:
                    found[place] = result
                    self._cache.put(Run((extent.chunk, place), stripe[0] // BLOCK_BYTES, result))
        return found, failures

    async def _one(
        self, piece: Piece, stripe: _Span, targets: list[Target], failures: dict[TargetId, ShoalError]
    ) -> memoryview:
        """Fetch from the first target that has the fragment. Raises the last error."""
        assert targets
        for target in targets:
            try:
                return await self._ask(target, piece, stripe[0], stripe[1] - stripe[0])
            except ShoalError as error:
                failures[target.id] = error
        raise failures[targets[-1].id]


def _joined(parts: list[memoryview]) -> memoryview:
    return parts[0] if len(parts) == 1 else memoryview(b"".join(parts))


def _decoded(found: _Found, wanted: Collection[int], pool: Pool) -> _Found:
    """The stripe at the places ``wanted``, not checked."""
    if lost := [place for place in wanted if place not in found]:
        found = found | dict(zip(lost, erasure.rebuild(found, lost, pool.data, pool.parity), strict=True))
    return {place: found[place] for place in wanted}


def _confirmed(found: _Found, place: int, pool: Pool) -> memoryview | None:
    """The stripe at a place, if two different sets of fragments give the same. Each source changes every byte of a
    result, and with another factor in each set, so one that was wrong before it was hashed does not pass."""
    if len(found) <= pool.data:
        return None
    sources = sorted(found.items())[: pool.data + 1]
    one, other = (_decoded(dict(some), [place], pool)[place] for some in (sources[:-1], sources[1:]))
    return one if bytes(one) == bytes(other) else None
