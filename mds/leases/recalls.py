"""Makes sessions invalidate their caches, and waits until they have done so.

One message to a session is in flight at a time; recalls that come meanwhile travel together in the next one. So many
concurrent mutations cost one round trip to each session concerned.

**A recall ends with the session's reply, or once the session is silent**: until then its client relies on its leases.
One that renews for RECALL_TIMEOUT_TTLS and does not reply is fenced
(:meth:`~shoalfs.mds.leases.session_table.SessionTable.fence`), so that it falls silent, too. A silent session may
return, with caches that it has had no time to drop. So it gets the recalls that it has missed, and no renewal is
answered before it has acknowledged them (:meth:`Recalls.catch_up`).

The recall of a write lease (:meth:`Recalls.write_back`) is a message of its own, because a client may need long to
commit its written bytes, and no acknowledgement may wait for that. It is repeated as long as the client makes progress,
and ends only with the reply or with the session.
"""

import logging
import secrets
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from shoalfs.base.errors import PeerUnreachable, ShoalError
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import (
    RECALL_TIMEOUT_TTLS,
    REQUEST_TIMEOUT_MS_MAX,
    WRITE_BACK_ATTEMPT_TTLS,
    WRITE_BACK_STALL_TTLS,
)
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
RECALL_ATTEMPT_MS: Final = 2_000  # the shortest wait for the acknowledgement of an invalidation

log = logging.getLogger("shoal.mds.recalls")

