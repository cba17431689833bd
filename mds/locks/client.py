"""A session's side of file locks: requests them from the leader, and reclaims them from a new one.

A reply counts only if it is from the leadership to which this client talks now. What an older one granted too late was
not reclaimed from the new one: the session does not hold it, and requests it again.

A file is **private** while no other client can lock it unnoticed: the leader does not know it yet, or it has no locks
there and this session has its write lease, which the leader recalls for any other's request. Locks on it need no
request, until :meth:`LockClient.publish` sends them: before the file is sent, and before the lease ends.

**No call succeeds without a valid lease**, because the leader may have ended the session and given its locks away. A
call waits for the lease before it changes anything, and again after a grant, whose reply may be of any age.
"""

import errno
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from itertools import count
from typing import Final, Protocol
from weakref import WeakValueDictionary

import msgspec
import trio

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import LOCK_WAITS_PER_SESSION_MAX
from shoalfs.base.method import Method
from shoalfs.base.tally import Counting, Tally
from shoalfs.mds.locks.table import LockTable
from shoalfs.mds.messages import (
    CANCEL_LOCK,
    GET_LOCK,
    RECLAIM_LOCKS,
    RECLAIMED_LOCKS_MAX,
    SET_LOCK,
    CancelLock,
    GetLock,
    Inode,
    Lock,
    LockAnswer,
    LockKind,
    LockOutcome,
    LocksReclaimed,
    ReclaimLocks,
    SetLock,
)
from shoalfs.transport import waiting
from shoalfs.transport.rpc.server import Reply

LOCK_GRACE_RETRY_MS: Final = 200  # pause between attempts while a new leader does not know all locks yet

log = logging.getLogger("shoal.mds.locks.client")


_ME = SessionId(0)  # the only session in the table of this client's own locks
_LOCAL_MAX = 1_024  # locks of a session, beyond which the leader decides all, because it has a limit
_GIVE_UP_S = 5.0  # how long an interrupted wait asks the leader for its outcome
_PLACES_PER_RANGE: Final = 3 * LOCK_WAITS_PER_SESSION_MAX // 4  # a lock that all processes want leaves some to others


class _RangePlaces(waiting.Lock):
    """Lasts as long as a request holds one or waits for one."""


class WaitPlaces:
    """Bounds how many lock requests of one client wait at the leader. The others wait here, in order."""

    def __init__(self) -> None:
        self._all = waiting.Lock(LOCK_WAITS_PER_SESSION_MAX)
        self._of_ranges = WeakValueDictionary[tuple[int, int, int], _RangePlaces]()

    def has_free(self, lock: Lock) -> bool:
        return bool(self._all.free and self._of_range(lock).free)

    @asynccontextmanager
    async def held(self, lock: Lock) -> AsyncIterator[None]:
        async with self._of_range(lock), self._all:
            yield

    def _of_range(self, lock: Lock) -> _RangePlaces:
        key = lock.ino, lock.start_bytes, lock.end_bytes
        return self._of_ranges.setdefault(key, _RangePlaces(_PLACES_PER_RANGE))


class MetadataSession(Protocol):
    """What this module needs of :class:`~shoalfs.mds.client.session.MdsClient`."""

    @property
    def session(self) -> SessionId: ...

    async def read[Q: msgspec.Struct, A: msgspec.Struct](self, method: Method[Q, A], request: Q) -> Reply[A]: ...

    async def wait_leased(self) -> None: ...


