"""ChunkWriter: stores payloads as chunks on chunkservers and collects the receipts.

If a group does not store a payload, or one of its targets is full, it is stored in another group as another chunk. The
failed attempt may leave a chunk that no file uses: it is reported to the leader, which deletes it.
So that those stay few, a target that was full gets a chunk before the others of its group do. If
no other group avoids the targets that have failed, the same chunk is sent again, and only to those.

At most ``puts_max`` chunks are being stored at a time for the whole mount, and SMALL_PUTS_IN_FLIGHT_MAX small
ones, which travel together. A batch of small ones (:meth:`ChunkWriter.store_many`) counts as one large chunk, unless it
is larger than that. Rounds (:meth:`ChunkWriter.store_round`) are beside these.
"""

import copy
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import filterfalse
from math import inf
from typing import Final, NamedTuple

import trio

from shoalfs.base.errors import (
    ChunkMissing,
    DeadlineExceeded,
    Overloaded,
    PeerUnreachable,
    PosixError,
    Retry,
    SessionGone,
    ShoalError,
    TargetDown,
    TargetFull,
)
from shoalfs.base.ids import ChunkId, InodeId, PoolId, SessionId, TargetId, chunk_id
from shoalfs.base.limits import (
    CHUNK_BYTES_DEFAULT,
    CLOSED_BYTES_MAX,
    GET_MANY_CHUNK_BYTES_MAX,
    GET_MANY_CHUNKS_MAX,
    KIB,
    PUT_MANY_BYTES_MAX,
)
from shoalfs.chunkserver.client.messages import Put, PutChunk
from shoalfs.fs.base.backoff import Backoff
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.base.interfaces import Chunks, Metadata, Stored
from shoalfs.fs.base.memory import PUTS_IN_FLIGHT_MIN
from shoalfs.fs.chunks.bad_replica_reports import BadReplicaReports
from shoalfs.fs.chunks.batch_parts import BatchParts
from shoalfs.fs.chunks.block_cache import WRITTEN_SHARE, Cache, Run
from shoalfs.fs.chunks.chunk_sizes import turn_of
from shoalfs.fs.chunks.encoding import Pieces, hash_chunks, prepare
from shoalfs.fs.chunks.failed_targets import FailedTargets
from shoalfs.fs.chunks.placement import Placement
from shoalfs.fs.chunks.refused_chunks import Discards
from shoalfs.fs.chunks.replication import Copies, Outcome, Replication, Replicator
from shoalfs.fs.chunks.room_waits import RoomWaits
from shoalfs.fs.chunks.slowness import Done
from shoalfs.fs.chunks.sync_round import sync_once
from shoalfs.fs.chunks.write_load import LOOK_S, Owed, WriteLoad
from shoalfs.mds.messages import OBJECT_STORE, Inode, PlacementGroup, Receipt, Target, TargetState
from shoalfs.transport.waiting import Lock

STORE_ATTEMPTS_MAX: Final = 32  # groups tried for one chunk, with pauses if targets do not answer
SMALL_PUTS_IN_FLIGHT_MAX: Final = 128
LONG_BATCHES_IN_FLIGHT_MAX: Final = 4  # batches that are larger than a default chunk

# With more attempts, each chunk in the queue would wait its full time, one after the other.
_ATTEMPTS_IN_OUTAGE: Final = 3
_OUTAGE_S: Final = 5.0  # an outage lasts so long after a chunk was given up, unless its pool stores another one
_LOOK_S_MAX: Final = 1.0  # the pause between two looks of a chunk that has waited long for room
_AWAY: Final = (PeerUnreachable, DeadlineExceeded, TargetDown, Overloaded)
_NO_CHUNK: Final = ChunkId(0)
_CACHED_BYTES_MIN: Final = 4 * KIB  # the cache does not count what it takes to keep track of a chunk
_PASSING: Final = (PeerUnreachable, DeadlineExceeded, TargetDown)


class PartialChunk(NamedTuple):
    """A chunk that too few targets have stored, so that the next attempt need not send it to those again.

    ``errors`` are those of the other targets. ``session`` has reserved its number.
    """

    chunk: ChunkId
    session: SessionId
    receipts: tuple[Receipt, ...]
    errors: Sequence[ShoalError]

    def rest(self, placement: Placement, chosen: PlacementGroup, need: int) -> list[tuple[int, Target]]:
        """The targets that can complete it, with their places. None if a new chunk in the ``chosen`` group is better:
        that avoids the targets which have failed, or a receipt has become stale."""
        group, holders = (
            placement.group_of(self.chunk),
            {receipt.target: receipt.target_epoch for receipt in self.receipts},
        )
        if group is None or not holders or not all(isinstance(error, _PASSING) for error in self.errors):
            return []
        members = placement.targets(group)
        if not holders.items() <= {(target.id, target.epoch) for _, target in members}:
            return []
        rest = [(place, target) for place, target in members if target.id not in holders]
        return rest if len(holders) + sum(target.id in chosen.targets for _, target in rest) >= need else []


