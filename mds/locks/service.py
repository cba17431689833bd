"""The leader's side of file locks: who may request them, which requests wait, and what a new leader does first.

Locks are in the leader's memory (docs/reference/posix.md). A new leader knows none, so it begins with a **grace
period**: it grants no lock until each session that it found has reclaimed its locks (RECLAIM_LOCKS), or has ended.
When a session ends, its locks are released at once, after it was fenced. A silent session keeps its locks until another
one requests or tests a lock that conflicts, or may conflict: that ends the silent session.

A request that waits stays here, for at most LOCK_PARK_MS, and is answered when its lock is granted: clients do not
poll.

A client repeats a request that got no reply, and the first attempt may still be waiting here. So when a request is
carried out, all others of its owner for those bytes are sent back. The client repeats those that it still wants.
"""

import errno
from collections.abc import Awaitable, Callable, Iterable, Iterator, Set
from contextlib import AbstractContextManager, suppress
from typing import Final, Protocol

import trio
from msgspec import Struct
from msgspec.structs import replace

from shoalfs.base.errors import BadMessage, PosixError, SessionGone
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import LOCK_PARK_MS, LOCK_WAITS_PER_SESSION_MAX
from shoalfs.base.method import Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.locks.holdups import Holdups
from shoalfs.mds.locks.table import LockTable, Refusal, Wait, restored
from shoalfs.mds.locks.turns import Turns
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.waiting import wait_for

LOCKS_PER_SESSION_MAX: Final = 262_144  # 256 processes that lock all their 1,024 open files; ENOLCK beyond

_KINDS = frozenset(m.LockKind)
_FINAL = frozenset({m.LockOutcome.DONE, m.LockOutcome.CONFLICT, m.LockOutcome.CANCELLED, m.LockOutcome.DEADLOCK})

Find = Callable[[InodeId], m.Inode | None]


class _Needs(Protocol):
    def waiting(
        self, waiter: SessionId, holders: Callable[[], Iterable[SessionId]]
    ) -> AbstractContextManager[None]: ...


class Sessions(Protocol):
    """What this module needs of :class:`~shoalfs.mds.leases.session_table.SessionTable`."""

    @property
    def needs(self) -> _Needs: ...

    @property
    def silent(self) -> Set[SessionId]: ...

    def knows(self, session: SessionId) -> bool: ...

    def client(self, session: SessionId) -> str: ...

    def revoke(self, waiter: SessionId, holders: Iterable[SessionId], now_ms: int) -> bool: ...


class Files(Protocol):
    @property
    def find(self) -> Find:
        """A function that returns an inode as it is stored."""

    def writer(self, ino: InodeId) -> SessionId | None:
        """The session with its write lease, which may decide the locks itself."""

    async def recall(self, session: SessionId, ino: InodeId) -> None:
        """End that lease for this other session."""

    def uncached(self, session: SessionId, ino: InodeId) -> m.Inode | None:
        """The inode, unless the session caches it, or another may have uncommitted writes."""


class _Parked:
    """A request that waits, and the outcome that ends the wait."""

    def __init__(self, wait: Wait) -> None:
        self.wait = wait
        self.outcome: m.LockOutcome | None = None
        self.ended = trio.Event()

    def end(self, outcome: m.LockOutcome) -> None:
        if self.outcome is None:
            self.outcome = outcome
            self.ended.set()


class _Attempt(Struct, eq=False):
    """A request to set a lock that has no reply yet."""

    lock: m.Lock
    is_overtaken: bool = False
    parked: _Parked | None = None