_LOOK_MS: Final = 500
_ASK_AGAIN_S: Final = 1.0  # from one request to write back to the next, at least
_PAUSE_S = 0.05  # between attempts, when there is no connection to the session
_SILENT_PAUSE_S: Final = 0.2  # the same for a silent session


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
        self._attempts: dict[trio.CancelScope, SessionId] = {}
        self._missed: dict[SessionId, WriteSet] = {}  # whole directories instead of names, so the leases bound them
        self._replayed: Counter[SessionId] = Counter()  # recalls of what was missed, until they end; no zero entries
        self.sent = 0  # messages
        self.items_recalled = 0  # names, inodes and directories in these messages

    def heard(self, session: SessionId, connection: Connection) -> None:
        """Note that a request of the session came over this connection: recalls go back over it.

        A session has one connection, the newest. After a cut, TCP still delivers what was queued on an older one, and
        such a request would undo what the client has done since. Raises PeerUnreachable for it."""
        known = self._links.get(session)
        if known is connection:
            return
        if known is not None:
            older, reason = min(known, connection, key=lambda one: one.number), "the session has a newer connection"
            older.close(reason)
            if older is connection:
                raise PeerUnreachable(reason)
        self._links[session] = connection
        self.end_attempts(session)

    def end_attempts(self, session: SessionId) -> None:
        """No reply will come over the connection that they use."""
        for attempt, asked in self._attempts.items():
            if asked == session:
                attempt.cancel()

    def link(self, session: SessionId) -> Connection | None:
        """The connection over which the session's last request arrived."""
        return self._links.get(session)

    def ended(self, session: SessionId) -> None:
        self._links.pop(session, None)
        self._missed.pop(session, None)
        self.end_attempts(session)

    def catch_up(self, session: SessionId) -> bool:
        """Send the session the recalls that it has missed while it was silent. Returns whether it has acknowledged all
        of them, and may rely on its leases again."""
        if (missed := self._missed.pop(session, None)) is not None:
            for part in _parts(missed):
                self._replayed[session] += 1
                self.push(session, part, partial(self._end_replay, session))
        return session not in self._replayed

    def _end_replay(self, session: SessionId) -> None:
        self._replayed[session] -= 1
        if not self._replayed[session]:
            del self._replayed[session]

    def push(
        self, session: SessionId, what: WriteSet, acknowledged: Callable[[], None], *, everything: bool = False
    ) -> None:
        """Have the session drop ``what``. ``acknowledged`` is called once it has, once it is silent, or once it or the
        leadership has ended."""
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
        """Return when the session has acknowledged, is silent, or has ended."""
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

        reply = await self._call(session, INVALIDATE, request, RECALL_ATTEMPT_MS, hold_opens, until_silent=True)
        if reply is None and self._sessions.accepts(session):
            missed = self._missed.setdefault(session, WriteSet())
            missed.inodes.update(what.inodes)
            missed.directories.update(what.directories, (directory for directory, _ in what.names))

    def write_back(self, session: SessionId, ino: InodeId, done: Callable[[], None]) -> None:
        """Have the session commit its written bytes of ``ino``. ``done`` is called once it keeps none, or once it or
        the leadership has ended."""
        self._nursery.start_soon(self._write_back, session, ino, done)

    def write_back_many(self, recalls: Iterable[tuple[SessionId, InodeId, Callable[[], None]]]) -> None:
        """As :meth:`write_back` for each. One message is enough for all inodes of which a session keeps nothing."""
        by_session: dict[SessionId, dict[InodeId, Callable[[], None]]] = {}
        for session, ino, done in recalls:
            by_session.setdefault(session, {})[ino] = done
        for session, of_session in by_session.items():
            self._nursery.start_soon(self._write_back_many, session, of_session)

    async def _write_back_many(self, session: SessionId, done: Mapping[InodeId, Callable[[], None]]) -> None:
        first, *others = done
        reply = await self._ask_write_back(WriteBack(session, first, others=tuple(others)))
        ended = done.keys() if reply is None else {first, *reply.released} if reply.done else ()
        for ino, call in done.items():
            if ino in ended:
                call()
            else:
                self.write_back(session, ino, call)

    async def _write_back(self, session: SessionId, ino: InodeId, done: Callable[[], None]) -> None:
        sessions, progress, since_ms = self._sessions, None, 0
        while (reply := await self._ask_write_back(WriteBack(session, ino))) is not None and not reply.done:
            if not sessions.knows(session):
                break
            if reply.progress != progress:
                progress, since_ms = reply.progress, sessions.contact_ms(session)
            elif sessions.contact_ms(session) - since_ms > sessions.ttl_ms * WRITE_BACK_STALL_TTLS:
                self._fence(session, f"makes no progress with the write-back of inode {ino}")
        done()

    async def write_back_all(self, session: SessionId, *, until_silent: bool = False) -> WrittenBack | None:
        """Have the session commit all that it has changed so far, however long that takes. None: it or the leadership
        has ended, or it is silent, with ``until_silent``."""
        request = WriteBack(session, ALL_WRITES, serial=1 + secrets.randbits(62))
        while True:
            reply = await self._ask_write_back(request, until_silent=until_silent)
            if reply is None or reply.done:
                return reply

    async def _ask_write_back(self, request: WriteBack, *, until_silent: bool = False) -> WrittenBack | None:
        attempt_ms, sent = int(self._sessions.ttl_ms * WRITE_BACK_ATTEMPT_TTLS), trio.current_time()
        reply = await self._call(request.session, WRITE_BACK, request, attempt_ms, until_silent=until_silent)
        if reply is not None and not reply.done:
            await trio.sleep_until(sent + _ASK_AGAIN_S)
        return reply

    async def look(
        self, session: SessionId, directory: InodeId, look: Look, on_answer: Callable[[WrittenBack], None]
    ) -> WrittenBack | None:
        """Query the holder of a directory's write lease, without retries and without revoking the lease.
        Returns None if it is not connected or the request fails: the caller must then recall the lease."""
        if (link := self._links.get(session)) is None:
            return None
        self.sent += 1
        try:
            request = WriteBack(session, directory, look)
            return (await link.call(WRITE_BACK, request, timeout_ms=_LOOK_MS, on_answer=on_answer)).body
        except ShoalError as error:
            log.debug("session %d did not report on directory %d: %s", session, directory, error)
            return None

    async def end_credits(self, session: SessionId) -> None:
        """Notify the session that a quota was set, with one attempt. If that fails, its credits are bounded."""
        if (link := self._links.get(session)) is None:
            return
        self.sent += 1
        try:
            await link.call(INVALIDATE, Invalidate(session, credits=True), timeout_ms=RECALL_ATTEMPT_MS)
        except ShoalError as error:
            log.debug("session %d has not heard of a new quota: %s", session, error)

    async def _call(
        self,
        session: SessionId,
        method: Method[Q, A],
        request: Q,
        attempt_ms: int,
        on_answer: Callable[[A], None] | None = None,
        *,
        until_silent: bool,
    ) -> A | None:
        """Send the request until the session answers; None if the session or the leadership has ended, or, with
        ``until_silent``, once the session is silent. An attempt lasts until the session would be fenced, at least
        ``attempt_ms``: the next would make the client begin again."""
        sessions, since_ms = self._sessions, None
        while self._is_current() and sessions.knows(session):
            is_silent = session in sessions.silent
            if is_silent and until_silent:
                break
            since_ms = sessions.contact_ms(session) if since_ms is None or is_silent else since_ms
            left_ms = int(sessions.ttl_ms * RECALL_TIMEOUT_TTLS) - (sessions.contact_ms(session) - since_ms)
            if left_ms <= 0:
                self._fence(session, f"does not acknowledge {method.name}")
            timeout_ms = min(max(attempt_ms, left_ms), REQUEST_TIMEOUT_MS_MAX)
            if (link := self._links.get(session)) is not None:
                with trio.CancelScope() as attempt:
                    self._attempts[attempt] = session
                    self.sent += 1
                    try:
                        return (await link.call(method, request, timeout_ms=timeout_ms, on_answer=on_answer)).body
                    except ShoalError as error:
                        log.debug("session %d did not acknowledge: %s", session, error)
                    finally:
                        del self._attempts[attempt]
            await trio.sleep(_SILENT_PAUSE_S if is_silent else _PAUSE_S)
        return None

    def _fence(self, session: SessionId, reason: str) -> None:
        if self._sessions.accepts(session):
            log.warning("session %d %s: it is fenced, and ends when its TTL expires", session, reason)
            self._sessions.fence(session)


def _parts(missed: WriteSet) -> Iterator[WriteSet]:
    """Each fits a message."""
    inodes, directories, step = sorted(missed.inodes), sorted(missed.directories), RECALLED_PER_MESSAGE_MAX // 2
    for at in range(0, max(len(inodes), len(directories)), step):
        yield WriteSet(inodes=set(inodes[at : at + step]), directories=set(directories[at : at + step]))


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