class Write(NamedTuple):
    """The payload of one chunk, and where it belongs. ``is_cached`` False: the caller keeps the bytes for readers."""

    inode: Inode
    offset_bytes: int
    payload: Sequence[memoryview]
    is_cached: bool = True


Ended = Callable[[Stored | ShoalError], None]


@dataclass(slots=True)
class _InRound:
    """A chunk in :meth:`ChunkWriter.store_round`. Without ``targets`` it is not placed."""

    write: Write
    ended: Ended
    pieces: Pieces | None = None
    chunk: ChunkId = _NO_CHUNK
    targets: Sequence[Target] = ()
    owed: Owed | None = None
    outcomes: dict[TargetId, Outcome] = field(default_factory=dict)
    begun: PartialChunk | None = None

    def put(self, target: TargetId) -> Put:
        assert self.pieces is not None
        inode, offset_bytes, payload, _ = self.write
        return PutChunk(target, self.chunk, inode.ino, offset_bytes, self.pieces.chunk_hash, False), payload


class ChunkWriter:
    """Chooses a placement group for each new chunk, and stores the chunk on its targets.

    ``cache``, if there is one, gets the chunks of small files. ``natively``: native threads hash them.
    """

    def __init__(
        self,
        metadata: Metadata,
        chunks: Chunks,
        bad: BadReplicaReports,
        counters: Counter[str],
        replication: Replication = "fanout",
        cache: Cache | None = None,
        *,
        natively: bool = False,
        puts_max: int = PUTS_IN_FLIGHT_MIN,
    ) -> None:
        self.puts_max = puts_max
        self.held_back = 0  # chunks that wait until their servers have room
        self._cache = cache
        self._natively = natively
        self._fans_out = replication == "fanout"
        self._metadata = metadata
        self._bad = bad
        self._chunks = chunks
        self._counters = counters
        self._replicator = Replicator(chunks, replication, counters)
        # For each pool, because chunks keep their slots while they wait for its servers.
        self._slots = defaultdict[PoolId, Lock](lambda: Lock(puts_max))
        self._small_slots = defaultdict[PoolId, Lock](lambda: Lock(SMALL_PUTS_IN_FLIGHT_MAX))
        self._long_slots = Lock(LONG_BATCHES_IN_FLIGHT_MAX)
        self._parts_under_way = 0  # parts of batches
        # When the outage of each pool ends; inf: a mount is waiting for its servers.
        self._outages: dict[int, float] = {}
        self._failed = FailedTargets()
        self._full = FailedTargets()
        self._was_full: set[TargetId] = set()  # a target stays here until it has stored a chunk again
        self._is_promised = False
        self.room = RoomWaits(metadata, self._full.clear)
        self.discards = Discards(metadata)  # the owner runs it
        self._placement = Placement(metadata.map)
        self._loads: defaultdict[PoolId, WriteLoad] = defaultdict(WriteLoad)
        self._batch_parts: dict[PoolId, BatchParts] = {}

    @cached_property
    def in_reserves(self) -> ChunkWriter:
        """A writer of promised bytes (`fs/data/reservation.py`). For it a target is full only with its reserve."""
        writer = copy.copy(self)
        writer._is_promised, writer._full, writer._was_full = True, FailedTargets(), set()
        writer.room = RoomWaits(self._metadata, writer._full.clear, in_reserves=True)
        return writer

    @property
    def is_storing(self) -> bool:
        """Whether a chunk waits for its targets."""
        every = (*self._slots.values(), *self._small_slots.values(), self._long_slots)
        return any(slots.free < slots.places for slots in every)

    def can_store(self, pool: PoolId) -> bool:
        """Whether a chunk can be stored without waiting for servers that are away, as far as this mount knows.

        It is always True for clients that do not wait for servers.
        """
        if not self._metadata.outages.is_hard:
            return True
        placement = self._current()
        return self._outages.get(pool) != inf and (pool in placement.writable or not placement.knows(pool))

    async def min_ack(self, pool: PoolId) -> int:
        """Receipts that a commit needs for each chunk of ``pool``. Fetches the cluster map if the pool is unknown.
        Raises TargetDown if there is no such pool."""
        if not self._current().knows(pool):
            await self._metadata.refresh_map()
        return self._current().min_ack(pool)

    def take_done(self) -> list[Done]:
        """What the targets have stored since the last call."""
        return [done for load in self._loads.values() for done in load.take_done()]

    def committed(self, stored: Stored) -> None:
        """Report the targets that lack a chunk which was just linked, so that they fetch it before an inventory."""
        if len(members := self._current().members(stored.chunk)) > len(stored.receipts):
            for target in set(members).difference(stored.holders):
                self._bad.note(target, stored.chunk, ChunkMissing())

    async def store(
        self,
        inode: Inode,
        offset_bytes: int,
        payload: Sequence[memoryview],
        *,
        durable: bool,
        begun: PartialChunk | None = None,
    ) -> Stored:
        """Store ``payload`` as one chunk of this file, on at least ``min_ack`` targets.

        Raises PosixError(ENOSPC) when every group has a full target, and an error of the last attempt when no group
        stores it for other reasons. A mount waits instead while targets are away that could store it, and raises
        SessionGone if its session ends meanwhile. Cancelled: some targets may have the chunk; no file will use it.
        """
        slots = (self._small_slots if sum(map(len, payload)) <= GET_MANY_CHUNK_BYTES_MAX else self._slots)[inode.pool]
        async with slots:
            return await self._store(Write(inode, offset_bytes, payload), None, begun, durable=durable)

    async def _store(
        self,
        write: Write,
        pieces: Pieces | None,
        begun: PartialChunk | None = None,
        *,
        durable: bool,
        waits: bool = True,
    ) -> Stored:
        """Hash the payload, and try placement groups until one has stored it. The caller has a slot.

        ``pieces`` are the encoded payload, if that is known. ``begun`` is what an earlier attempt has stored. Unless it
        ``waits``, an outage is left to the file's commit, because chunks of other pools queue behind this one.
        """
        inode, offset_bytes, payload, _ = write
        index = turn_of(inode.chunk_bytes, offset_bytes, sum(map(len, payload)))
        session, attempts = self._metadata.session, 0
        errors: list[ShoalError] = []
        with Backoff(self._metadata) as pauses, self.discards.afterwards() as unused:
            unused.update(receipt.chunk for receipt in (begun.receipts if begun else ()))
            while attempts < STORE_ATTEMPTS_MAX:
                if not (waits or self.can_store(inode.pool)):
                    raise TargetDown(f"pool {inode.pool} lacks servers")
                try:
                    if pieces is None:
                        if self._was_full or not self._current().knows(inode.pool):
                            await self._group(inode.pool, inode.ino, index)  # a full pool is not worth the hashing
                        pieces = await prepare(payload, self._placement.pool(inode.pool), natively=self._natively)
                    size_bytes = sum(map(len, pieces.at(0)[0]))
                    begun, members, owed = await self._begin(inode, index, size_bytes, begun)
                except TargetDown as error:  # all chunkservers may just be starting
                    errors = [error]
                else:
                    with owed:
                        chunk, need = begun.chunk, self._placement.pool(inode.pool).min_ack
                        lacking = need - len(begun.receipts)
                        copies = Copies(
                            chunk, inode.ino, offset_bytes, pieces, durable, lacking, owed, self._is_promised
                        )
                        receipts, errors = await self._put(members, copies)
                    receipts = begun.receipts + receipts
                    if _is_stored(receipts, errors, need):
                        self._outages.pop(inode.pool, None)
                        self._keep(chunk, offset_bytes, pieces)
                        unused.discard(chunk)
                        return Stored(chunk, pieces.chunk_hash, receipts, pieces.fragments)
                    begun = begun._replace(receipts=receipts, errors=errors)
                    unused.update(receipt.chunk for receipt in receipts)
                attempts = 0 if await self._recover(inode.pool, errors, pauses) else attempts + 1
                if not attempts and self._metadata.session != session:
                    raise SessionGone
                if attempts >= _ATTEMPTS_IN_OUTAGE and trio.current_time() < self._outages.get(inode.pool, -inf) < inf:
                    break
        if not any(isinstance(error, TargetFull) for error in errors):
            self._outages[inode.pool] = trio.current_time() + _OUTAGE_S
        raise errors[0] if errors else TargetDown("too few targets answered for min_ack")

    async def _begin(
        self, inode: Inode, index: int, size_bytes: int, begun: PartialChunk | None
    ) -> tuple[PartialChunk, list[tuple[int, Target]], Owed]:
        """Choose the chunk number and the targets of the next attempt. Raises as :meth:`_group`."""
        if begun is not None and begun.session == self._metadata.session:
            chosen, placement = await self._group(inode.pool, inode.ino, index), self._current()
            if rest := begun.rest(placement, chosen, placement.min_ack(inode.pool)):
                return begun, rest, Owed(self._loads[inode.pool], [target for _, target in rest], size_bytes)
        sequence, session = await self._metadata.chunk_sequence(), self._metadata.session
        group, owed = await self._admit(inode.pool, inode.ino, index, size_bytes)
        return PartialChunk(chunk_id(group.id, sequence), session, (), ()), self._placement.targets(group), owed

    async def store_round(self, writes: Sequence[tuple[Write, Ended]]) -> None:
        """As :meth:`store` without a sync, for large chunks of one pool. They are hashed together, and those for the
        same target share a request. A chunk for which the servers have no room, or that this has not stored, is stored
        by itself, with the usual retries. The caller bounds how many are in rounds."""
        each, pool = [_InRound(*one) for one in writes], writes[0][0].inode.pool
        by_target: dict[TargetId, tuple[Target, list[_InRound]]] = {}
        with ExitStack() as owing:
            placement = self._current()
            if len(each) > 1 and self._fans_out and placement.knows(pool) and placement.pool(pool).data == 1:
                with suppress(ShoalError):  # each chunk meets the error again below
                    await self._place(each, owing)
            async with trio.open_nursery() as nursery:
                for one in each:
                    if not one.targets:
                        nursery.start_soon(self._store_alone, one)
                    for target in one.targets:
                        by_target.setdefault(target.id, (target, []))[1].append(one)
                await settle_all([partial(self._put_round, nursery, *share) for share in by_target.values()])

    async def _place(self, each: Sequence[_InRound], owing: ExitStack) -> None:
        """Assign targets to each chunk whose placement group has room for it now."""
        pool = self._current().pool(each[0].write.inode.pool)
        digests = await hash_chunks([one.write.payload for one in each], natively=self._natively)
        sequences = [await self._metadata.chunk_sequence() for _ in each]
        for one, digest, sequence in zip(each, digests, sequences, strict=True):
            inode, offset_bytes, payload, _ = one.write
            size_bytes = sum(map(len, payload))
            one.pieces = Pieces(digest, b"", ((payload, digest),), pool, size_bytes)
            index = turn_of(inode.chunk_bytes, offset_bytes, size_bytes)
            group, targets, busy, is_rerouted = await self._choose(pool.id, inode.ino, index, size_bytes)
            if busy is None and targets[0].media != OBJECT_STORE and self._was_full.isdisjoint(group.targets):
                if is_rerouted:
                    self._counters["puts_rerouted"] += 1
                one.chunk, one.targets = chunk_id(group.id, sequence), targets
                one.owed = owing.enter_context(Owed(self._loads[pool.id], targets, size_bytes))

    async def _put_round(self, nursery: trio.Nursery, target: Target, own: Sequence[_InRound]) -> None:
        """Send these chunks to the target, and end those for which it is the last to answer."""
        session = self._metadata.session
        try:
            outcomes = await self._chunks.put_many(target, [one.put(target.id) for one in own])
        except ShoalError as error:
            outcomes = [error] * len(own)
        for one, outcome in zip(own, outcomes, strict=True):
            assert one.owed is not None and one.pieces is not None  # noqa: PT018 - it was placed
            one.owed.end(target.id, is_stored=isinstance(outcome, Receipt))
            one.outcomes[target.id] = outcome
            if len(one.outcomes) < len(one.targets):
                continue
            answers = [one.outcomes[member.id] for member in one.targets]
            receipts = tuple([answer for answer in answers if isinstance(answer, Receipt)])
            errors = self._note_errors(one.targets, answers) if len(receipts) < len(answers) else []
            if _is_stored(receipts, errors, one.pieces.pool.min_ack):
                self._outages.pop(one.pieces.pool.id, None)
                self._keep(one.chunk, one.write.offset_bytes, one.pieces)
                self._counters["chunks_stored_together"] += 1
                one.ended(Stored(one.chunk, one.pieces.chunk_hash, receipts))
            else:
                one.begun = PartialChunk(one.chunk, session, receipts, errors)
                nursery.start_soon(self._store_alone, one)

    async def _store_alone(self, one: _InRound) -> None:
        """Store one chunk of a round by itself, with the usual retries, and report the result."""
        try:
            async with self._slots[one.write.inode.pool]:
                result: Stored | ShoalError = await self._store(
                    one.write, one.pieces, one.begun, durable=False, waits=False
                )
        except ShoalError as error:
            result = error
        one.ended(result)

    async def store_many(self, writes: Sequence[Write]) -> list[Stored | ShoalError]:
        """As :meth:`store` for each, durably and all at once. Small chunks go in batches, which are split among the
        servers: each part has one group, and one request and one sync on each of its targets. What a batch has not
        stored is stored by itself, with the usual retries."""
        if len(writes) == 1:
            try:
                return [await self.store(*writes[0][:3], durable=True)]
            except ShoalError as error:
                return [error]
        results: dict[int, Stored | ShoalError] = {}
        begun: dict[int, PartialChunk] = {}

        async def store_part(part: Mapping[int, Write]) -> None:
            self._parts_under_way += 1
            try:
                results.update(await self._store_together(part, begun))
            finally:
                self._parts_under_way -= 1

        async def store_batch(batch: dict[int, Write]) -> None:
            if len(batch) > 1:
                with suppress(ShoalError):  # each chunk meets the error again below
                    is_long = sum([len(part) for one in batch.values() for part in one.payload]) > CHUNK_BYTES_DEFAULT
                    async with self._long_slots if is_long else self._slots[next(iter(batch.values())).inode.pool]:
                        await settle_all([partial(store_part, part) for part in self._parts(batch)])
                if (first := next(iter(batch))) in results:
                    self._outages.pop(batch[first].inode.pool, None)
            left = {at: partial(self.store, *one[:3], durable=True) for at, one in batch.items() if at not in results}
            left |= {at: partial(left[at], begun=begun[at]) for at in left.keys() & begun.keys()}
            results.update(zip(left, await settle_all([*left.values()]), strict=True))

        await settle_all([partial(store_batch, batch) for batch in _batches(writes)])
        return [results[at] for at in range(len(writes))]

    def _parts(self, batch: Mapping[int, Write]) -> Collection[Mapping[int, Write]]:
        """Split a batch among the servers. Raises TargetDown if the map does not have the pool."""
        first = next(iter(batch.values())).inode
        if first.pool not in self._batch_parts:
            self._batch_parts[first.pool] = BatchParts(first.pool, first.ino, self._loads[first.pool])
        sizes_bytes = [sum(map(len, write.payload)) for write in batch.values()]
        parts: dict[int, dict[int, Write]] = {}
        for at, part in zip(batch, self._batch_parts[first.pool].split(self._current(), sizes_bytes), strict=True):
            parts.setdefault(part, {})[at] = batch[at]
        return parts.values()

    async def _store_together(self, batch: Mapping[int, Write], begun: dict[int, PartialChunk]) -> dict[int, Stored]:
        """Try once to store the batch, and return the stored chunks.

        There are none if they need fragments or a chain, or a target was full. Chunks that were sent in vain are put
        into ``begun``.
        """
        first = next(iter(batch.values()))
        pool = self._current().pool(first.inode.pool)
        if pool.data > 1 or not self._fans_out:
            return {}
        digests = await hash_chunks([write.payload for write in batch.values()], natively=self._natively)
        size_bytes = sum([len(part) for write in batch.values() for part in write.payload])
        session, sequences = self._metadata.session, [await self._metadata.chunk_sequence() for _ in batch]
        parts = self._batch_parts[pool.id]
        group, owed = await self._admit(pool.id, parts.ino, parts.take_turn(self._current(), size_bytes), size_bytes)
        chunks = [chunk_id(group.id, sequence) for sequence in sequences]

        async def put(target: Target) -> list[Outcome]:
            puts = [
                (PutChunk(target.id, chunk, inode.ino, offset_bytes, digest, durable=True), payload)
                for chunk, digest, (inode, offset_bytes, payload, _) in zip(
                    chunks, digests, batch.values(), strict=True
                )
            ]
            outcomes = await self._chunks.put_many(target, puts)
            owed.end(target.id, is_stored=isinstance(outcomes[0], Receipt))
            return outcomes

        with owed:
            if not self._was_full.isdisjoint(group.targets):
                return {}
            targets = [target for _, target in self._current().targets(group)]
            answers = await settle_all([partial(put, target) for target in targets])
        by_target = [[one] * len(batch) if isinstance(one, ShoalError) else one for one in answers]
        stored, need = {}, self._current().min_ack(pool.id)
        for (at, write), chunk, digest, *outcomes in zip(batch.items(), chunks, digests, *by_target, strict=True):
            receipts = tuple([outcome for outcome in outcomes if isinstance(outcome, Receipt)])
            errors = self._note_errors(targets, outcomes) if len(receipts) < len(outcomes) else ()
            if _is_stored(receipts, errors, need):
                stored[at] = Stored(chunk, digest, receipts)
                if write.is_cached:
                    pieces = Pieces(digest, b"", ((write.payload, digest),), pool, sum(map(len, write.payload)))
                    self._keep(chunk, write.offset_bytes, pieces)
            else:
                begun[at] = PartialChunk(chunk, session, receipts, errors)
        self._counters["chunks_stored_together"] += len(stored)
        return stored

    def cache(self, stored: Stored, data: bytes) -> None:
        """Cache the chunk of a write without ``is_cached`` after all. Fragments are cached in any case."""
        if self._cache is not None and not stored.fragments and (stored.chunk, 0) not in self._cache:
            self._cache.put_written(Run(stored.chunk, 0, memoryview(data)))

    def _keep(self, chunk: ChunkId, offset_bytes: int, pieces: Pieces) -> None:
        """Cache the written chunk of a small file.

        The kernel keeps the pages of larger files (`fs/fuse/written_pages.py`), but none that two writes share. So the
        beginning of such a file is cached too, if it came in small writes, as from tar(1).
        """
        if self._cache is None or pieces.chunk_bytes < _CACHED_BYTES_MIN:
            return
        end_bytes = offset_bytes + pieces.chunk_bytes
        is_beginning = end_bytes <= self._cache.limit_bytes // WRITTEN_SHARE // 2
        if end_bytes > CLOSED_BYTES_MAX and not (is_beginning and _is_of_small_writes(pieces)):
            return
        for place, (payload, _) in enumerate(pieces.each[: pieces.pool.data]):
            piece = (chunk, place) if pieces.fragments else chunk
            self._cache.put_written(Run(piece, 0, memoryview(_joined(payload))))

    async def sync(
        self, held: Mapping[ChunkId, Collection[TargetId]], need: Mapping[ChunkId, int]
    ) -> dict[ChunkId, tuple[Receipt, ...]]:
        """Write chunks to the disks of the targets that hold them. Returns the durable receipts of each chunk: fewer
        than it ``need``s if targets have lost it, or do not respond for as long as they count as up. Raises no error of
        a target."""
        receipts: dict[ChunkId, tuple[Receipt, ...]] = dict.fromkeys(held, ())
        pauses = Backoff(self._metadata)
        lacking = held
        while lacking:
            unanswered = await sync_once(self._chunks, self._current(), self._counters, lacking, receipts)
            lacking = {chunk: held[chunk] for chunk in held if len(receipts[chunk]) < need[chunk]}
            if not lacking or not unanswered:
                break
            await self._metadata.refresh_map()
            if not self._current().may_come_back(unanswered) or not await pauses.next():
                break
        return receipts

    async def make_durable(self, chunks: Sequence[Stored]) -> list[Stored | None]:
        """As :meth:`sync`, for chunks of any files that were stored without. Returns each with its new receipts, or
        None if it is on too few disks and has to be stored again."""
        pools = {one.chunk: self._current().pool_of(one.chunk) for one in chunks}
        need = {chunk: pool.min_ack for chunk, pool in pools.items() if pool is not None}
        receipts = await self.sync({one.chunk: one.holders for one in chunks if one.chunk in need}, need)
        synced = {chunk for chunk, count in need.items() if len(receipts[chunk]) >= count}
        return [one._replace(receipts=receipts[one.chunk]) if one.chunk in synced else None for one in chunks]

    async def sync_foreign(self, chunks: Collection[ChunkId]) -> set[ChunkId]:
        """Sync chunks that other clients stored, on all targets that are not down. Returns those that cannot be read
        from disks afterwards. Fewer copies than ``min_ack`` are no error: the chunks may be years old, and one failed
        disk must not fail the check of every file that it has a part of."""
        if any(self._current().pool_of(chunk) is None for chunk in chunks):
            await self._metadata.refresh_map()
        placement = self._current()
        hot = {chunk for chunk in chunks if placement.cold_target(chunk) is None}  # moves store them durably
        pools = {chunk: pool for chunk in hot if (pool := placement.pool_of(chunk)) is not None}
        silent = (TargetState.DOWN, TargetState.OUT)
        held = {chunk: [t.id for t in placement.replicas(chunk, 0, ()) if t.state not in silent] for chunk in pools}
        receipts = await self.sync(held, {chunk: pool.min_ack for chunk, pool in pools.items()})
        short = {chunk: pool.data for chunk, pool in pools.items() if len(receipts[chunk]) < pool.data}
        if short:  # this client's map may be behind
            await self._metadata.refresh_map()
            receipts |= await self.sync({chunk: self._current().holders(chunk) for chunk in short}, short)
        if short and self._metadata.outages.is_hard:
            await self._sync_when_back(short, receipts)
        return hot - {chunk for chunk, pool in pools.items() if len(receipts[chunk]) >= pool.data}

    async def _sync_when_back(self, need: Mapping[ChunkId, int], receipts: dict[ChunkId, tuple[Receipt, ...]]) -> None:
        """Repeat the syncs while a chunk lacks receipts and one of its targets is away."""
        silent: Collection[TargetId] | None = None
        with Backoff(self._metadata) as pauses:
            while short := {one: self._current().holders(one) for one in need if len(receipts[one]) < need[one]}:
                if silent is not None and not await pauses.outlast(self._current().awaited(silent)):
                    return
                silent = await sync_once(self._chunks, self._current(), self._counters, short, receipts)

    def _current(self) -> Placement:
        """Return the placement for the newest cluster map."""
        if self._placement.epoch != self._metadata.map.epoch:
            self._placement = Placement(self._metadata.map, self._placement)
        return self._placement

    async def _group(self, pool: PoolId, ino: InodeId, index: int) -> PlacementGroup:
        """Choose a group that may take the chunk. Raises PosixError(ENOSPC), TargetDown."""
        for refreshed in (False, True):
            if refreshed:
                await self._metadata.refresh_map()
            placement = self._current()
            full, failed = self._full.now(placement.target), self._failed.now(placement.target)
            group = placement.choose(pool, ino, index, full, failed)
            if group is not None:
                return group
        if full:
            raise PosixError(TargetFull.errno)
        raise TargetDown(f"no placement group of pool {pool} has enough targets that are up")

    async def _admit(self, pool: PoolId, ino: InodeId, index: int, size_bytes: int) -> tuple[PlacementGroup, Owed]:
        """Return the group of :meth:`_choose` once its servers have room, which comes with their answers or timeouts.

        After a failure no chunk waits, or all would meet their timeouts one after the other. Raises as :meth:`_group`.
        """
        load, began_s = self._loads[pool], trio.current_time()
        while True:
            group, targets, busy, is_rerouted = await self._choose(pool, ino, index, size_bytes)
            if (
                busy is None
                or load.may_overtake(targets, size_bytes)
                or any(target in self._failed.now(self._current().target) for target in group.targets)
            ):
                if is_rerouted:
                    self._counters["puts_rerouted"] += 1
                return group, Owed(None if targets[0].media == OBJECT_STORE else load, targets, size_bytes)
            self.held_back += 1
            try:
                now_s = trio.current_time()
                await load.wait_for_answer(busy, now_s + min(LOOK_S + (now_s - began_s) / 4, _LOOK_S_MAX))
            finally:
                self.held_back -= 1

    async def _choose(
        self, pool: PoolId, ino: InodeId, index: int, size_bytes: int
    ) -> tuple[PlacementGroup, list[Target], Target | None, bool]:
        """The group whose turn it is; or the least busy of the next ones, if it has a slow member. Returns it with its
        targets, the first of them that has no room, and whether it is another. Raises as :meth:`_group`."""
        group, placement, load = await self._group(pool, ino, index), self._placement, self._loads[pool]
        targets, is_rerouted = [target for _, target in placement.targets(group)], False
        if targets[0].media == OBJECT_STORE or len(placement.takers[pool]) <= len(group.targets):  # there is no choice
            return group, targets, next(filterfalse(load.is_in_time, targets), None), False
        if not (slow := load.slow(placement.takers[pool])).isdisjoint(group.targets):
            avoid = {*slow, *self._full.now(placement.target), *self._failed.now(placement.target)}
            others = {
                one: [t for _, t in placement.targets(one)] for one in placement.instead_of(group, ino, index, avoid)
            }
            if is_rerouted := bool(others):
                group, targets = min(others.items(), key=lambda other: sum(map(load.owed_bytes, other[1])))
        if placement.servers[pool] <= len(targets):
            return group, targets, next(filterfalse(load.is_in_time, targets), None), is_rerouted
        # Batches need the windows of large chunks. With a smaller one, a chunk beside them would never find room.
        has_room = partial(
            load.has_room, size_bytes=max(size_bytes, CHUNK_BYTES_DEFAULT if self._parts_under_way else 0)
        )
        return group, targets, next(filterfalse(has_room, targets), None), is_rerouted

    async def _put(
        self, members: list[tuple[int, Target]], copies: Copies
    ) -> tuple[tuple[Receipt, ...], list[ShoalError]]:
        """Store one chunk on these targets. Returns receipts and errors."""
        if failed := self._failed.now(self._placement.target):
            # Failed targets come last in a chain, where no other target waits for them.
            members = sorted(members, key=lambda member: member[1].id in failed)
        if self._was_full and (first := [member for member in members if member[1].id in self._was_full]):
            outcomes = await self._replicator.store(copies, first)
            others = [] if TargetFull in map(type, outcomes) else [member for member in members if member not in first]
            members, outcomes = first + others, outcomes + await self._replicator.store(copies, others)
        else:
            outcomes = await self._replicator.store(copies, members)
        errors = self._note_errors([target for _, target in members], outcomes)
        return tuple([outcome for outcome in outcomes if isinstance(outcome, Receipt)]), errors

    def _note_errors(self, targets: Sequence[Target], outcomes: Sequence[Outcome]) -> list[ShoalError]:
        """Remember which targets are full or have failed. Returns their errors."""
        errors: list[ShoalError] = []
        for target, outcome in zip(targets, outcomes, strict=True):
            (self._was_full.add if isinstance(outcome, TargetFull) else self._was_full.discard)(target.id)
            if isinstance(outcome, ShoalError):
                (self._full if isinstance(outcome, TargetFull) else self._failed).add(target)
                errors.append(outcome)
        self._counters["puts_failed"] += len(errors)
        return errors

    async def _recover(self, pool: PoolId, errors: list[ShoalError], pauses: Backoff) -> bool:
        """Prepare for an attempt with another group. Returns whether this client waits for the targets that are away,
        so that the last attempt does not count. Raises an error that no other group can fix.

        A target that does not respond may be restarting: while the metadata service counts it as up, this pauses.
        """
        for error in errors:
            if error.retry is Retry.NEVER:
                raise error
        if any(error.retry is Retry.REFRESH for error in errors):
            await self._metadata.refresh_map()
        if self._metadata.outages.is_hard and all(isinstance(error, _AWAY) for error in errors):
            placement = self._current()
            failed, is_busy = self._failed.now(placement.target), all(isinstance(one, Overloaded) for one in errors)
            if not (is_busy or placement.has_group(pool, failed)):
                self._outages[pool] = inf
            if await pauses.outlast(placement.awaited_by_pool(pool, failed)):
                return True
        if all(error.retry is not Retry.REFRESH or isinstance(error, TargetDown) for error in errors):
            await pauses.next()
        return False