class LeaderLocks:
    """The locks that this leadership has granted, and the requests that wait for some."""

    def __init__(self) -> None:
        self._table = LockTable()
        self._turns = Turns()
        # Files with a free lock that a session leaves to others for a moment. The event: another session has it.
        self._left_free: dict[InodeId, trio.Event] = {}
        self._parked: dict[tuple[SessionId, int], _Parked] = {}
        self.unreclaimed: set[SessionId] = set()  # sessions of the replicated state that have yet to reclaim locks
        self._lost: dict[SessionId, set[InodeId]] = {}  # of those, in the parts that they have reclaimed so far
        self.term = 0

    def lead(self, term: int, sessions: Iterable[SessionId]) -> None:
        """Begin a leadership. Waiting requests end: their clients reclaim locks, then repeat them."""
        for parked in list(self._parked.values()):
            parked.end(m.LockOutcome.RECLAIM)
        self._table = LockTable()
        self._turns = Turns()
        self._parked = {}
        self.unreclaimed = set(sessions)
        self._lost = {}
        self.term = term

    def opened(self, session: SessionId) -> None:
        """A session that begins under this leadership has no locks to reclaim."""
        self.unreclaimed.discard(session)

    def has_any(self, session: SessionId) -> bool:
        """Whether the session holds a lock, or waits for one."""
        return bool(self._table.count(session) or self._table.waits(session))

    def ended(self, session: SessionId) -> None:
        self.unreclaimed.discard(session)
        for (sid, _), parked in list(self._parked.items()):
            if sid == session:
                parked.end(m.LockOutcome.CANCELLED)
        self._lost.pop(session, None)
        self._table.end(session)
        self._answer_granted()

    def reclaim(self, session: SessionId, locks: Iterable[m.Lock], *, is_partial: bool) -> list[InodeId]:
        """Grant a session the locks that it reclaims, once. With the last part, returns the files where it cannot have
        them."""
        if session not in self.unreclaimed:
            return []
        if self.count(session) > 2 * LOCKS_PER_SESSION_MAX:  # an unlock can split a lock, so the limit is not exact
            raise BadMessage(f"a session has at most {LOCKS_PER_SESSION_MAX} locks")
        self._lost.setdefault(session, set()).update(restored(self._table, session, locks))
        if is_partial:
            return []
        self.unreclaimed.discard(session)
        for ino in (lost := sorted(self._lost.pop(session))):
            self._table.release_file(session, ino)
        return lost

    def count(self, session: SessionId) -> int:
        return self._table.count(session)

    def test(self, session: SessionId, lock: m.Lock) -> m.Lock | None:
        return self._table.conflict(session, lock)

    def is_locked(self, ino: InodeId) -> bool:
        return self._table.is_locked(ino)

    def holders(self, ino: InodeId) -> Set[SessionId]:
        return self._table.holders(ino)

    def in_the_way(self, session: SessionId, lock: m.Lock) -> Iterator[SessionId]:
        return self._table.in_the_way(session, lock)

    def set(self, session: SessionId, lock: m.Lock) -> m.Lock | None:
        conflict = self._table.set(session, lock)
        self._was_taken(lock)
        self._answer_granted()
        return conflict

    def about_to_release(self, session: SessionId, lock: m.Lock, find: Find, now_ms: int) -> None:
        """Call this before the lock is released: it may be that of a lock file that was removed."""
        waiting = self._table.others_waiting(session, lock)
        inode = find(lock.ino) if waiting else None
        if inode is not None and not inode.nlink:
            self._turns.had(session, lock.ino, inode.btime_ns, waiting, now_ms)

    def pause_ms(self, session: SessionId, lock: m.Lock, find: Find, now_ms: int) -> int:
        """For how long other sessions may take the lock before this one."""
        if not self._turns or not self._table.is_free(lock):
            return 0
        inode = find(lock.ino)
        return self._turns.pause_ms(session, None if inode is None else inode.btime_ns, now_ms)

    async def let_others_first(self, lock: m.Lock, pause_ms: int) -> None:
        """Return after that time, or once another session has the lock: then there is a queue to join."""
        taken = self._left_free.setdefault(lock.ino, trio.Event())
        with trio.move_on_after(pause_ms / 1000):
            await taken.wait()
        if self._left_free.get(lock.ino) is taken:
            del self._left_free[lock.ino]
            taken.set()

    def _was_taken(self, lock: m.Lock) -> None:
        if lock.ino in self._left_free and not self._table.is_free(lock):
            self._left_free.pop(lock.ino).set()

    def wait(self, session: SessionId, lock: m.Lock, number: int) -> _Parked | m.LockOutcome:
        """Grant the lock, or queue the request. Raises PosixError(ENOLCK)."""
        key = (session, number)
        if self._table.waits(session) >= LOCK_WAITS_PER_SESSION_MAX:
            raise PosixError(errno.ENOLCK)
        if (before := self._parked.get(key)) is not None:
            self.leave(before)  # the same request again, over another connection
        answer = self._table.wait(session, lock, number)
        self._was_taken(lock)
        self._answer_granted()
        if answer is None:
            return m.LockOutcome.DONE
        if answer is Refusal.DEADLOCK:
            return m.LockOutcome.DEADLOCK
        assert isinstance(answer, Wait)
        self._parked[key] = parked = _Parked(answer)
        return parked

    def cancel(self, session: SessionId, number: int) -> None:
        parked = self._parked.get((session, number))
        if parked is not None:
            parked.end(m.LockOutcome.CANCELLED)
            self.leave(parked)

    def leave(self, parked: _Parked) -> None:
        """The request is about to be answered: it does not wait any more."""
        parked.end(m.LockOutcome.WAITING)
        key = (parked.wait.owner[0], parked.wait.number)
        if self._parked.get(key) is parked:  # otherwise an equal wait in the table is that of a later attempt
            self._table.cancel(parked.wait)
            del self._parked[key]

    def _answer_granted(self) -> None:
        for wait in self._table.granted():
            self._parked[wait.owner[0], wait.number].end(m.LockOutcome.DONE)


