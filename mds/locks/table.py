"""Locks of flock(2) and fcntl(2): their owners, the requests that wait, and whether waiting would ever end. Pure.

Locks of different owners on the same bytes of a file are all READ, or there is only one. An owner is (session, lock
owner in that session's kernel); flock and fcntl locks do not affect each other. A new lock replaces those of its owner
on the same bytes; adjacent locks of one kind are joined, as in fs/locks.c of Linux.

The leader has a table for all sessions; each client has one for its own locks, to reclaim them from a new leader.
"""

import enum
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds.messages import Lock, LockKind

type Owner = tuple[SessionId, int]
type _Place = tuple[InodeId, bool]  # (inode, of flock)


class Held(NamedTuple):
    start_bytes: int
    end_bytes: int  # the last byte
    owner: Owner
    kind: LockKind
    pid: int


class Wait(NamedTuple):
    """A request that waits for a lock; its session chose ``number``."""

    owner: Owner
    number: int
    lock: Lock


class Refusal(enum.Enum):
    DEADLOCK = enum.auto()


class LockTable:
    """All locks, and the requests that wait for one.

    After a change, :meth:`granted` returns the requests that no longer wait.
    """

    def __init__(self) -> None:
        # Each list is sorted, and no two of its locks overlap. Invariant of these three: nothing in them is empty.
        self._held: dict[_Place, dict[Owner, list[Held]]] = {}
        # The lists that have a WRITE lock: every process of a job may share a lock, and must not look at all others.
        self._writing: dict[_Place, dict[Owner, list[Held]]] = {}
        self._of_session: dict[SessionId, dict[tuple[_Place, Owner], list[Held]]] = {}
        # In the order of their arrival. Invariant: no empty lists.
        self._waits: dict[_Place, list[Wait]] = {}
        self._waits_of: defaultdict[Owner, list[Wait]] = defaultdict(list)
        # Invariant: how many locks of each session are in _held.
        self._count: Counter[SessionId] = Counter()
        self._granted: list[Wait] = []

    # --- reads -------------------------------------------------------------------------------------------------------

    def count(self, session: SessionId) -> int:
        return self._count[session]

    def waits(self, session: SessionId) -> int:
        return sum(len(waits) for (sid, _), waits in self._waits_of.items() if sid == session)

    def others_waiting(self, session: SessionId, lock: Lock) -> frozenset[SessionId]:
        waits = self._waits.get((lock.ino, lock.flock), ())
        return frozenset(wait.owner[0] for wait in waits if wait.owner[0] != session)

    def is_free(self, lock: Lock) -> bool:
        return (lock.ino, lock.flock) not in self._held

    def is_locked(self, ino: InodeId) -> bool:
        return (ino, True) in self._held or (ino, False) in self._held

    def holders(self, ino: InodeId) -> set[SessionId]:
        return {session for flock in (False, True) for session, _ in self._held.get((ino, flock), ())}

    def conflict(self, session: SessionId, lock: Lock) -> Lock | None:
        held = next(self._conflicts((session, lock.owner), lock), None)
        return held and _as_lock(session, lock, held)

    def in_the_way(self, session: SessionId, lock: Lock) -> Iterator[SessionId]:
        """The session of each lock that conflicts."""
        return (held.owner[0] for held in self._conflicts((session, lock.owner), lock))

    def holds(self, session: SessionId, ino: InodeId, owner: int, *, flock: bool) -> bool:
        return (session, owner) in self._held.get((ino, flock), ())

    def owned(self, session: SessionId, ino: InodeId, owner: int, *, flock: bool) -> Iterator[Lock]:
        for held in self._own((ino, flock), (session, owner)):
            yield Lock(ino, flock, owner, held.start_bytes, held.end_bytes, int(held.kind), held.pid)

    def locks_of(self, session: SessionId) -> Iterator[Lock]:
        for (ino, flock), (_, owner) in self._of_session.get(session, ()):
            yield from self.owned(session, ino, owner, flock=flock)

    def locks_on(self, session: SessionId, ino: InodeId) -> Iterator[Lock]:
        for flock in (False, True):
            for holder, owner in self._held.get((ino, flock), ()):
                if holder == session:
                    yield from self.owned(session, ino, owner, flock=flock)

    def _own(self, place: _Place, owner: Owner) -> list[Held]:
        return self._held.get(place, {}).get(owner, [])

    def _conflicts(self, owner: Owner, lock: Lock) -> Iterator[Held]:
        is_write = lock.kind == LockKind.WRITE
        for other, locks in (self._held if is_write else self._writing).get((lock.ino, lock.flock), {}).items():
            for held in locks if other != owner else ():
                if held.start_bytes > lock.end_bytes:
                    break
                if held.end_bytes >= lock.start_bytes and (is_write or held.kind == LockKind.WRITE):
                    yield held

    # --- changes -----------------------------------------------------------------------------------------------------

    def set(self, session: SessionId, lock: Lock) -> Lock | None:
        """Take, change or release a lock. Returns one that conflicts; then nothing has changed, except that a flock of
        the other kind is released before the new one is requested (flock(2))."""
        owner = (session, lock.owner)
        place = (lock.ino, lock.flock)
        if lock.kind == LockKind.UNLOCK:
            self._clear(place, owner, lock.start_bytes, lock.end_bytes)
            self._wake(place)
            return None
        if place not in self._held and place not in self._waits:
            self._grant(owner, lock)
            return None
        self.begin_conversion(session, lock)
        conflict = self.conflict(session, lock)
        if conflict is None:
            self._grant(owner, lock)
            self._wake(place)  # a writer may have become a reader
        return conflict

    def begin_conversion(self, session: SessionId, lock: Lock) -> None:
        """Release a lock of the other kind before the new one is requested, as flock(2) does."""
        owner, place = (session, lock.owner), (lock.ino, lock.flock)
        if lock.flock and any(held.kind != lock.kind for held in self._own(place, owner)):
            self._clear(place, owner, lock.start_bytes, lock.end_bytes)
            self._wake(place)

    def wait(self, session: SessionId, lock: Lock, number: int) -> Wait | Refusal | None:
        """Take the lock, or wait for it. None: taken. DEADLOCK: owners of conflicting locks wait for this owner (fcntl
        only)."""
        if self.set(session, lock) is None:
            return None
        wait = Wait((session, lock.owner), number, lock)
        if not lock.flock and self._would_circle(wait):
            return Refusal.DEADLOCK
        self._waits.setdefault((lock.ino, lock.flock), []).append(wait)
        self._waits_of[wait.owner].append(wait)
        return wait

    def cancel(self, wait: Wait) -> None:
        """End a wait; does nothing if it has ended already."""
        place = (wait.lock.ino, wait.lock.flock)
        if wait in self._waits.get(place, ()):
            self._forget(place, wait)

    def end(self, session: SessionId) -> None:
        for owner in [owner for owner in self._waits_of if owner[0] == session]:
            for wait in list(self._waits_of[owner]):
                self.cancel(wait)
        ended = list(self._of_session.get(session, ()))
        for place, owner in ended:
            self._store(place, owner, [])
        for place in dict(ended):
            self._wake(place)
        del self._count[session]

    def release_file(self, session: SessionId, ino: InodeId) -> list[Lock]:
        """Release all locks of the session on the file, and return them."""
        locks = list(self.locks_on(session, ino))
        for lock in locks:
            self.set(session, replace(lock, kind=LockKind.UNLOCK))
        return locks

    def granted(self) -> list[Wait]:
        """The requests that waited and were granted since the last call."""
        granted, self._granted = self._granted, []
        return granted

    # --- inside ------------------------------------------------------------------------------------------------------

    def _grant(self, owner: Owner, lock: Lock) -> None:
        place = (lock.ino, lock.flock)
        kind = LockKind(lock.kind)
        self._clear(place, owner, lock.start_bytes, lock.end_bytes)
        start, end = lock.start_bytes, lock.end_bytes
        kept: list[Held] = []
        for held in self._own(place, owner):
            if held.kind == kind and held.start_bytes <= end + 1 and start <= held.end_bytes + 1:
                start, end = min(start, held.start_bytes), max(end, held.end_bytes)
            else:
                kept.append(held)
        kept.append(Held(start, end, owner, kind, lock.pid))
        self._store(place, owner, sorted(kept))

    def _clear(self, place: _Place, owner: Owner, start: int, end: int) -> None:
        """Remove the owner's locks from ``start`` to ``end``, both included; the parts outside stay."""
        kept: list[Held] = []
        for held in (before := self._own(place, owner)):
            if held.end_bytes < start or held.start_bytes > end:
                kept.append(held)
                continue
            for part in ((held.start_bytes, start - 1), (end + 1, held.end_bytes)):
                if part[0] <= part[1]:
                    kept.append(held._replace(start_bytes=part[0], end_bytes=part[1]))
        if before:
            self._store(place, owner, kept)

    def _store(self, place: _Place, owner: Owner, locks: list[Held]) -> None:
        self._count[owner[0]] += len(locks) - len(self._own(place, owner))
        _put(self._held, place, owner, locks)
        _put(self._writing, place, owner, locks if any(held.kind == LockKind.WRITE for held in locks) else [])
        _put(self._of_session, owner[0], (place, owner), locks)

    def _wake(self, place: _Place) -> None:
        """Grant locks to waiting requests that no longer conflict, in the order of their arrival. Starts again after
        each, because its lock may replace a stronger one of the same owner."""
        while place in self._waits and (wait := self._first_free(place)) is not None:
            self._forget(place, wait)
            self._grant(wait.owner, wait.lock)
            self._granted.append(wait)

    def _first_free(self, place: _Place) -> Wait | None:
        waits = self._waits.get(place, ())
        return next((wait for wait in waits if next(self._conflicts(wait.owner, wait.lock), None) is None), None)

    def _forget(self, place: _Place, wait: Wait) -> None:
        self._waits[place].remove(wait)
        if not self._waits[place]:
            del self._waits[place]
        self._waits_of[wait.owner].remove(wait)
        if not self._waits_of[wait.owner]:
            del self._waits_of[wait.owner]

    def _would_circle(self, wait: Wait) -> bool:
        """Whether an owner for which ``wait`` would wait is itself waiting, directly or not, for the owner of
        ``wait``."""
        seen: set[Owner] = set()
        todo = self._owners(wait)
        while todo:
            owner = todo.pop()
            if owner == wait.owner:
                return True
            if owner not in seen:
                seen.add(owner)
                for other in self._waits_of.get(owner, ()):
                    if not other.lock.flock:
                        todo += self._owners(other)
        return False

    def _owners(self, wait: Wait) -> list[Owner]:
        return [held.owner for held in self._conflicts(wait.owner, wait.lock)]


def _put[K, L](table: dict[K, dict[L, list[Held]]], outer: K, inner: L, locks: list[Held]) -> None:
    if locks:
        table.setdefault(outer, {})[inner] = locks
    elif outer in table:
        table[outer].pop(inner, None)
        if not table[outer]:
            del table[outer]


def _as_lock(session: SessionId, asked: Lock, held: Held) -> Lock:
    """The lock as ``session`` sees it. A process of another machine has no number here."""
    pid = held.pid if held.owner[0] == session else 0
    return Lock(asked.ino, asked.flock, held.owner[1], held.start_bytes, held.end_bytes, int(held.kind), pid)


def restored(table: LockTable, session: SessionId, locks: Iterable[Lock]) -> list[InodeId]:
    """Add the locks that a session reclaims from a new leader. Returns the files where one conflicts with another
    session's lock: there the session gets none."""
    claimed = list(locks)
    lost = {lock.ino for lock in claimed if table.conflict(session, lock) is not None}
    for lock in claimed:
        if lock.ino not in lost:
            table.set(session, lock)
    return sorted(lost)
