"""Makes sessions invalidate their caches, and waits until they have done so.

One message to a session is in flight at a time; recalls that come meanwhile travel together in the next one. So many
concurrent mutations cost one round trip to each session concerned.

A session that gives no acknowledgement for RECALL_TIMEOUT_TTLS is fenced
(:meth:`~shoalfs.mds.leases.session_table.SessionTable.fence`), and ends when its TTL is over: a client that is cut
off relies on its leases until then. So no caller waits forever.

The recall of a write lease (:meth:`Recalls.write_back`) is a message of its own, because a client may need seconds to
commit its written bytes, and no acknowledgement may wait for that.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import RECALL_TIMEOUT_TTLS, WRITE_BACK_ATTEMPT_TTLS
from shoalfs.base.method import A, Method, Q
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.messages import (
    ALL_WRITES,
    INVALIDATE,
    WRITE_BACK,
    Invalidate,
    Invalidated,
    Look,
    WriteBack,
    WrittenBack,
)
from shoalfs.mds.ops.write_set import WriteSet
from shoalfs.transport.rpc.server import Connection

RECALLED_PER_MESSAGE_MAX: Final = 4_096  # names and inodes in one invalidation, so that it fits a frame
RECALL_ATTEMPT_MS: Final = 2_000  # an invalidation that is not acknowledged in this time is sent again

log = logging.getLogger("shoal.mds.recalls")

_LOOK_MS: Final = 500
_PAUSE_S = 0.05  # between attempts, when there is no connection to the session


@dataclass(slots=True)
class _Recall:
    what: WriteSet
    everything: bool
    acknowledged: Callable[[], None]


@dataclass(slots=True)
class _Line:
    waiting: list[_Recall] = field(default_factory=list)
    busy: bool = False  # a task is sending


class Recalls:
    """``nursery`` runs them; ``sessions`` is the leader's memory. Once ``is_current`` returns False, nothing is sent
    any more, and all callers return."""

    def __init__(self, nursery: trio.Nursery, sessions: SessionTable, is_current: Callable[[], bool]) -> None:
        self._nursery = nursery
        self._sessions = sessions
        self._is_current = is_current
        self._links: dict[SessionId, Connection] = {}
        self._lines: dict[SessionId, _Line] = {}
        self.behind: set[SessionId] = set()  # they have failed to write back, and may keep bytes without a lease
        self.sent = 0  # messages
        self.items_recalled = 0  # names, inodes and directories in these messages

    def heard(self, session: SessionId, connection: Connection) -> None:
        """Note that a request of the session came over this connection: recalls go back over it."""
        self._links[session] = connection

    def link(self, session: SessionId) -> Connection | None:
        """The connection over which the session's last request arrived."""
        return self._links.get(session)

    def ended(self, session: SessionId) -> None:
        self._links.pop(session, None)
        self.behind.discard(session)

    def push(
        self, session: SessionId, what: WriteSet, acknowledged: Callable[[], None], *, everything: bool = False
    ) -> None:
        """Have the session drop ``what``. ``acknowledged`` is called once it has, or once it or the leadership has
        ended."""
        line = self._lines.setdefault(session, _Line())
        line.waiting.append(_Recall(what, everything, acknowledged))
        if not line.busy:
            line.busy = True
            self._nursery.start_soon(self._recall_all, session, line)

    async def _recall_all(self, session: SessionId, line: _Line) -> None:
        try:
            while line.waiting:
                batch = _take_batch(line.waiting)
                await self._recall(session, batch)
                for recall in batch:
                    recall.acknowledged()
        finally:
            line.busy = False
        if self._lines.get(session) is line:
            del self._lines[session]

    async def _recall(self, session: SessionId, batch: list[_Recall]) -> None:
        """Return when the session has acknowledged, or has ended."""
        what = WriteSet()
        for recall in batch:
            what.add(recall.what)
        request = Invalidate(
            session,
            tuple(what.names),
            tuple(what.inodes),
            tuple(what.directories),
            any(recall.everything for recall in batch),
        )
        self.items_recalled += len(request.names) + len(request.inodes) + len(request.directories)

        def hold_opens(reply: Invalidated) -> None:
            """As soon as the reply arrives: the RELEASE of one of them may be next."""
            for ino in what.inodes.intersection(reply.opens):  # others may be beyond its grants
                if not self._sessions.hold(session, ino):
                    log.warning("session %d has too many files open", session)

        await self._call(session, INVALIDATE, request, RECALL_ATTEMPT_MS, hold_opens)

    def write_back(self, session: SessionId, ino: InodeId, done: Callable[[], None]) -> None:
        """Have the session commit its written bytes of ``ino``. ``done`` is called once it has or cannot, or once it or
        the leadership has ended."""
        self._nursery.start_soon(self._write_back, session, ino, done)

    async def _write_back(self, session: SessionId, ino: InodeId, done: Callable[[], None]) -> None:
        attempt_ms = int(self._sessions.ttl_ms * WRITE_BACK_ATTEMPT_TTLS)
        reply = await self._call(session, WRITE_BACK, WriteBack(session, ino), attempt_ms)
        if reply is not None and not reply.done:
            log.warning("session %d could not write back inode %d when its lease was recalled", session, ino)
            self.behind.add(session)
        done()

    async def write_back_all(self, session: SessionId) -> bool:
        """Have the session commit all that it has changed so far. True also if it or the leadership has ended."""
        was_behind = session in self.behind
        self.behind.discard(session)
        attempt_ms, is_done = int(self._sessions.ttl_ms * WRITE_BACK_ATTEMPT_TTLS), False
        try:
            reply = await self._call(session, WRITE_BACK, WriteBack(session, ALL_WRITES), attempt_ms)
            is_done = reply is None or reply.done
        finally:
            if was_behind and not is_done:
                self.behind.add(session)
        return is_done

    async def look(self, session: SessionId, directory: InodeId, look: Look) -> WrittenBack | None:
        """Query the holder of a directory's write lease, without retries and without revoking the lease.
        Returns None if it is not connected or the request fails: the caller must then recall the lease."""
        if (link := self._links.get(session)) is None:
            return None
        self.sent += 1
        try:
            return (await link.call(WRITE_BACK, WriteBack(session, directory, look), timeout_ms=_LOOK_MS)).body
        except ShoalError as error:
            log.debug("session %d did not report on directory %d: %s", session, directory, error)
            return None

    async def _call(
        self,
        session: SessionId,
        method: Method[Q, A],
        request: Q,
        attempt_ms: int,
        on_answer: Callable[[A], None] | None = None,
    ) -> A | None:
        """Send the request until the session answers; None if the session or the leadership has ended."""
        give_up = trio.current_time() + self._sessions.ttl_ms * RECALL_TIMEOUT_TTLS / 1000
        while self._is_current() and self._sessions.knows(session):
            if trio.current_time() >= give_up and self._sessions.accepts(session):
                log.warning(
                    "session %d did not acknowledge %s in time: it is fenced, and ends when its TTL expires",
                    session,
                    method.name,
                )
                self._sessions.fence(session)
            link = self._links.get(session)
            if link is not None:
                try:
                    self.sent += 1
                    return (await link.call(method, request, timeout_ms=attempt_ms, on_answer=on_answer)).body
                except ShoalError as error:
                    log.debug("session %d did not acknowledge: %s", session, error)
            await trio.sleep(_PAUSE_S)
        return None


def _take_batch(waiting: list[_Recall]) -> list[_Recall]:
    """The recalls of the next message, at least one, in their order."""
    batch: list[_Recall] = []
    size = 0
    while waiting:
        what = waiting[0].what
        size += len(what.names) + len(what.inodes) + len(what.directories)
        if batch and size > RECALLED_PER_MESSAGE_MAX:
            break
        batch.append(waiting.pop(0))
    return batch
