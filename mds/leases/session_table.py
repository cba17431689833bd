"""The live sessions and their open inodes, in the leader's memory. Pure: the caller passes the time.

That a session *exists* is replicated state. Only the leader knows when it was last renewed and which inodes it has
open, because a Raft entry for every open would cost more than the open. So a new leader begins with a **grace period**:
it gives every session a fresh TTL, and requests its open inodes at its next renewal. Until all have reported or ended,
every orphan counts as open.

**Courtesy.** A session that is not renewed within its TTL is **silent**: its client has stopped using its caches, so no
recall of those waits for it. It keeps its writes and locks until another client needs one, or ``courtesy_ms`` is over.
It keeps its open files, too. A client opens leased files without a request, so each inode whose recall it has missed
counts as open until it acknowledges that recall.

Silence is measured on a clock that stops while the leader hears no peer at all, or does not run. That clock is never
ahead of the real one, so a client's leases always end before its session counts as silent.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from itertools import chain, takewhile
from typing import Final

from shoalfs.base.certificate import is_proof
from shoalfs.base.errors import NotAllowed, SessionGone
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import COURTESY_MS_DEFAULT, LEASE_TTLS, SESSION_RENEWALS_PER_TTL
from shoalfs.mds.leases.late_sessions import LateSessions
from shoalfs.mds.leases.needs import Needs
from shoalfs.mds.messages import (
    FENCED_CHARS_MAX,
    FENCED_REPORTED_MAX,
    LOST_LOCK_CHARS_MAX,
    LOST_LOCKS_REPORTED_MAX,
    SLOW_REPORTED_MAX,
    WAIT_CHARS_MAX,
    WAITS_REPORTED_MAX,
    Renew,
    SlowTarget,
)

OPENS_PER_SESSION_MAX: Final = 1_000_000  # inodes that one session may have open; ENFILE beyond
_READ_BYTES_MAX: Final = 1 << 48  # between two renewals: whatever a client reports, its rate fits the status


@dataclass(slots=True)
class _Live:
    client: str
    renewed_ms: int
    heard_ms: int  # the same moment, on the clock of silence
    reported: bool  # its opens are known and its old caches dropped: it has reported, or was opened under this leader
    is_fenced: bool = False  # fenced: it did not drop its caches in time, so its requests are rejected, and it expires
    back_ms: int | None = None  # when it was renewed after a cut that had outlasted its leases
    contact_ms: int = 0  # see :meth:`SessionTable.contact_ms`
    opens: set[InodeId] = field(default_factory=set)
    owner: str = ""  # the identity that may use it: see LinkInfo.peer
    read_bytes: int | None = None  # as its last renewal reported
    lost: int = 0  # likewise
    read_bytes_per_s: int = 0  # between its last two renewals
    slow: tuple[SlowTarget, ...] = ()  # as its last renewal reported
    waits: tuple[str, ...] = ()  # likewise
    locks_lost: int = 0  # likewise
    last_locks_lost: tuple[str, ...] = ()  # likewise
    fenced: tuple[str, ...] = ()  # likewise
    unacknowledged: int | None = None  # likewise
    maps_files: bool = True  # likewise
    open_files: int | None = None  # likewise
    crash: str = ""  # likewise


_Texts = tuple[str, ...]


class SessionTable:
    def __init__(self, ttl_ms: int, courtesy_ms: int = COURTESY_MS_DEFAULT) -> None:
        self.ttl_ms = ttl_ms
        self.courtesy_ms = courtesy_ms
        self.needs = Needs()
        self.late = LateSessions()
        self.silent: set[SessionId] = set()  # as :meth:`lapse` has found them; not to be changed by others
        self.marked: set[SessionId] = set()  # may be marked as silent in the log: they must not rely on leases
        self.unanswered: dict[SessionId, set[InodeId]] = {}  # those whose recalls it has missed; no empty sets
        self._heard_ms = self._heard_at_ms = 0  # the clock of silence and the real one, when a peer was last heard
        self.slack_ms = 0  # a session that has reported lives so much longer
        self._live: dict[SessionId, _Live] = {}  # Invariant: in the order of ``renewed_ms``
        # Invariant: the number of sessions that have the inode in their ``opens``; no zero entries.
        self._holders: Counter[InodeId] = Counter()
        self._removers: dict[InodeId, SessionId] = {}  # of those of them that were removed under this leader
        self._newly_removed: list[InodeId] = []  # see :meth:`take_removed`
        self.unreported: set[SessionId] = set()  # Invariant: those of ``_live`` that are not ``reported``

    def lead(
        self,
        sessions: Iterable[tuple[SessionId, str]],
        now_ms: int,
        owners: Mapping[SessionId, str] | None = None,
        silent: Set[SessionId] = frozenset(),
    ) -> None:
        """Begin a leadership: all sessions of the replicated state have yet to report, and get a fresh TTL unless they
        are marked as ``silent`` there.
        """
        owners = owners or {}
        self.hear(now_ms)
        self._live = {
            sid: _Live(client, now_ms, self._heard_ms, reported=False, owner=owners.get(sid, ""))
            for sid, client in sorted(sessions, key=lambda session: session[0] not in silent)
        }
        for session in silent:
            self._live[session].renewed_ms -= self.ttl_ms
        self.unreported = set(self._live)
        self._holders.clear()
        self._removers.clear()
        self.unanswered.clear()
        self.late = LateSessions()
        self.silent, self.marked = set(silent), set(silent)

    def hear(self, now_ms: int) -> None:
        """A request of any peer has arrived."""
        if now_ms != self._heard_at_ms:
            self._heard_ms, self._heard_at_ms = self._clock_ms(now_ms), now_ms

    def _clock_ms(self, now_ms: int) -> int:
        """The clock of silence. Some peer sends within half a TTL, so only that much of a longer gap counts."""
        return self._heard_ms + min(now_ms - self._heard_at_ms, self.ttl_ms // 2)

    def opened(self, session: SessionId, client: str, now_ms: int, owner: str = "") -> None:
        """A session was opened under this leader (or its opening was repeated)."""
        self.hear(now_ms)
        self._live.setdefault(session, _Live(client, now_ms, self._heard_ms, reported=True)).owner = owner

    def ended(self, session: SessionId) -> None:
        live = self._live.pop(session, None)
        self.unreported.discard(session)
        self.silent.discard(session)
        self.marked.discard(session)
        self.unanswered.pop(session, None)
        self.late.forget(session)
        if live is not None:
            self._drop(live.opens)

    @property
    def count(self) -> int:
        return len(self._live)

    def live(self) -> list[SessionId]:
        """Return the sessions that are not silent."""
        return [session for session in self._live if session not in self.silent]

    def knows(self, session: SessionId) -> bool:
        return session in self._live

    def accepts(self, session: SessionId) -> bool:
        """Whether the session is alive and its requests are accepted."""
        live = self._live.get(session)
        return live is not None and not live.is_fenced

    def check(self, session: SessionId, who: str) -> None:
        """Check that ``who`` may use the session.

        Raises SessionGone if it has ended or is fenced, and NotAllowed if it belongs to another client.
        """
        if (live := self._live.get(session)) is None or live.is_fenced:
            raise SessionGone
        if live.owner != who and not self.belongs(session, who):
            raise NotAllowed(f"session {session} belongs to another client: open a session of your own")

    def belongs(self, session: SessionId, who: str) -> bool:
        """Whether a client with the proved identity ``who`` may use the session, which must be known. A session without
        an owner belongs to the first identity that uses it: that of the client that opened it. So does one whose owner
        was proved in another way, to another node, because the two cannot be compared."""
        live = self._live[session]
        if who and live.owner != who and (not live.owner or is_proof(live.owner) != is_proof(who)):
            live.owner = who
        return live.owner == who

    def fence(self, session: SessionId) -> None:
        """Fence the session: reject all its further requests. It ends once it confirms that its caches are dropped, or
        when its TTL is over: until then its client may rely on its leases."""
        if session in self._live:
            self._live[session].is_fenced = True

    def contact_ms(self, session: SessionId) -> int:
        """A clock of a known session that runs only while its renewals arrive."""
        return self._live[session].contact_ms

    def client(self, session: SessionId) -> str:
        """The name of a known session's client, for operators."""
        return self._live[session].client

    def has_reported(self, session: SessionId) -> bool:
        live = self._live.get(session)
        return live is not None and live.reported

    def in_grace(self, besides: SessionId) -> bool:
        """Whether a session other than ``besides`` may hold leases that the present leader does not know of."""
        return len(self.unreported) > (besides in self.unreported)

    def renew(
        self,
        session: SessionId,
        opens: Iterable[InodeId] | None,
        now_ms: int,
        read_bytes: int = 0,
        *,
        is_partial: bool = False,
    ) -> bool:
        """The session was renewed. Returns whether it should report its open inodes. The session must be known."""
        live = self._live[session] = self._live.pop(session)
        if live.read_bytes is not None and now_ms > live.renewed_ms:
            more_bytes = min(max(0, read_bytes - live.read_bytes), _READ_BYTES_MAX)
            live.read_bytes_per_s = 1000 * more_bytes // (now_ms - live.renewed_ms)
        live.contact_ms += min(now_ms - live.renewed_ms, self.ttl_ms // SESSION_RENEWALS_PER_TTL)
        self.late.renewed(session, live.contact_ms)
        if now_ms - live.renewed_ms > self.ttl_ms * LEASE_TTLS:
            live.back_ms = now_ms
        self.hear(now_ms)
        self.silent.discard(session)
        live.renewed_ms, live.heard_ms, live.read_bytes = now_ms, self._heard_ms, read_bytes
        if opens is not None and not live.reported:
            if not is_partial:
                live.reported = True
                self.unreported.discard(session)
            for ino in opens:
                self.hold(session, ino)
        return not live.reported

    def hold(self, session: SessionId, ino: InodeId) -> bool:
        """Record that the session has ``ino`` open. False if it may not open more (ENFILE), or has ended."""
        live = self._live.get(session)
        if live is None:
            return False
        opens = live.opens
        if ino not in opens:
            if len(opens) >= OPENS_PER_SESSION_MAX:
                return False
            opens.add(ino)
            self._holders[ino] = self._holders.get(ino, 0) + 1
        return True

    def hold_all(self, session: SessionId, inos: Sequence[InodeId]) -> Sequence[InodeId]:
        """As :meth:`hold`, for many. Returns those that the session has open now."""
        live = self._live.get(session)
        if live is None or len(live.opens) + len(inos) > OPENS_PER_SESSION_MAX:
            return [ino for ino in inos if self.hold(session, ino)]
        new = set(inos) - live.opens
        live.opens.update(new)
        self._holders.update(new)  # counts each
        return inos

    def release(self, session: SessionId, inos: Iterable[InodeId]) -> None:
        if (live := self._live.get(session)) is not None:
            closed = live.opens.intersection(inos)
            live.opens.difference_update(closed)
            self._drop(closed)

    def may_be_open(self, ino: InodeId) -> bool:
        """Whether a session has the inode open, or might have: in the grace period, after a missed recall, or because
        it is late."""
        if ino in self._holders or self.unreported or (self.late.sessions and self.late.keeps(ino)):
            return True
        return bool(self.unanswered) and any(ino in inos for inos in self.unanswered.values())

    def note_late(self, session: SessionId) -> None:
        """The session has asked for an inode that no longer exists: see :class:`LateSessions`."""
        if session in self._live and session not in self.silent:
            # failpoint: note_late_session
            self.late.missed(session, self.contact_ms(session))

    def keep_if_late(self, session: SessionId, inos: Iterable[InodeId]) -> None:
        """A program of the session may be about to open these inodes."""
        if session in self.late.sessions:
            self.late.keep(session, inos, self.contact_ms(session))

    def is_open_in_live(self, ino: InodeId) -> bool:
        """Whether a session that is not silent is known to have the inode open."""
        holders = self._holders.get(ino, 0)
        return holders > 0 and holders > sum(ino in self._live[session].opens for session in self.silent)

    def may_have_open(self, session: SessionId, ino: InodeId) -> bool:
        """Whether the session has the inode open, or has not reported yet."""
        live = self._live.get(session)
        return live is not None and (ino in live.opens or not live.reported)

    def opens_among(self, inos: set[InodeId]) -> dict[SessionId, set[InodeId]]:
        """The sessions that are known to have some of these inodes open, and which."""
        return {session: found for session, live in self._live.items() if (found := live.opens & inos)}

    def holders_among(self, inos: set[InodeId]) -> dict[InodeId, set[SessionId]]:
        """For each of the inodes that may be open, the sessions that have reported them or have missed their recall."""
        holders: dict[InodeId, set[SessionId]] = {}
        missed = ((session, own & inos) for session, own in self.unanswered.items())
        for session, found in chain(self.opens_among(inos).items(), missed):
            for ino in found:
                holders.setdefault(ino, set()).add(session)
        return holders

    def note_removed(self, session: SessionId, ino: InodeId) -> None:
        """The session has removed the inode's last name."""
        self.late.removed(session, ino)
        if ino in self._holders:
            self._removers[ino] = session
            self._newly_removed.append(ino)

    def take_removed(self) -> list[InodeId]:
        """Return the inodes that have lost their last name since the last call, while they counted as open."""
        taken, self._newly_removed = self._newly_removed, []
        return taken

    def may_have_removed(self, session: SessionId, ino: InodeId) -> bool:
        """Whether the session has the inode open, and no other is known to have removed it."""
        return self.may_have_open(session, ino) and self._removers.get(ino, session) == session

    def abandon(self, ino: InodeId) -> None:
        """The inode no longer counts as open in silent sessions."""
        for session in self.silent:
            self.release(session, [ino])
            if ino in (missed := self.unanswered.get(session, set())):
                missed.remove(ino)
                if not missed:
                    del self.unanswered[session]

    def silent_ms(self, session: SessionId, now_ms: int) -> int:
        """For how long a known session has been silent, at least."""
        return max(0, self._clock_ms(now_ms) - self._live[session].heard_ms - self.ttl_ms - self.slack_ms)

    def mappers(self) -> set[SessionId]:
        """Return the sessions whose clients may have mapped files."""
        return {session for session, live in self._live.items() if live.maps_files}

    def lapse(self, now_ms: int) -> list[SessionId]:
        """Count the sessions as silent that were not renewed within their TTL. Returns those that were not before."""
        clock_ms = self._clock_ms(now_ms)

        def is_over(session: SessionId) -> bool:
            live = self._live[session]
            ttl_ms = self.ttl_ms + (self.slack_ms if live.reported else 0)
            return session in self.silent or clock_ms - live.heard_ms > ttl_ms

        found = sorted(set(takewhile(is_over, self._live)) - self.silent)
        self.silent.update(found)
        for session in found:
            self.late.forget(session)
        return found

    def revoke(self, waiter: SessionId, holders: Iterable[SessionId], now_ms: int) -> bool:
        """Fence the silent ones of ``holders``, whose writes or locks ``waiter`` needs. Returns whether there are any.

        A waiter that is cut off itself, or was until less than a TTL ago, fences none. The holder may be behind the
        same switch, and the first client to return must not cost all others their sessions.
        """
        if waiter:
            live = self._live.get(waiter)
            if live is None or waiter in self.silent or now_ms - live.renewed_ms > self.ttl_ms // 2:
                return False
            if live.back_ms is not None and now_ms - live.back_ms < self.ttl_ms:
                return False
        silent = self.silent.intersection(holders) - {waiter}
        for holder in silent:
            self.fence(holder)
        return bool(silent)

    def expire(self, now_ms: int) -> list[SessionId]:
        """The silent sessions that have to end. They are fenced, because no renewal may follow this decision."""
        if not self.silent:
            return []
        for need in self.needs:
            self.revoke(need.waiter, need.holders(), now_ms)
        for session in self.silent:
            if self._clock_ms(now_ms) - self._live[session].heard_ms > self.ttl_ms + self.courtesy_ms:
                self.fence(session)
        return sorted(session for session in self.silent if self._live[session].is_fenced)

    def describe(self, now_ms: int) -> list[tuple[SessionId, str, int, int]]:
        """(session, client, opens, milliseconds since the last renewal) of each, for status."""
        return [
            (sid, live.client, len(live.opens), now_ms - live.renewed_ms) for sid, live in sorted(self._live.items())
        ]

    def note_troubles(self, renewal: Renew) -> None:
        live = self._live[renewal.session]
        live.maps_files, live.open_files = renewal.maps_files, renewal.open_files
        live.slow, live.lost = renewal.slow[:SLOW_REPORTED_MAX], renewal.lost
        live.waits = tuple(wait[: 2 * WAIT_CHARS_MAX] for wait in renewal.waits[:WAITS_REPORTED_MAX])
        live.locks_lost, locks = renewal.locks_lost, renewal.last_locks_lost[:LOST_LOCKS_REPORTED_MAX]
        live.last_locks_lost = tuple(lock[:LOST_LOCK_CHARS_MAX] for lock in locks)
        live.fenced = tuple(name[:FENCED_CHARS_MAX] for name in renewal.fenced[:FENCED_REPORTED_MAX])
        live.unacknowledged, live.crash = renewal.unacknowledged, renewal.crash[:WAIT_CHARS_MAX]

    def reported(
        self, session: SessionId, *, is_late: bool = False
    ) -> tuple[int, tuple[SlowTarget, ...], _Texts, bool, int, int, _Texts, _Texts, int | None, int | None, str]:
        """As in :class:`SessionInfo`: its rate of reads, slow targets, waits, whether it is silent, its losses, its
        open files and its crash. ``is_late``: it has missed a renewal, so what it measured is not current."""
        live = self._live[session]
        losses = live.lost, live.locks_lost, live.last_locks_lost, live.fenced, live.unacknowledged
        measured = (0, ()) if is_late else (live.read_bytes_per_s, live.slow)
        return *measured, live.waits, session in self.silent, *losses, live.open_files, live.crash

    def _drop(self, inos: Iterable[InodeId]) -> None:
        holders, removers = self._holders, self._removers
        for ino in inos:
            if left := holders.pop(ino) - 1:
                holders[ino] = left
            elif removers:
                removers.pop(ino, None)