class LockClient:
    """The locks of one session. ``on_lost`` is called with locks that were lost, and the reason: all, when the leader
    has ended the session. ``is_pending``: whether the leader cannot know a file yet. ``is_leased``: whether the session
    has its write lease."""

    def __init__(
        self,
        client: MetadataSession,
        on_lost: Callable[[Sequence[Lock], str], None],
        is_pending: Callable[[InodeId], bool] = lambda ino: False,
        is_leased: Callable[[InodeId], bool] = lambda ino: False,
    ) -> None:
        self._client = client
        self._on_lost = on_lost
        self._table = LockTable()
        # Replies of this leadership count; it knows our locks if _reclaimed_term is the same.
        self._term = 0
        self._reclaimed_term = 0
        self._reclaiming = waiting.Lock()
        self._numbers = count(1)
        # Waits of this client at a leader, to be requested again when there is a new one.
        self._parked = Tally[trio.CancelScope]()
        self._places = WaitPlaces()
        # Owners that may hold a lock that this client does not know of: a wait was interrupted, and its outcome is
        # unknown.
        self._doubtful: set[tuple[InodeId, int, bool]] = set()
        self._is_pending = is_pending
        self._is_leased = is_leased
        # Leased files: True if they are private, False while a reply may say so.
        self._delegated: dict[InodeId, bool] = {}
        # Files with locks that the leader lacks. Those of the first set are decided here; no request for one of the
        # second is sent before its locks are. Invariant: no file is in both.
        self._local: set[InodeId] = set()
        self._unpublished: set[InodeId] = set()
        self._publishing = waiting.Lock()
        self._requests = Tally[InodeId]()  # to set a lock, without a reply yet
        self._last_grant: tuple[Lock, Inode | None] | None = None

    # --- the calls ---------------------------------------------------------------------------------------------------

    def holds(self, ino: InodeId, owner: int, *, flock: bool) -> bool:
        """Whether the owner has, or may have, a lock on the file."""
        return self._table.holds(_ME, ino, owner, flock=flock) or (ino, owner, flock) in self._doubtful

    def held(self, ino: InodeId, owner: int, *, flock: bool) -> tuple[Lock, ...]:
        """The locks that the owner is known to have on the file."""
        return tuple(self._table.owned(_ME, ino, owner, flock=flock))

    def inherit(self, ino: InodeId, owner: int, locks: Iterable[Lock], *, flock: bool) -> None:
        """Another process had this session before. The owner has these locks on the file, which may have been private,
        and a request to change them may have been applied."""
        self._doubtful.add((ino, owner, flock))
        self._unpublished.add(ino)
        for lock in locks:
            self._table.set(_ME, lock)

    async def test(self, lock: Lock) -> Lock | None:
        """The lock that conflicts with this one. Raises ShoalError."""
        return (await self._test(lock)).conflict

    async def other_holder(self, lock: Lock) -> str:
        """The name of another client with a lock that conflicts; empty: there is none. Raises ShoalError."""
        return (await self._test(lock)).holder

    async def _test(self, lock: Lock) -> LockAnswer:
        await self._client.wait_leased()
        if self._is_local(lock.ino):
            return LockAnswer(LockOutcome.DONE, self._term, self._table.conflict(_ME, lock))
        await self.publish()
        return await self._ask(GET_LOCK, lambda: GetLock(self._client.session, self._term, lock))

    async def set(self, lock: Lock) -> Lock | None:
        """Take, change or release a lock. Returns one that conflicts. Raises ShoalError; PosixError(ENOLCK) if there
        are too many. Cancelled: the lock may have been granted, until its owner's next :meth:`set` or the end of the
        session."""
        await self._client.wait_leased()
        if self._is_local(lock.ino):
            return self._set_locally(lock)
        if lock.kind == LockKind.UNLOCK:
            self._table.set(_ME, lock)  # first, so that it is not reclaimed from a new leader
        with self._requesting(lock.ino):
            await self.publish()
            answer = await self._ask(SET_LOCK, lambda: SetLock(self._client.session, self._term, lock))
        if answer.is_private and lock.ino in self._delegated:
            self.delegate(lock.ino)
        if answer.outcome == LockOutcome.DONE:
            self._note(lock)
            self._last_grant = lock, answer.inode
            if lock.kind != LockKind.UNLOCK:
                await self._client.wait_leased()
        else:
            self._table.begin_conversion(_ME, lock)
        return answer.conflict

    async def wait(self, lock: Lock) -> None:
        """Take the lock as soon as it is free. Raises ShoalError; PosixError(EDEADLK) if that would be never.
        Cancelled: the lock is not taken, or this returns with it; but in an outage, :meth:`holds` has to be asked."""
        await self._client.wait_leased()
        if self._is_local(lock.ino):
            if self._set_locally(lock) is None:
                return
            self._local.discard(lock.ino)  # only the leader has queues
            self._unpublished.add(lock.ino)
        with self._requesting(lock.ino):
            await self.publish()
            await self._wait_at_leader(lock)
        await self._client.wait_leased()

    async def _wait_at_leader(self, lock: Lock) -> None:
        self._table.begin_conversion(_ME, lock)
        number, answer = next(self._numbers), None
        try:
            if not self._places.has_free(lock):
                answer = await self._ask(SET_LOCK, lambda: SetLock(self._client.session, self._term, lock))
            while answer is None or answer.outcome not in (LockOutcome.DONE, LockOutcome.DEADLOCK):
                with trio.CancelScope() as scope, self._parked.during((scope,)):
                    answer = await self._wait_once(lock, number)
        except trio.Cancelled:
            if (answer := await self._give_up(lock, number)) is None or answer.outcome != LockOutcome.DONE:
                raise
        if answer.outcome == LockOutcome.DEADLOCK:
            raise PosixError(errno.EDEADLK)
        self._note(lock)
        self._last_grant = lock, answer.inode

    async def _wait_once(self, lock: Lock, number: int) -> LockAnswer:
        async with self._places.held(lock):
            try:
                return await self._ask(SET_LOCK, lambda: SetLock(self._client.session, self._term, lock, number))
            except PosixError as error:
                if error.errno != errno.ENOLCK:
                    raise
            # The leader may still count waits that were interrupted. With too many locks, this raises ENOLCK too.
            await trio.sleep(LOCK_GRACE_RETRY_MS / 1000)
            return await self._ask(SET_LOCK, lambda: SetLock(self._client.session, self._term, lock))

    def take_inode(self, lock: Lock) -> Inode | None:
        """The file as it was when this very request was granted, if that is known."""
        last, self._last_grant = self._last_grant, None
        return last[1] if last is not None and last[0] is lock else None

    async def _give_up(self, lock: Lock, number: int) -> LockAnswer | None:
        """End a wait whose reply is not known. The lock may have been granted, so this tries it once more without
        waiting. None: that has failed, too."""
        with trio.move_on_after(_GIVE_UP_S, shield=True):
            try:
                await self._client.read(CANCEL_LOCK, CancelLock(self._client.session, number))
                return await self._ask(SET_LOCK, lambda: SetLock(self._client.session, self._term, lock))
            except ShoalError as error:
                log.info("cannot cancel a waiting lock request, so the next close releases its lock: %s", error)
        self._doubtful.add((lock.ino, lock.owner, lock.flock))
        return None

    def _note(self, lock: Lock) -> None:
        self._table.set(_ME, lock)
        if lock.kind == LockKind.UNLOCK:
            self._doubtful.discard((lock.ino, lock.owner, lock.flock))

    async def _ask[Q: msgspec.Struct](self, method: Method[Q, LockAnswer], request: Callable[[], Q]) -> LockAnswer:
        """The reply of a leadership that knows our locks. ``request`` makes the request again for each attempt."""
        while True:
            session = self._client.session
            answer = (await self._client.read(method, request())).body
            if session != self._client.session:
                continue  # what it has granted has ended with that session
            if answer.outcome == LockOutcome.RECLAIM:
                if answer.term <= self._reclaimed_term:
                    await trio.sleep(LOCK_GRACE_RETRY_MS / 1000)  # an old leader that does not know of the new one yet
                await self.leader_is(answer.term)
            elif answer.outcome == LockOutcome.GRACE:
                await trio.sleep(LOCK_GRACE_RETRY_MS / 1000)
            elif answer.term == self._term:
                return answer

    # --- private files -----------------------------------------------------------------------------------------------

    def _is_local(self, ino: InodeId) -> bool:
        """Whether the leader has no lock on the file, and cannot get one without :meth:`publish`."""
        if ino in self._local:
            return True
        is_unknown = ino in self._requests or self._reclaiming.locked() or ino in self._unpublished
        if is_unknown or not self._is_private(ino) or any(ino == owner[0] for owner in self._doubtful):
            return False
        return self._table.count(_ME) < _LOCAL_MAX and not self._table.is_locked(ino)

    def _is_private(self, ino: InodeId) -> bool:
        return self._is_pending(ino) or (self._delegated.get(ino, False) and self._is_leased(ino))

    def delegate(self, ino: InodeId) -> None:
        """Decide a file's locks here from now on, if this session has its write lease.

        No other session has a lock on the file, and the leader recalls its write lease before one gets any.
        """
        if self._is_leased(ino):
            self._delegated[ino] = True

    def leases_ended(self, inos: Iterable[InodeId]) -> None:
        """:meth:`publish` must follow before the leader learns that."""
        for ino in inos:
            self._delegated.pop(ino, None)

    def _set_locally(self, lock: Lock) -> Lock | None:
        conflict = self._table.set(_ME, lock)
        (self._local.add if self._table.is_locked(lock.ino) else self._local.discard)(lock.ino)
        return conflict

    def _requesting(self, ino: InodeId) -> Counting:
        self.leases_ended((ino,))
        if self._is_leased(ino):
            self._delegated[ino] = False
        return self._requests.during((ino,))

    @property
    def has_unsent(self) -> bool:
        return bool(self._local or self._unpublished)

    async def publish(self) -> None:
        """Send the locks on files that are no longer private. Raises ShoalError: then these files must not be sent."""
        if not self.has_unsent:
            return
        due = {ino for ino in self._local if not self._is_private(ino)}
        self._local -= due
        self._unpublished |= due
        async with self._publishing:
            for ino in tuple(self._unpublished):
                for lock in list(self._table.locks_on(_ME, ino)):
                    if not await self._publish(lock):
                        self._lose((ino,), "the metadata service has refused it")
                        break
                self._unpublished.discard(ino)

    async def _publish(self, lock: Lock) -> bool:
        """Report a lock that was granted here to the leader. Returns whether the leader has taken it.

        One that was inherited may have been released already.
        """
        session = self._client.session
        try:
            answer = await self._ask(SET_LOCK, lambda: SetLock(session, self._term, lock))
        except PosixError:
            return False
        return answer.outcome == LockOutcome.DONE or (lock.ino, lock.owner, lock.flock) in self._doubtful

    # --- leaders and sessions ----------------------------------------------------------------------------------------

    async def leader_is(self, term: int) -> None:
        """Reclaim our locks from this leadership, unless that is done. Raises ShoalError."""
        async with self._reclaiming:
            while term > self._reclaimed_term:
                # From here on older replies do not count, so no lock is added to those that are reclaimed.
                self._term = term
                self._unpublished |= self._local  # this leader gets them, so it has to learn of their ends
                self._local.clear()
                self._delegated.clear()
                reply = await self._reclaim(term)
                if reply.term != term:
                    term = reply.term
                    continue
                self._reclaimed_term = term
                if reply.lost:
                    self._lose(reply.lost, "after a change of leader this mount reclaimed it too late")
                for scope in self._parked:
                    scope.cancel()

    async def _reclaim(self, term: int) -> LocksReclaimed:
        """Report this session's locks to a new leader, in parts. Returns the last reply."""
        session, rest = self._client.session, tuple(self._table.locks_of(_ME))
        while True:
            locks, rest = rest[:RECLAIMED_LOCKS_MAX], rest[RECLAIMED_LOCKS_MAX:]
            reply = (await self._client.read(RECLAIM_LOCKS, ReclaimLocks(session, term, locks, bool(rest)))).body
            if not rest or reply.term != term:
                return reply

    def session_lost(self) -> None:
        """The session has ended, and all locks with it."""
        lost = list(self._table.locks_of(_ME))
        self._table = LockTable()
        self._doubtful.clear()
        self._local.clear()
        self._delegated.clear()
        self._unpublished.clear()
        self._term = self._reclaimed_term = 0
        if lost:
            self._on_lost(lost, "its session has ended")

    def _lose(self, inos: Iterable[InodeId], reason: str) -> None:
        if lost := [lock for ino in inos for lock in self._table.release_file(_ME, ino)]:
            self._on_lost(lost, reason)
