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

The first attempt of each takes no task.
"""

import logging
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from functools import partial
from typing import Any, Final

import trio
from msgspec import Struct, field
from msgspec.structs import replace

from shoalfs.base.errors import PeerUnreachable, ShoalError
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import (
    RECALL_TIMEOUT_TTLS,
    REQUEST_TIMEOUT_MS_MAX,
    WRITE_BACK_ATTEMPT_TTLS,
    WRITE_BACK_STALL_TTLS,
)
from shoalfs.base.method import Method
from shoalfs.mds.leases.lease_table import Change
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.messages import (
    ALL_WRITES,
    INVALIDATE,
    WRITE_BACK,
    Invalidate,
    Invalidated,
    Look,
    OwedNames,
    WriteBack,
    WrittenBack,
)
from shoalfs.mds.ops.write_set import WriteSet
from shoalfs.transport.rpc.server import Connection, Reply
from shoalfs.transport.waiting import wait_for

RECALLED_PER_MESSAGE_MAX: Final = 4_096  # names and inodes in one invalidation, so that it fits a frame
RECALL_ATTEMPT_MS: Final = 2_000  # the shortest wait for the acknowledgement of an invalidation

log = logging.getLogger("shoal.mds.recalls")

_LOOK_MS: Final = 500
_ASK_AGAIN_S: Final = 1.0  # from one request to write back to the next, at least
_PAUSE_S = 0.05  # between attempts, when there is no connection to the session
_SILENT_PAUSE_S: Final = 0.2  # the same for a silent session


class _Recall(Struct):
    what: WriteSet
    everything: bool
    acknowledged: Callable[[], None]
    marks: Change | None
    keeps: Set[InodeId]  # as in Invalidate
    may_keep: Set[InodeId]

    def covers(self, what: WriteSet) -> bool:
        """Whether it ends these leases, and none of them can have been granted since it began."""
        own, is_marked = self.what, self.marks is not None and not self.marks.ended
        ended = own.directories.difference(self.keeps, self.may_keep)
        return is_marked and what.names <= own.names and what.inodes <= own.inodes and what.directories <= ended


class _Line(Struct):
    waiting: list[_Recall] = field(default_factory=list)
    sent: list[_Recall] = field(default_factory=list)  # those of the message in flight


class _Asked[Q: Struct, A: Struct](Struct, eq=False):
    """A request to a session that awaits its answer.

    ``on_answer`` is called before any later request of the session is carried out.
    """

    session: SessionId
    method: Method[Q, A]
    request: Q
    attempt_ms: int
    on_answer: Callable[[A], None]
    until_silent: bool

    def timeout_ms(self, left_ms: int) -> int:
        return min(max(self.attempt_ms, left_ms), REQUEST_TIMEOUT_MS_MAX)


class Recalls:
    """Sends recalls to sessions, and waits for their answers.

    ``nursery`` runs the recalls. Once ``is_current`` returns False, nothing is sent any more, and all callers return.
    ``on_released`` gets each write lease that a session gives up in a reply, and ``on_owed`` the names that it still
    owes in a directory.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        sessions: SessionTable,
        is_current: Callable[[], bool],
        on_released: Callable[[SessionId, InodeId], None] = lambda *_: None,
        on_owed: Callable[[SessionId, InodeId, OwedNames], None] = lambda *_: None,
    ) -> None:
        self._on_owed = on_owed
        self._on_released = on_released
        self._nursery = nursery
        self._sessions = sessions
        self._is_current = is_current
        self._links: dict[SessionId, Connection] = {}
        self._lines: dict[SessionId, _Line] = {}
        self._attempts: dict[_Asked[Any, Any], Callable[[], None]] = {}  # each with what gives it up
        self._looking: list[SessionId] = []  # once for each query in flight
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
        """Give up the attempts in flight to a session, because no reply will come over the connection that they use."""
        for give_up in [one for asked, one in self._attempts.items() if asked.session == session]:
            give_up()

    def link(self, session: SessionId) -> Connection | None:
        """The connection over which the session's last request arrived."""
        return self._links.get(session)

    def session_on(self, connection: Connection) -> SessionId:
        """The session whose requests arrive over this connection; 0: none."""
        return next((session for session, link in self._links.items() if link is connection), SessionId(0))

    def awaited(self) -> list[Connection]:
        """Return the connections of the sessions that owe an answer."""
        sessions = [asked.session for asked in self._attempts] + self._looking
        return [self._links[session] for session in dict.fromkeys(sessions) if session in self._links]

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
        self,
        session: SessionId,
        what: WriteSet,
        acknowledged: Callable[[], None],
        *,
        everything: bool = False,
        marks: Change | None = None,
        keeps: Set[InodeId] = frozenset(),
    ) -> None:
        """Have the session drop ``what``. ``acknowledged`` is called once it has, once it is silent, or once it or the
        leadership has ended. ``marks``: until its end, nothing of ``what`` is leased again.
        It also says what the session may keep; without it, ``keeps`` does."""
        keeps, may_keep = (keeps, frozenset()) if marks is None else (marks.keeps, marks.may_keep)
        recall = _Recall(what, everything, acknowledged, marks, keeps, may_keep)
        if (line := self._lines.get(session)) is None:
            line = self._lines[session] = _Line([recall])
            self._recall(session, line)
        elif not everything and line.sent and line.sent[0].covers(what):
            line.sent.append(recall)
        else:
            line.waiting.append(recall)

    def _recall(self, session: SessionId, line: _Line) -> None:
        batch = line.sent = _take_batch(line.waiting)
        what, everything = WriteSet(), False
        for recall in batch:
            what.add(recall.what)
            everything |= recall.everything
        request = Invalidate(session, tuple(what.names), tuple(what.inodes), tuple(what.directories), everything)
        if what.directories:
            request = _with_choices(request, batch)
        self.items_recalled += len(request.names) + len(request.inodes) + len(request.directories)

        def hold_opens(reply: Invalidated) -> None:
            """As soon as the reply arrives: the RELEASE of one of them may be next."""
            for ino in what.inodes.intersection(reply.opens):  # others may be beyond its grants
                if not self._sessions.hold(session, ino):
                    log.warning("session %d has too many files open", session)
            self._sessions.keep_if_late(session, what.inodes)
            if unanswered := self._sessions.unanswered.get(session):
                unanswered -= what.inodes
                if not unanswered:
                    del self._sessions.unanswered[session]

        def ended(reply: Invalidated | None) -> None:
            if reply is None and self._sessions.accepts(session):
                missed = self._missed.setdefault(session, WriteSet())
                missed.inodes.update(what.inodes)
                if what.inodes and self._is_current():  # the table outlasts a leadership
                    self._sessions.unanswered.setdefault(session, set()).update(what.inodes)
                missed.directories.update(what.directories, (directory for directory, _ in what.names))
            line.sent = []
            kept = {*request.keeps, *request.may_keep}.intersection(reply.kept) if reply and reply.kept else ()
            for recall in batch:
                if reply and recall.marks is not None and recall.what.directories:
                    named, own = dict(reply.named), recall.what.directories.intersection(kept)
                    recall.marks.kept.update(((session, one), named.get(one)) for one in own)
                    recall.marks.unused[session] = reply.unused
                recall.acknowledged()
            if line.waiting:
                self._recall(session, line)
            else:
                del self._lines[session]

        self._begin(_Asked(session, INVALIDATE, request, RECALL_ATTEMPT_MS, hold_opens, until_silent=True), ended)

    def write_back(self, session: SessionId, ino: InodeId, done: Callable[[], None], for_quota: bool = False) -> None:
        """Have the session commit its written bytes of ``ino``. ``done`` is called once it keeps none, or once it or
        the leadership has ended."""
        again_s = trio.current_time() + _ASK_AGAIN_S

        def ended(reply: WrittenBack | None) -> None:
            if reply is None or reply.done:
                done()
            else:
                self._start(partial(self._write_back, session, ino, done, reply.progress, again_s))

        self._begin(self._for_write_back(WriteBack(session, ino, may_be_for_quota=for_quota)), ended)

    def write_back_many(self, recalls: Iterable[tuple[SessionId, InodeId, Callable[[], None]]]) -> None:
        """As :meth:`write_back` for each. One message is enough for all inodes of which a session keeps nothing."""
        by_session: dict[SessionId, dict[InodeId, Callable[[], None]]] = {}
        for session, ino, done in recalls:
            by_session.setdefault(session, {})[ino] = done
        for session, of_session in by_session.items():
            self._nursery.start_soon(self._write_back_many, session, of_session)

    async def _write_back_many(self, session: SessionId, done: Mapping[InodeId, Callable[[], None]]) -> None:
        first, *others = done
        reply = await self._ask_write_back(WriteBack(session, first, others=tuple(others), may_be_for_quota=False))
        ended = done.keys() if reply is None else {first, *reply.released} if reply.done else ()
        for ino, call in done.items():
            if ino in ended:
                call()
            else:
                self.write_back(session, ino, call)

    async def _write_back(
        self, session: SessionId, ino: InodeId, done: Callable[[], None], progress: int, again_s: float
    ) -> None:
        """The session has replied that it needs more time. Meanwhile a quota may have come to wait for this recall."""
        sessions = self._sessions
        since_ms = sessions.contact_ms(session) if sessions.knows(session) else 0
        await trio.sleep_until(again_s)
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
        sent = trio.current_time()
        reply = await self._call(self._for_write_back(request, until_silent=until_silent))
        if reply is not None and not reply.done:
            await trio.sleep_until(sent + _ASK_AGAIN_S)
        return reply

    def _for_write_back(self, request: WriteBack, *, until_silent: bool = False) -> _Asked[WriteBack, WrittenBack]:
        session, attempt_ms = request.session, int(self._sessions.ttl_ms * WRITE_BACK_ATTEMPT_TTLS)

        def on_answer(reply: WrittenBack) -> None:
            self._release(session, reply)
            if reply.owed is not None:
                self._on_owed(session, request.ino, reply.owed)

        return _Asked(session, WRITE_BACK, request, attempt_ms, on_answer, until_silent)

    def _release(self, session: SessionId, reply: WrittenBack) -> None:
        """As soon as the reply arrives: the session's next request may be for a new lease."""
        for ino in reply.released:
            self._on_released(session, ino)

    async def look(self, session: SessionId, directory: InodeId, look: Look) -> WrittenBack | None:
        """Query the holder of a directory's write lease, or of claims in it, without retries and without revoking.
        Returns None if it is not connected or the request fails: the caller must then recall the lease."""
        link, answered, seen = self._links.get(session), trio.Event(), None

        def done(reply: Reply[WrittenBack] | ShoalError) -> None:
            nonlocal seen
            if isinstance(reply, ShoalError):
                log.debug("session %d did not report on directory %d: %s", session, directory, reply)
            else:
                self._release(session, seen := reply.body)
            answered.set()

        if link and link.begin_call(WRITE_BACK, WriteBack(session, directory, look), done, timeout_ms=_LOOK_MS):
            self.sent += 1
            self._looking.append(session)
            try:
                await wait_for(answered)
            finally:
                self._looking.remove(session)
        return seen

    async def end_credits(self, session: SessionId) -> None:
        """Notify the session that a quota was set, with one attempt. If that fails, its credits are bounded."""
        await self.ask_once(session, INVALIDATE, Invalidate(session, credits=True))

    async def ask_once[Q: Struct, A: Struct](
        self, session: SessionId, method: Method[Q, A], request: Q, timeout_ms: int = RECALL_ATTEMPT_MS
    ) -> A | None:
        """Send a request on which no lease depends. None: the session's client has not answered, or has refused it."""
        if (link := self._links.get(session)) is None:
            return None
        self.sent += 1
        try:
            return (await link.call(method, request, timeout_ms=timeout_ms)).body
        except ShoalError as error:
            log.debug("session %d has not answered %s: %s", session, method.name, error)
            return None

    def _begin[Q: Struct, A: Struct](self, asked: _Asked[Q, A], ended: Callable[[A | None], None]) -> None:
        """As :meth:`_call`. ``ended`` gets the result later."""
        session, sessions, link = asked.session, self._sessions, self._links.get(asked.session)
        is_live = self._is_current() and sessions.knows(session) and session not in sessions.silent
        since_ms = sessions.contact_ms(session) if is_live else None

        async def repeat() -> None:
            ended(await self._call(replace(asked), since_ms))  # a late reply to the first attempt counts for nothing

        def give_up() -> None:
            if self._attempts.pop(asked, None) is not None:
                self._start(repeat)

        def answered(reply: Reply[A] | ShoalError) -> None:
            if isinstance(reply, ShoalError):
                log.debug("session %d did not acknowledge: %s", session, reply)
                give_up()
            elif self._attempts.pop(asked, None) is not None:
                asked.on_answer(reply.body)
                ended(reply.body)

        self._attempts[asked] = give_up
        timeout_ms = asked.timeout_ms(int(sessions.ttl_ms * RECALL_TIMEOUT_TTLS))
        if is_live and link and link.begin_call(asked.method, asked.request, answered, timeout_ms=timeout_ms):
            self.sent += 1
        else:
            give_up()

    def _start(self, function: Callable[[], Awaitable[None]]) -> None:
        with suppress(RuntimeError):  # the nursery is closed: a node that ends closes its connections last
            self._nursery.start_soon(function)

    async def _call[Q: Struct, A: Struct](self, asked: _Asked[Q, A], since_ms: int | None = None) -> A | None:
        """Send the request until the session answers; None if the session or the leadership has ended, or, with
        ``until_silent``, once the session is silent. An attempt lasts until the session would be fenced, at least
        ``attempt_ms``: the next would make the client begin again."""
        session, method, sessions = asked.session, asked.method, self._sessions
        while self._is_current() and sessions.knows(session):
            is_silent = session in sessions.silent
            if is_silent and asked.until_silent:
                break
            since_ms = sessions.contact_ms(session) if since_ms is None or is_silent else since_ms
            left_ms = int(sessions.ttl_ms * RECALL_TIMEOUT_TTLS) - (sessions.contact_ms(session) - since_ms)
            if left_ms <= 0:
                self._fence(session, f"does not acknowledge {method.name}")
            timeout_ms, on_answer = asked.timeout_ms(left_ms), asked.on_answer
            if (link := self._links.get(session)) is not None:
                with trio.CancelScope() as attempt:
                    self._attempts[asked] = attempt.cancel
                    self.sent += 1
                    try:
                        return (await link.call(method, asked.request, timeout_ms=timeout_ms, on_answer=on_answer)).body
                    except ShoalError as error:
                        log.debug("session %d did not acknowledge: %s", session, error)
                    finally:
                        del self._attempts[asked]
            await trio.sleep(_SILENT_PAUSE_S if is_silent else _PAUSE_S)
        return None

    def _fence(self, session: SessionId, reason: str) -> None:
        if self._sessions.accepts(session):
            log.warning("session %d %s: it is fenced, and ends when its TTL expires", session, reason)
            self._sessions.fence(session)


def _with_choices(request: Invalidate, batch: Iterable[_Recall]) -> Invalidate:
    """Say in which directories existing names may stay. The strictest of the recalls decides."""
    keeps, allowed = set(request.directories), set(request.directories)
    for recall in batch:
        keeps -= recall.what.directories - recall.keeps
        allowed -= recall.what.directories - recall.keeps - recall.may_keep
    return replace(request, keeps=tuple(keeps), may_keep=tuple(allowed - keeps))


def _parts(missed: WriteSet) -> Iterator[WriteSet]:
    """Split missed recalls into parts that each fit a message."""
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
