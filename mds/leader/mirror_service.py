"""MirrorService: lists and changes the records of mirrors, and keeps write leases away from their copies.

Under a write lease a mount shows its programs changes that the leader has not seen. So before a directory becomes a
copy, the leader grants no more leases there, and has the mounts commit what they keep.
"""

import errno
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable

import msgspec
import trio

from shoalfs.base.errors import NotLeader, PosixError, from_wire
from shoalfs.base.ids import NO_SESSION, InodeId, SessionId
from shoalfs.base.method import Nothing
from shoalfs.base.versions import MIRRORS
from shoalfs.mds import messages as m
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.mirrors import (
    HOLD_NAMES,
    LIST_MIRRORS,
    SET_MIRROR,
    HoldNames,
    Mirror,
    MirrorListing,
    SetMirror,
)
from shoalfs.mds.model import mirrors
from shoalfs.mds.query import reads
from shoalfs.mds.query.stored_replies import StoredMutated
from shoalfs.mds.store.txn import ReadTxn
from shoalfs.transport.rpc.service import Call, Service


def unleasable(txn: ReadTxn, state: LeaderState, session: SessionId, inos: Collection[InodeId]) -> set[InodeId]:
    """Those inodes whose write leases a copy, or a directory that is becoming one, denies to the session."""
    refused = _below(txn, state.closing, inos) if state.closing else set()
    return refused if (copies := mirrors.Copies.of(txn, session)) is None else refused | copies.unleasable(inos)


def _below(txn: ReadTxn, roots: Iterable[InodeId], inos: Iterable[InodeId]) -> set[InodeId]:
    return mirrors.Copies(txn, mirrors.as_copies(txn, roots), NO_SESSION).unleasable(inos)


class MirrorService:
    """``txn`` always shows the present state. ``lead`` returns when this node may answer."""

    def __init__(
        self,
        txn: ReadTxn,
        state: LeaderState,
        lead: Callable[[], Awaitable[None]],
        mutate: Callable[[m.Mutate], Awaitable[StoredMutated]],
        now_ns: Callable[[], int],
    ) -> None:
        self._txn = txn
        self._state = state
        self._lead = lead
        self._mutate = mutate
        self._now_ns = now_ns

    def install(self, service: Service) -> None:
        service.add(SET_MIRROR, self._set)
        service.add(LIST_MIRRORS, self._list)
        service.add(HOLD_NAMES, self._hold)

    async def _hold(self, call: Call, request: HoldNames, payload: memoryview) -> Nothing:
        await self._lead()
        assert self._state.coherence is not None, "this node leads"
        if request.directories and request.session in self._writers():
            self._state.coherence.holds.extend(request.session, request.directories)
        else:
            self._state.coherence.holds.end(request.session)
        return Nothing()

    def _writers(self) -> set[SessionId]:
        return {one.writer for one in mirrors.records_of(self._txn) if one.is_read_only}

    async def _list(self, call: Call, request: Nothing, payload: memoryview) -> MirrorListing:
        await self._lead()
        return MirrorListing(tuple(sorted(mirrors.records_of(self._txn), key=lambda one: one.path)), self._now_ns())

    async def _set(self, call: Call, request: SetMirror, payload: memoryview) -> Mirror:
        await self._lead()
        if not MIRRORS.is_in(reads.cluster_version(self._txn)):
            raise PosixError(errno.EOPNOTSUPP, "mirrors need release 0.11.0: see `shoal cluster upgrade status`")
        root = request.mirror.root
        closes = request.mirror.is_read_only and not mirrors.is_read_only(self._txn, root)
        closing, writers = Counter([root] * closes), self._writers()
        self._state.closing += closing
        try:
            if closes:
                await self._recall_writes(root)
            (outcome,) = (await self._mutate(m.without_session(m.Op.SET_MIRROR, request))).outcomes
        finally:
            self._state.closing -= closing
        if (coherence := self._state.coherence) is not None:
            for lost in writers - self._writers():
                coherence.holds.end(lost)
        if outcome.code:
            raise from_wire(outcome.code, outcome.text)
        return msgspec.msgpack.decode(outcome.body, type=Mirror)

    async def _recall_writes(self, root: InodeId) -> None:
        """What a mount commits may bring it the leases of new inodes, so this goes on until it has none there."""
        coherence = self._state.coherence
        assert coherence is not None, "this node leads"
        held = {root}  # which also waits until a new leader knows the leases
        while held:
            async with trio.open_nursery() as nursery:
                for ino in held:
                    nursery.start_soon(coherence.settle, NO_SESSION, ino, None)
            if coherence.is_over:
                raise NotLeader
            leased = {ino for session in coherence.table.sessions() for ino in coherence.table.written(session)}
            leased |= {ino for ino in coherence.sharing.inodes if coherence.sharing.others(NO_SESSION, ino, None)}
            held = _below(self._txn, (root,), leased)
