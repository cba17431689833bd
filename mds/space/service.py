"""SpaceService: answers writers that have found no room, and runs early deletion, compaction and the census."""

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ChunkId, PoolId, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import Clock
from shoalfs.mds.leader.group_commit import GroupCommit
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.admin import PoolUsage
from shoalfs.mds.messages.space import GET_ROOM, LIST_NEEDED, MAKE_ROOM, GetRoom, MakeRoom, PossibleRoom, RoomOutlook
from shoalfs.mds.model.store_format import load_applied
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import deletion_guard
from shoalfs.mds.space.census import PAGE_ROWS, Census, Rows, find_candidates
from shoalfs.mds.space.compaction import Compaction
from shoalfs.mds.space.preallocations import Preallocations
from shoalfs.mds.space.reclaim import Reclaim
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.txn import BulkTxn, ReadTxn
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.service import Call, Service

log = logging.getLogger("shoal.mds.space")

CENSUS_ROWS_PER_S: Final = 5_000
CENSUS_DELAY_MS_MAX: Final = 60_000  # from the end of one to the next, while the log never pauses

_HURRIED_ROWS: Final = 10_000
_REST_S: Final = 1.0
_PRESSED_REST_S: Final = 0.1
_STEP_REST_S: Final = 0.02  # between two steps through the garbage
_REST_S_PER_SESSION: Final = 0.002  # asking one takes a tenth of that
_ASK_MS: Final = 2_000
_BATCH_CHUNKS: Final = 2_000


@dataclass
class _Leadership:
    term: int
    reclaim: Reclaim
    compaction: Compaction
    census: Census | None = None  # the last complete one
    counted_index: int = -1  # of the log, when that began
    seen_index: int = -1  # of the log, at the last look
    census_due_ms: int = 0  # then the next one begins without a pause in the log