class LockService:
    """Answers the requests for file locks.

    ``lead`` returns once this node may answer. ``hear`` raises SessionGone or NotAllowed unless the session is alive
    and the caller owns it. ``leads`` says whether this node may answer now.
    """

    def __init__(
        self,
        locks: LeaderLocks,
        sessions: Sessions,
        lead: Callable[[], Awaitable[None]],
        hear: Callable[[Call, SessionId], None],
        now_ms: Callable[[], int],
        files: Files,
        leads: Callable[[], bool],
    ) -> None:
        self._files = files
        self._leads = leads
        self.holdups = Holdups(now_ms)
        self._find = files.find
        self._locks = locks
        self._sessions = sessions
        self._lead = lead
        self._hear = hear
        self._now_ms = now_ms
        self._attempts: dict[tuple[SessionId, InodeId, int, bool], list[_Attempt]] = {}  # by owner; no empty lists

    def install(self, service: Service) -> None:
        service.add(m.SET_LOCK, self._set)
        service.add(m.GET_LOCK, self._test)
        service.add(m.CANCEL_LOCK, self._cancel)
        service.add(m.RECLAIM_LOCKS, self._reclaim)

    def _decide(self, request: m.SetLock) -> m.LockAnswer:
        lock = request.lock
        conflict = self._locks.set(request.session, lock)
        is_free = not self._locks.unreclaimed and not self._locks.is_locked(lock.ino)
        if is_free and self._files.writer(lock.ino) == request.session:
            return m.LockAnswer(m.LockOutcome.DONE, self._locks.term, is_private=True)
        return self._answer(m.LockOutcome.CONFLICT if conflict else m.LockOutcome.DONE, conflict)

    def _with_inode(self, request: m.SetLock, answer: m.LockAnswer) -> m.LockAnswer:
        """The holder of a lock must see what the previous one has written."""
        if answer.outcome != m.LockOutcome.DONE or request.lock.kind == m.LockKind.UNLOCK or not self._leads():
            return answer
        return replace(answer, inode=self._files.uncached(request.session, request.lock.ino))

    async def _set(self, call: Call, request: m.SetLock, payload: memoryview) -> m.LockAnswer:
        lock = request.lock
        attempts = self._attempts.setdefault(key := (request.session, lock.ino, lock.owner, lock.flock), [])
        attempts.append(attempt := _Attempt(lock))
        try:
            answer = await self._carry_out(call, request, attempt)
        finally:
            attempts.remove(attempt)
            if not attempts:
                del self._attempts[key]
        if answer.outcome in _FINAL:
            for other in attempts:
                if other.lock.start_bytes <= lock.end_bytes and lock.start_bytes <= other.lock.end_bytes:
                    other.is_overtaken = True
                    if other.parked is not None:
                        self._locks.leave(other.parked)
        return self._with_inode(request, answer)

    async def _carry_out(self, call: Call, request: m.SetLock, attempt: _Attempt) -> m.LockAnswer:
        lock = request.lock
        if (early := await self._check(call, request.session, request.term, lock)) is not None:
            return early
        if lock.kind == m.LockKind.UNLOCK:
            self._locks.about_to_release(request.session, lock, self._find, self._now_ms())
        elif request.wait and (pause_ms := self._locks.pause_ms(request.session, lock, self._find, self._now_ms())):
            await self._locks.let_others_first(lock, pause_ms)
            if (early := await self._check(call, request.session, request.term, lock)) is not None:
                return early
        if attempt.is_overtaken:
            return self._answer(m.LockOutcome.GRACE)
        if lock.kind != m.LockKind.UNLOCK and self._locks.count(request.session) >= LOCKS_PER_SESSION_MAX:
            raise PosixError(errno.ENOLCK)
        if not request.wait or lock.kind == m.LockKind.UNLOCK or not self._locks.is_locked(lock.ino):
            return self._decide(request)
        term = self._locks.term
        parked = self._locks.wait(request.session, lock, request.wait)
        if isinstance(parked, m.LockOutcome):
            return self._answer(parked)
        attempt.parked = parked
        holder = next(self._locks.in_the_way(request.session, lock), SessionId(0))
        try:
            with (
                self.holdups.waiting(request.session, holder, "lock", lock.ino),
                self._sessions.needs.waiting(request.session, lambda: self._locks.in_the_way(request.session, lock)),
            ):
                await wait_for(parked.ended, trio.current_time() + LOCK_PARK_MS / 1000)
        finally:
            # Also when the connection is lost: if the lock was granted meanwhile, the client requests it again and has
            # it.
            self._locks.leave(parked)
        assert parked.outcome is not None
        return m.LockAnswer(parked.outcome, term)

    async def _test(self, call: Call, request: m.GetLock, payload: memoryview) -> m.LockAnswer:
        if (early := await self._check(call, request.session, request.term, request.lock)) is not None:
            return early
        conflict = self._locks.test(request.session, request.lock)
        answer = self._answer(m.LockOutcome.CONFLICT if conflict else m.LockOutcome.DONE, conflict)
        others = (one for one in self._locks.in_the_way(request.session, request.lock) if one != request.session)
        other = next(filter(self._sessions.knows, others), None)
        return answer if other is None else replace(answer, holder=self._sessions.client(other) or f"session {other}")

    async def _cancel(self, call: Call, request: m.CancelLock, payload: memoryview) -> Nothing:
        await self._lead()
        with suppress(SessionGone):  # its waits have ended with it
            self._hear(call, request.session)
        self._locks.cancel(request.session, request.wait)
        return Nothing()

    async def _reclaim(self, call: Call, request: m.ReclaimLocks, payload: memoryview) -> m.LocksReclaimed:
        await self._lead()
        self._hear(call, request.session)
        if len(request.locks) > m.RECLAIMED_LOCKS_MAX:
            raise BadMessage(f"at most {m.RECLAIMED_LOCKS_MAX} locks are reclaimed at a time")
        for lock in request.locks:
            _check_lock(lock)
        if request.term != self._locks.term:
            return m.LocksReclaimed(self._locks.term)  # meant for another leader: nothing is reclaimed
        lost = self._locks.reclaim(request.session, request.locks, is_partial=request.is_partial)
        return m.LocksReclaimed(self._locks.term, tuple(lost))

    async def _check(self, call: Call, session: SessionId, term: int, lock: m.Lock) -> m.LockAnswer | None:
        """The reply to a request that cannot be carried out now; None: it can. Raises SessionGone, NotAllowed,
        BadMessage."""
        while True:
            await self._lead()
            early = self._refusal(call, session, term, lock)
            if early is not None or lock.kind == m.LockKind.UNLOCK or not self._needs_recall(session, lock):
                return early
            await self._files.recall(session, lock.ino)

    def _refusal(self, call: Call, session: SessionId, term: int, lock: m.Lock) -> m.LockAnswer | None:
        self._hear(call, session)
        _check_lock(lock)
        if term != self._locks.term or session in self._locks.unreclaimed:
            return self._answer(m.LockOutcome.RECLAIM)
        if lock.kind == m.LockKind.UNLOCK:
            return None
        unreclaimed = self._locks.unreclaimed
        is_revoking = self._sessions.silent and self._sessions.revoke(
            session, unreclaimed or self._locks.in_the_way(session, lock), self._now_ms()
        )
        return self._answer(m.LockOutcome.GRACE) if is_revoking or unreclaimed else None

    def _needs_recall(self, session: SessionId, lock: m.Lock) -> bool:
        writer = self._files.writer(lock.ino)
        if writer in (None, session) or self._locks.holders(lock.ino) - {writer}:
            return False  # the file is private only while no other session has a lock on it
        # The writer releases a lock that conflicts only after it has sent all others.
        return self._locks.test(session, lock) is None

    def _answer(self, outcome: m.LockOutcome, conflict: m.Lock | None = None) -> m.LockAnswer:
        return m.LockAnswer(outcome, self._locks.term, conflict)


def _check_lock(lock: m.Lock) -> None:
    if not 0 <= lock.start_bytes <= lock.end_bytes <= m.LOCK_END or lock.kind not in _KINDS:
        raise BadMessage("not a valid range or kind of a lock")
