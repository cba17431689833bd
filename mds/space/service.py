"""SpaceService: answers writers that have found no room, and deletes garbage early while space is short."""

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from shoalfs.base.errors import ShoalError, UnknownMethod
from shoalfs.base.ids import ChunkId, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.leader.background_plan import Clock
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.space import LIST_NEEDED, MAKE_ROOM, MakeRoom, RoomOutlook
from shoalfs.mds.query import scans
from shoalfs.mds.space.reclaim import Reclaim
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.service import Call, Service

log = logging.getLogger("shoal.mds.space")

_REST_S: Final = 1.0
_PRESSED_REST_S: Final = 0.1
_REST_S_PER_SESSION: Final = 0.002  # asking one takes a tenth of that
_ASK_MS: Final = 2_000
_BATCH_CHUNKS: Final = 2_000


class SpaceService:
    """``lead`` returns when this node may answer. ``term``: in which it leads, or 0."""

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
        self._reclaims: dict[int, Reclaim] = {}  # of the last term
        service.add(MAKE_ROOM, self._make_room)

    def _reclaim(self) -> Reclaim:
        if (term := self._state.term) not in self._reclaims:
            self._reclaims = {term: Reclaim(self._state, self._clock.now_ms)}
        return self._reclaims[term]

    async def _make_room(self, call: Call, request: MakeRoom, payload: memoryview) -> RoomOutlook:
        await self._lead()
        self._state.sessions.check(request.session, call.connection.proved)
        with self._store.read() as txn:
            return self._reclaim().make_room(txn, request)

    async def run(self) -> None:
        """Until cancelled."""
        state = self._state
        while True:
            await next_period(_PRESSED_REST_S if state.pressure.is_on(self._clock.now_ms()) else _REST_S)
            try:
                while 0 < state.term == self._term() and await self._delete_early():
                    pass
            except ShoalError as error:
                log.warning("early deletion of garbage was interrupted, and is repeated: %s", error)

    async def _delete_early(self) -> bool:
        """One batch. Returns whether more are waiting."""
        reclaim, term = self._reclaim(), self._state.term
        with self._store.read() as txn:
            if not scans.counts(txn).garbage_chunks or (grace_ms := reclaim.grace_ms(txn)) is None:
                return False
            reclaim.early.drop_absent()
            before_ns = self._clock.now_ns() - grace_ms * 1_000_000
            batch = reclaim.early.next_batch(txn, before_ns, _BATCH_CHUNKS)
        if not batch.chunks:
            return False
        needed = await self._needed(batch.chunks, spares_older=grace_ms > 0)
        with self._store.read() as txn:
            if needed is not None and self._term() == term and reclaim.may_delete(txn):
                reclaim.early.order(txn, self._state.map_index(txn), batch, needed)
        await trio.sleep(self._state.sessions.count * _REST_S_PER_SESSION)
        return needed is not None and len(batch.chunks) == _BATCH_CHUNKS

    async def _needed(self, chunks: Sequence[ChunkId], *, spares_older: bool) -> set[ChunkId] | None:
        """Those that clients still need. None: a session that is not silent has not answered. Clients of an older
        release cannot answer, and count only with ``spares_older``."""
        coherence, request, needed = self._state.coherence, m.ChunkList(tuple(chunks)), set[ChunkId]()
        assert coherence is not None
        unanswered = set(self._state.sessions.live())

        async def ask(session: SessionId) -> None:
            if (link := coherence.recalls.link(session)) is None:
                return
            with suppress(ShoalError):  # the batch is offered again
                try:
                    needed.update((await link.call(LIST_NEEDED, request, timeout_ms=_ASK_MS)).body.chunks)
                except UnknownMethod:
                    if spares_older:
                        return
                unanswered.remove(session)

        async with trio.open_nursery() as nursery:
            for session in sorted(unanswered):
                nursery.start_soon(ask, session)
        return needed if unanswered.isdisjoint(self._state.sessions.live()) else None
