"""The leader's part in `shoal ui` and `shoal profile`: who holds whom up and for what, and the way to a mount, which
has no port of its own."""

from collections.abc import Awaitable, Callable

from shoalfs.base.errors import BadMessage, DeadlineExceeded, PeerUnreachable, ShoalError
from shoalfs.base.method import Nothing
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.locks.holdups import Holdups
from shoalfs.mds.messages import insight
from shoalfs.transport.rpc.service import Call, Service


class InsightService:
    """Answers the requests of `shoal ui` and `shoal profile`. ``lead`` returns when this node may answer."""

    def __init__(self, state: LeaderState, lock_holdups: Holdups, lead: Callable[[], Awaitable[None]]) -> None:
        self._state = state
        self._lock_holdups = lock_holdups
        self._lead = lead

    def install(self, service: Service) -> None:
        service.add(insight.LIST_HOLDUPS, self._holdups)
        service.add(insight.LIST_CONTENDED, self._contended)
        service.add(insight.GET_CONTENTION, self._contention)
        service.add(insight.PROFILE_SESSION, self._profile)

    async def _holdups(self, call: Call, request: Nothing, payload: memoryview) -> insight.HoldupList:
        await self._lead()
        assert self._state.coherence is not None
        return insight.HoldupList((*self._lock_holdups.recent(), *self._state.coherence.holdups.recent()))

    async def _contended(self, call: Call, request: Nothing, payload: memoryview) -> insight.ContendedList:
        await self._lead()
        assert self._state.coherence is not None
        return insight.ContendedList(tuple(self._state.coherence.contention.recent()))

    async def _contention(
        self, call: Call, request: insight.GetContention, payload: memoryview
    ) -> insight.ContendedList:
        if len(request.inos) > insight.CONTENDED_LISTED_MAX:
            raise BadMessage(f"at most {insight.CONTENDED_LISTED_MAX} inodes are named at a time")
        await self._lead()
        assert self._state.coherence is not None
        found = self._state.coherence.contention.recent(request.within_ms, frozenset(request.inos))
        return insight.ContendedList(tuple(found))

    async def _profile(self, call: Call, request: insight.ProfileSession, payload: memoryview) -> insight.Profiled:
        await self._lead()
        assert self._state.coherence is not None
        link = self._state.coherence.recalls.link(request.session)
        if link is None:
            raise ShoalError(f"session {request.session} has no connection to the leader")
        try:
            return (await link.call(insight.RECORD_PROFILE, Nothing(), timeout_ms=3 * insight.PROFILE_MS)).body
        except (PeerUnreachable, DeadlineExceeded) as error:  # the caller would take these for the leader's
            raise ShoalError(f"session {request.session} does not answer: check its machine") from error
