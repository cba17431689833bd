"""The leader's part in tiering policies: it reports which files have changed, which are read, and which are open for
writing.

The change feed begins with its first reader, so a cluster without policies pays nothing for it.
"""

import logging
import secrets
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import BadMessage, ShoalError, UnknownMethod
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.method import Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.query.change_feed import ChangeFeed
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.transport.rpc.server import Connection
from shoalfs.transport.rpc.service import Call, Service

log = logging.getLogger("shoal.mds.tier_service")

_ASK_MS: Final = 2_000


class TierService:
    """Answers the requests of the processes that move files between pools.

    ``lead`` returns when this node may answer; ``hear`` checks that a session is the caller's.
    """

    def __init__(
        self,
        store: LmdbStore,
        state: LeaderState,
        lead: Callable[[], Awaitable[None]],
        hear: Callable[[Call, SessionId], None],
        now_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._state = state
        self._lead = lead
        self._hear = hear
        self._now_ms = now_ms
        self._feed: ChangeFeed | None = None

    def install(self, service: Service) -> None:
        service.add(m.READ_CHANGES, self._read_changes)
        service.add(m.COUNT_READS, self._count_reads)
        service.add(m.FIND_WRITTEN, self._find_written)

    async def _read_changes(self, call: Call, request: m.FeedCursor, payload: memoryview) -> m.Changes:
        await self._lead()
        if self._feed is None:
            self._feed = ChangeFeed(secrets.token_bytes(16))
            self._store.on_write = self._feed.written
        with self._store.read() as txn:
            changes = self._feed.after(txn, request)
        return msgspec.structs.replace(changes, reads_per_s=self._state.targets.reads_per_s(self._now_ms()))

    async def _count_reads(self, call: Call, request: m.CountReads, payload: memoryview) -> Nothing:
        await self._lead()
        self._hear(call, request.session)
        _check_count(request.inos)
        if self._feed is not None:
            self._feed.read(request.inos)
        return Nothing()

    async def _find_written(self, call: Call, request: m.InodeList, payload: memoryview) -> m.InodeList:
        """Return those of the files that are open for writing, or may be.

        A client opens what it has leased without a request, so the sessions are asked that have one of the files open
        or leased.
        """
        await self._lead()
        _check_count(request.inos)
        sessions, coherence = self._state.sessions, self._state.coherence
        assert coherence is not None
        if sessions.in_grace(SessionId(0)):
            return request
        users: dict[SessionId, set[InodeId]] = sessions.opens_among(set(request.inos))
        for ino in request.inos:
            for session in coherence.table.holders(ino):
                users.setdefault(session, set()).add(ino)
        written: set[InodeId] = set()

        async def ask(session: SessionId) -> None:
            written.update(await self._written_by(session, coherence.recalls.link(session), users[session]))

        async with trio.open_nursery() as nursery:
            for session in users:
                nursery.start_soon(ask, session)
        return m.InodeList(tuple(written))

    async def _written_by(self, session: SessionId, link: Connection | None, inos: set[InodeId]) -> set[InodeId]:
        """All of ``inos`` if the session does not answer."""
        if link is None:
            return inos
        try:
            reply = await link.call(m.LIST_WRITTEN, m.InodeList(tuple(inos)), timeout_ms=_ASK_MS)
        except UnknownMethod:  # a command's session, which offers only recalls
            return {ino for ino in inos if self._state.sessions.may_have_open(session, ino)}
        except ShoalError as error:
            log.info("session %d did not report which files it is writing: %s", session, error)
            return inos
        return inos.intersection(reply.body.inos)


def _check_count(inos: tuple[InodeId, ...]) -> None:
    if len(inos) > m.INODES_LISTED_MAX:
        raise BadMessage(f"at most {m.INODES_LISTED_MAX} files are named at a time")