class SpaceService:
    """The leader's service for the space of pools.

    ``lead`` returns when this node may answer. ``term`` returns the term in which it leads, or 0.
    """

    def __init__(
        self,
        store: LmdbStore,
        state: LeaderState,
        clock: Clock,
        lead: Callable[[], Awaitable[None]],
        term: Callable[[], int],
        service: Service,
    ) -> None:
        self._store = store
        self._state = state
        self._clock = clock
        self._lead = lead
        self._term = term
        self._last: _Leadership | None = None
        # This service is built on the leader's state, and `mds/leader/service.py` calls it through that.
        state.on_mutated = self._note_mutated
        state.pool_usage = self._pool_usage
        service.add(MAKE_ROOM, self._make_room)
        service.add(GET_ROOM, self._get_room)

    def _note_mutated(self, request: m.Mutate, outcomes: list[m.Outcome]) -> None:
        """Make the files that a mutation has changed candidates for compaction."""
        self._now().compaction.candidates.applied(request, outcomes, self._clock.now_ms())

    def _now(self) -> _Leadership:
        if self._last is None or self._last.term != self._state.term:
            reclaim = Reclaim(self._state, self._clock)
            compaction = Compaction(self._store, self._state, self._clock, reclaim)
            self._last = _Leadership(self._state.term, reclaim, compaction)
        return self._last

    def _pool_usage(self, txn: ReadTxn) -> tuple[PoolUsage, ...]:
        if (census := (own := self._now()).census) is None:
            return ()
        return census.usage(self._clock.now_ms(), is_current=own.counted_index == load_applied(txn).index)

    async def _make_room(self, call: Call, request: MakeRoom, payload: memoryview) -> RoomOutlook:
        await self._lead()
        self._state.sessions.check(request.session, call.connection.proved)
        with self._store.read() as txn:
            return self._now().reclaim.make_room(txn, request)

    async def _get_room(self, call: Call, request: GetRoom, payload: memoryview) -> PossibleRoom:
        await self._lead()
        self._state.sessions.check(request.session, call.connection.proved)
        with self._store.read() as txn:
            return PossibleRoom(max(0, self._possible_bytes(txn, request.pool)))

    def _possible_bytes(self, txn: BulkTxn, pool: PoolId) -> int:
        return self._now().reclaim.possible_bytes(txn, pool)

    def preallocations(self, batcher: GroupCommit, service: Service) -> Preallocations:
        """Add the part that reserves room for fallocate. The caller has to run it."""
        return Preallocations(
            self._store, self._state, batcher, self._clock.now_ms, self._lead, self._term, self._possible_bytes, service
        )

    async def run(self) -> None:
        """Run early deletion, compaction and the census whenever this node leads, until cancelled."""
        while True:
            await next_period(_REST_S)
            if not 0 < self._state.term == self._term():
                continue
            own = self._now()
            async with trio.open_nursery() as nursery:
                for work in (self._delete_early, self._give_way, own.compaction.one_pass, self._notify, self._count):
                    nursery.start_soon(self._repeat, work)
                while self._term() == own.term:
                    await next_period(_REST_S)
                nursery.cancel_scope.cancel()

    async def _repeat(self, work: Callable[[], Awaitable[bool | None]]) -> None:
        """Run ``work`` periodically, and again at once whenever it returns True.

        A failure is logged, and it goes on.
        """
        complaint = ""
        while True:
            try:
                if await work():
                    continue
            except Exception as error:  # this writes no row, so one that makes no sense need not stop the node
                if complaint != repr(error):
                    log.warning(
                        "work on the space of pools was interrupted, and is repeated: %r: run `shoal fsck`", error
                    )
                complaint = repr(error)
            await next_period(_PRESSED_REST_S if self._state.pressure.is_on(self._clock.now_ms()) else _REST_S)

    async def _give_way(self) -> bool:
        with self._store.read() as txn:
            goes_on = self._now().reclaim.give_way(txn)
        await trio.sleep(goes_on * _STEP_REST_S)
        return goes_on

    async def _notify(self) -> None:
        await self._now().compaction.notify()
        await next_period(_REST_S * (1 + self._state.sessions.count // 50))

    async def _count(self) -> None:
        """Take a census, if anything has changed since the last one. It takes a twentieth of the thread, and changes
        outdate it at once, so it waits for a pause in them unless space is short."""
        own, state, now_ms = self._now(), self._state, self._clock.now_ms
        with self._store.read() as txn:
            applied = load_applied(txn).index
            has_paused, own.seen_index = applied == own.seen_index, applied
            if applied == own.counted_index:
                return
            index = state.map_index(txn)
        is_due = has_paused or now_ms() >= own.census_due_ms or state.pressure.is_on(now_ms())
        if not (is_due or deletion_guard.is_space_short(index, state.targets)):
            return
        if not deletion_guard.all_heard(index, state.targets):
            return
        census, began_s = Census(index, state.targets, now_ms()), trio.current_time()
        rows = len(index.targets) + await self._paced(census.count(self._store.read, state.garbage.freed))
        own.census, own.counted_index = census, applied
        rows += await self._paced(find_candidates(self._store.read, own.compaction.found))
        own.census_due_ms = now_ms() + CENSUS_DELAY_MS_MAX
        await trio.sleep_until(began_s + max(_REST_S, rows / CENSUS_ROWS_PER_S))

    async def _paced(self, work: Rows) -> int:
        """Run a scan at a bounded rate, and return its number of rows.

        It hurries at first, so that the figures of a small store are of one moment; and while a write depends on
        finding waste.
        """
        rows = rested = 0
        for count in work:
            rows += count
            if rows - rested >= PAGE_ROWS:
                hurries = rows < _HURRIED_ROWS or self._clock.now_ms() < self._state.pressure.last_resort_until_ms
                await trio.sleep((rows - rested) / CENSUS_ROWS_PER_S / (10 if hurries else 1))
                rested = rows
        return rows

    async def _delete_early(self) -> bool:
        """One batch. Returns whether more are waiting."""
        reclaim, term = self._now().reclaim, self._state.term
        with self._store.read() as txn:
            if not scans.counts(txn).garbage_chunks or (grace_ms := reclaim.grace_ms(txn)) is None:
                return False
            reclaim.early.drop_absent()
            reclaim.early.spare(reclaim.targets_with_room(txn))
            before_ns = self._clock.now_ns() - grace_ms * 1_000_000
            batch = reclaim.early.next_batch(txn, before_ns, _BATCH_CHUNKS)
        needed = await self._needed(batch.chunks, spares_silent=grace_ms > 0) if batch.chunks else set()
        with self._store.read() as txn:
            if needed is not None and self._term() == term and reclaim.may_delete(txn):
                reclaim.early.order(txn, self._state.map_index(txn), batch, needed)
        await trio.sleep(self._state.sessions.count * _REST_S_PER_SESSION if batch.chunks else _STEP_REST_S)
        return needed is not None and not batch.is_last

    async def _needed(self, chunks: Sequence[ChunkId], *, spares_silent: bool) -> set[ChunkId] | None:
        """Return the chunks that clients still need. None: a session has not answered. Silent ones cannot answer, and
        count only with ``spares_silent``.

        Otherwise a client that has died is waited for until it is silent. Sessions that begin meanwhile have never seen
        these chunks, so clients that die one after the other do not prolong that.
        """
        sessions = self._state.sessions
        concerned = sessions.mappers()
        if spares_silent:
            return None if concerned & sessions.silent else await self._ask(concerned, chunks, spares_silent=True)
        with trio.move_on_after(2 * sessions.ttl_ms / 1000):
            while (needed := await self._ask(concerned, chunks, spares_silent=False)) is None:  # noqa: ASYNC110 - no event
                await trio.sleep(_PRESSED_REST_S + sessions.count * _REST_S_PER_SESSION)
            return needed
        return None

    async def _ask(
        self, asked: set[SessionId], chunks: Sequence[ChunkId], *, spares_silent: bool
    ) -> set[ChunkId] | None:
        sessions = self._state.sessions
        coherence, request, needed = self._state.coherence, m.ChunkList(tuple(chunks)), set[ChunkId]()
        assert coherence is not None
        unanswered = asked.intersection(sessions.live(), sessions.mappers())

        async def ask(session: SessionId) -> None:
            if (link := coherence.recalls.link(session)) is None:
                return
            with suppress(ShoalError):  # the batch is offered again
                needed.update((await link.call(LIST_NEEDED, request, timeout_ms=_ASK_MS)).body.chunks)
                unanswered.remove(session)

        async with trio.open_nursery() as nursery:
            for session in sorted(unanswered):
                nursery.start_soon(ask, session)
        awaited = unanswered if spares_silent else unanswered.intersection(sessions.live())
        return None if awaited else needed
