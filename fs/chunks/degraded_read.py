"""DegradedReads: computes fragments that no target returns from the other fragments of the chunk.

It fetches as many whole fragments as it needs, and compares what it computes with the hash: a mismatch is an error,
never data. Rebuilt and fetched fragments go to the cache for the next reader of the chunk.
"""

from collections.abc import Awaitable, Callable, Collection
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, TypeAlias

import trio

from shoalfs.base import erasure
from shoalfs.base.checksum import block_hashes, chunk_hash
from shoalfs.base.errors import ChunkCorrupt, ChunkMissing, ShoalError
from shoalfs.base.fragments import fragment_bytes, fragment_hash
from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.base.limits import BLOCK_BYTES
from shoalfs.fs.base.backoff import Backoff
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.base.interfaces import Metadata
from shoalfs.fs.chunks.block_cache import Cache, PieceId, Run
from shoalfs.fs.chunks.failed_targets import ANSWERS, FailedTargets
from shoalfs.fs.chunks.placement import Placement
from shoalfs.mds.messages import Extent, Pool, Target

REBUILDS_AT_ONCE_MAX: Final = 4  # of one mount; each takes about twice the size of its chunk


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


Ask: TypeAlias = Callable[[Target, Piece, int, int], Awaitable[memoryview]]
"""Fetches a range of a piece from a target, verified. Raises ShoalError, which is already recorded and reported."""

_Found: TypeAlias = dict[int, bytes | memoryview]


def fragment(extent: Extent, place: int, data: int) -> Piece:
    """The fragment at a place of the extent's chunk."""
    length = fragment_bytes(extent.chunk_bytes, data)
    return Piece(extent.chunk, place, length, fragment_hash(extent.fragments, place))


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

    async def rebuild(self, extent: Extent, pool: Pool, wanted: Collection[int]) -> _Found:
        """The whole fragments at the places ``wanted``, by place. Waits if another task already rebuilds the chunk.

        Raises a target's error if too few fragments are available: at once if the missing ones are lost or corrupt,
        after retries if their targets do not respond. Cancelling it loses nothing.
        """
        while (busy := self._busy.get(extent.chunk)) is not None:
            await busy.wait()
        found = self._cached(extent, pool, wanted)
        if len(found) == len(wanted):
            return found
        self._busy[extent.chunk] = done = trio.Event()
        try:
            with Backoff(self._metadata) as pauses:
                return await self._rebuild(extent, pool, wanted, pauses)
        finally:
            del self._busy[extent.chunk]
            done.set()

    async def _rebuild(self, extent: Extent, pool: Pool, wanted: Collection[int], pauses: Backoff) -> _Found:
        """It pauses without a slot and without the fragments, so that other chunks can be read meanwhile."""
        while True:
            async with self._slots:
                found = self._cached(extent, pool, range(pool.replicas))
                failures = await self._fetch(extent, pool, found, wanted)
                if len(found) >= pool.data:
                    return await self._decode(extent, pool, found, wanted)
            places = set(found)
            found.clear()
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

    async def _decode(self, extent: Extent, pool: Pool, found: _Found, wanted: Collection[int]) -> _Found:
        lost = [place for place in wanted if place not in found]
        rebuilt = await trio.to_thread.run_sync(_decoded, found, lost, pool, extent.fragments)
        found |= rebuilt
        for place, data in rebuilt.items():
            self._cache.put(Run((extent.chunk, place), 0, memoryview(data)))
        return {place: found[place] for place in wanted}

    def _cached(self, extent: Extent, pool: Pool, places: Collection[int]) -> _Found:
        pieces = [fragment(extent, place, pool.data) for place in places]
        whole = {place: self._cache.whole(p.id, p.piece_bytes) for place, p in zip(places, pieces, strict=True)}
        return {place: data for place, data in whole.items() if data is not None}

    async def _fetch(
        self, extent: Extent, pool: Pool, found: _Found, wanted: Collection[int]
    ) -> dict[TargetId, ShoalError]:
        """Fetch missing fragments into ``found``, as many at a time as are needed, until there are enough or all
        targets were asked. Those ``wanted`` have just failed or were late, and come after the others that are likely to
        respond. Returns the targets' errors."""
        placement = self._placement()
        avoid = self._failed.now(placement.target)
        holders = placement.fragments(extent.chunk, avoid)
        places = sorted(holders, key=lambda place: (placement.is_doubtful(holders[place][0], avoid), place in wanted))
        untried = ((place, holders[place]) for place in places if place not in found)
        failures: dict[TargetId, ShoalError] = {}
        while (lacking := pool.data - len(found)) > 0 and (asked := list(islice(untried, lacking))):
            pieces = [fragment(extent, place, pool.data) for place, _ in asked]
            results = await settle_all(
                [
                    partial(self._one, piece, targets, failures)
                    for piece, (_, targets) in zip(pieces, asked, strict=True)
                ]
            )
            for piece, result in zip(pieces, results, strict=True):
                if isinstance(result, memoryview):
                    assert piece.place is not None
                    found[piece.place] = result
                    self._cache.put(Run(piece.id, 0, result))
        return failures

    async def _one(self, piece: Piece, targets: list[Target], failures: dict[TargetId, ShoalError]) -> memoryview:
        """Fetch a whole fragment from the first target that has it. Raises the last error."""
        assert targets
        for target in targets:
            try:
                return await self._ask(target, piece, 0, piece.piece_bytes)
            except ShoalError as error:
                failures[target.id] = error
        raise failures[targets[-1].id]


def _decoded(found: _Found, lost: Collection[int], pool: Pool, fragments: bytes) -> _Found:
    """Rebuild the fragments at the places ``lost``, in a thread. Raises ChunkCorrupt if one does not match its hash."""
    if not lost:
        return {}
    rebuilt: _Found = dict(zip(lost, erasure.rebuild(found, list(lost), pool.data, pool.parity), strict=True))
    for place, data in rebuilt.items():
        if chunk_hash(block_hashes([data])) != fragment_hash(fragments, place):
            raise ChunkCorrupt(
                f"the fragment at position {place} was rebuilt from good fragments and does not match its hash"
            )
    return rebuilt