def _is_stored(receipts: Sequence[Receipt], errors: Sequence[ShoalError], need: int) -> bool:
    """Whether a chunk has enough receipts, and met no full target: that one would stay without its copy."""
    return len(receipts) >= need and not (errors and any(isinstance(error, TargetFull) for error in errors))


def _batches(writes: Sequence[Write]) -> Iterator[dict[int, Write]]:
    """Group writes into requests, each by its position in ``writes``. A large write is alone."""
    filling: dict[PoolId, tuple[dict[int, Write], int]] = {}
    for at, write in enumerate(writes):
        size_bytes = sum(map(len, write.payload))
        if size_bytes > GET_MANY_CHUNK_BYTES_MAX:
            yield {at: write}
            continue
        batch, batch_bytes = filling.get(write.inode.pool) or ({}, 0)
        if len(batch) == GET_MANY_CHUNKS_MAX or batch_bytes + size_bytes > PUT_MANY_BYTES_MAX:
            yield batch
            batch, batch_bytes = {}, 0
        batch[at] = write
        filling[write.inode.pool] = batch, batch_bytes + size_bytes
    yield from (batch for batch, _ in filling.values())


def _is_of_small_writes(pieces: Pieces) -> bool:
    """Whether most of the chunk came in small writes.

    Only these are gathered in bytearrays (`fs/data/dirty_ranges.py`, `fs/native/write/runs.c`).
    """
    gathered_bytes = sum([len(view) for view in pieces.each[0][0] if isinstance(view.obj, bytearray)])
    return not pieces.fragments and 2 * gathered_bytes > pieces.chunk_bytes


def _joined(payload: Sequence[memoryview]) -> bytes:
    """The payload as one buffer that holds nothing else. A file that was written with one call is not copied."""
    whole = payload[0].obj
    return (
        whole if len(payload) == 1 and isinstance(whole, bytes) and len(whole) == len(payload[0]) else b"".join(payload)
    )
