"""A client's session with the metadata service: retries that apply once, renewals, and a lease clock.

To its users the service is sometimes slow but never ambiguous. A call is repeated, with the same (slot, sequence), at
the present leader, until it is answered or no leader has renewed the session for ``retry_ms``; a mount has no such
limit (`mds/client/outages.py`). The state machine applies it once. A command that got no reply is fenced before the
next one is sent, so it never lands on newer ones.

The session is renewed in the background. If the service has ended it (another client needed what this one held while it
was silent), uncommitted changes are lost by contract: ``on_lost`` is called, so that its owner lets dirty files fail,
and a new session is opened for later calls. A commit names the session under which its bytes were written, and is never
sent under another.

**The lease clock**: the client may rely on its leases until :attr:`MdsClient.leased_until`. That is LEASE_TTLS of the
TTL after the last successful renewal was *sent*, on a clock that also runs while the machine sleeps. The leader counts
the whole TTL from the renewal's arrival, so no lease expires at the leader before it does at the client.
"""

import logging
import math
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final, Protocol, cast

import msgspec
import trio

from shoalfs.base.errors import DeadlineExceeded, Retry, SessionGone, ShoalError, VersionMismatch, from_wire, wire_code
from shoalfs.base.ids import NO_SESSION, InodeId, SessionId
from shoalfs.base.limits import (
    CHANGES_TOGETHER_MAX,
    CHUNK_RANGE_MAX,
    INODE_RANGE_MAX,
    LEASE_TTLS,
    REQUEST_TIMEOUT_MS_MAX,
    SESSION_RENEWALS_PER_TTL,
    SESSION_TTL_MS,
    SLOTS_PER_SESSION,
)
from shoalfs.base.method import Message, Method, Nothing
from shoalfs.base.versions import OLDEST_VERSION
from shoalfs.mds.client import map_updates
from shoalfs.mds.client.ample_owners import AmpleOwners
from shoalfs.mds.client.cluster_clock import ClusterClock
from shoalfs.mds.client.id_mapping import IdMapping
from shoalfs.mds.client.leader_finder import RETRY_MS, LeaderFinder
from shoalfs.mds.client.ledger import Ledger, NoLedger
from shoalfs.mds.client.lost_locks import LostLocks
from shoalfs.mds.client.outages import NOTICED_S, Outages
from shoalfs.mds.client.permits import Permits
from shoalfs.mds.client.readers import Readers
from shoalfs.mds.client.report_parts import parts_of
from shoalfs.mds.client.request_batcher import Carried, RequestBatcher, would_wait
from shoalfs.mds.client.slots import STEPS_SLOTS, Slots
from shoalfs.mds.client.waiting_places import WaitingPlaces
from shoalfs.mds.locks.client import LockClient
from shoalfs.mds.messages import (
    GET_MAP,
    INVALIDATE,
    MUTATE,
    RENEW,
    SET_LOCK,
    WRITE_BACK,
    ClaimedName,
    ClusterMap,
    Command,
    EndSession,
    GetMap,
    Inode,
    InodesReserved,
    Invalidate,
    Invalidated,
    LeasedRange,
    Lock,
    Mutate,
    Op,
    OpenSession,
    Outcome,
    Renew,
    Renewed,
    ReserveChunks,
    ReserveInodes,
    Room,
    SessionOpened,
    SlowTarget,
    Step,
    Stepped,
    Steps,
    WriteBack,
    WrittenBack,
    command_of,
    without_session,
)
from shoalfs.mds.messages.grants import PermittedChunks
from shoalfs.mds.messages.packed_files import packed
from shoalfs.mds.raft.incarnations import SESSIONS_SKIPPED
from shoalfs.transport.rpc.client_pool import Network
from shoalfs.transport.rpc.server import Reply
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.wire.session import UPGRADE_FIRST

log = logging.getLogger("shoal.mds.client")


_LAST: Final = (SLOTS_PER_SESSION - 1, (1 << 64) - 1)
"""The slot and sequence number of the last command that a session can have, whatever it has sent."""
_FENCE: Final = ReserveChunks(0)  # a command that the state machine refuses


class PreviousSession(Protocol):
    """Remembers a client's session, so that the next client in its place can end it if this one is killed."""

    nonce: bytes
    """Of the previous session, whose client does not run any more; empty if there is none."""

    def remember(self, nonce: bytes) -> None:
        """Record that there may be a session with this nonce from now on; if it is empty, that there is none."""


class NoPreviousSession:
    """Remembers nothing, for a client without a place of its own.

    A session that it leaves behind ends after its TTL.
    """

    nonce = b""

    def remember(self, nonce: bytes) -> None:
        pass


@dataclass(slots=True)
class SessionOwner:
    """What a session needs from its user. The defaults suit one that opens no files and caches nothing."""

    opens: Callable[[], Iterable[InodeId]] = tuple  # for a new leader: the open inodes
    writes: Callable[[], Iterable[InodeId]] = tuple  # those of them with written bytes kept under a write lease
    claims: Callable[[], Iterable[ClaimedName]] = tuple  # and its parts of shared directories and files
    ranges: Callable[[], Iterable[LeasedRange]] = tuple
    take_used: Callable[[], tuple[InodeId, ...]] = tuple  # the leased inodes that were used since the last call
    on_new_leader: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint  # invalidates what is cached under leases
    on_lost: Callable[[], None] = lambda: None  # the service has ended the session
    on_cleartext: Callable[[tuple[str, ...]], None] = lambda networks: None  # see Renewed; called for each renewal
    on_locks_lost: Callable[[Iterable[InodeId]], None] = lambda inos: None
    is_pending: Callable[[InodeId], bool] = lambda ino: False  # see LockClient
    is_leased: Callable[[InodeId], bool] = lambda ino: False  # likewise
    read_bytes: Callable[[], int] = int  # see Renew
    open_files: Callable[[], int] = int  # likewise
    crash: Callable[[], str] = str  # likewise
    slow: Callable[[], tuple[SlowTarget, ...]] = tuple  # likewise
    reserves: Callable[[], bool] = bool  # likewise
    maps_files: Callable[[], bool] = bool  # likewise
    lost: Callable[[], int] = int  # likewise
    fenced: Callable[[], tuple[str, ...]] = tuple  # likewise
    unacknowledged: Callable[[], int | None] = lambda: None  # likewise
    extra: Callable[[], tuple[int, int]] = lambda: (0, 0)  # ``extra_wanted`` and ``extra_held``

    def report(self) -> Renew:
        """What a new leader has to know, without the session."""
        opens, writes = tuple(self.opens()), tuple(self.writes())
        return Renew(NO_SESSION, opens, writes, claims=tuple(self.claims()), ranges=tuple(self.ranges()))

    def with_figures(self, renew: Renew) -> Renew:
        """Return the renewal with what operators see of the session."""
        return msgspec.structs.replace(
            renew,
            read_bytes=self.read_bytes(),
            open_files=self.open_files(),
            crash=self.crash(),
            slow=self.slow(),
            lost=self.lost(),
            fenced=self.fenced(),
            unacknowledged=self.unacknowledged(),
        )


@dataclass(frozen=True, slots=True)
class SessionStart:
    """How a session begins: it continues the one that ``ledger`` has, or first ends the one that ``previous``
    remembers."""

    timeout_ms: int = RETRY_MS  # for a leader to answer
    on_failure: Callable[[ShoalError], None] = lambda error: None  # called for each failed attempt
    previous: PreviousSession = field(default_factory=NoPreviousSession)
    ledger: Ledger = field(default_factory=NoLedger)
    is_hard: bool = False  # once it is open: see :class:`Outages`
    find_nodes: Callable[[], Awaitable[Sequence[str]]] | None = None  # asked now and then while no leader answers
    is_copier: bool = False  # as in OpenSession, also for the sessions that replace it


# Chunk numbers that are reserved at first. Then twice as many each time: a session keeps only its newest ranges.
_RANGE = 1024


def boot_time() -> float:
    """Seconds on the clock of leases, which also runs while the machine sleeps (CLOCK_BOOTTIME, clock_gettime(2))."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def boot_ns() -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def wall_ns() -> int:
    """This machine's time of day."""
    return time.time_ns()


class MdsClient:
    """One session with the metadata service. Created by :func:`open_session`."""

    def __init__(
        self, leader: LeaderFinder, client: str, opened: SessionOpened, owner: SessionOwner, start: SessionStart
    ) -> None:
        self._leader = leader
        self.ids = IdMapping()
        self.clock = ClusterClock(boot_ns, wall_ns)
        self.owners = AmpleOwners(leader, self.ids)
        self._mutations = RequestBatcher(self.owners)
        self._places = WaitingPlaces(leader)
        self._client = client
        self._range = _RANGE
        self._owner = owner
        self._start, self._ledger, self._find_nodes = start, start.ledger, start.find_nodes
        self.is_copier = start.is_copier
        self._reopening = trio.Lock()
        self._until_close = trio.CancelScope()
        self._reserving = trio.Lock()
        self._pause = trio.CancelScope()  # before the next renewal
        self.outages = Outages(trio.current_time, is_hard=start.is_hard)
        self.permits = Permits(lambda: owner.on_cleartext(()))  # a permit may come before the next renewal
        self.readers = Readers(cast("Network", leader.network), lambda: leader.address)
        self.locks = LockClient(self, self._lose_locks, owner.is_pending, owner.is_leased)
        self.lost_locks = LostLocks(self.ask)
        self._awaiting_lease = trio.lowlevel.ParkingLot()
        self._adopt(opened)

    def _adopt(self, opened: SessionOpened) -> None:
        """Begin to work under a session, without any lease or reserved number."""
        self.session: SessionId = opened.session
        self.ttl_ms = opened.ttl_ms
        self.leased_until = 0.0  # see the module's description; on boot_time()
        self.is_fenced = False  # the leader is known to end this session, whatever the lease clock says
        self._awaiting_lease.unpark_all()
        self.takes_steps = self._takes_packed_files = False  # as in Renewed
        self.steps_max = 0  # as in Mutated
        self.voters, self.room, self.use_ms = 0, Room(), 0  # as in Renewed
        self.map = opened.map  # the newest that was seen
        self._slots = Slots(self._ledger.opened(opened.session))
        # Chunk numbers [next, end) are reserved for this session and not used yet; the same for inode numbers.
        self._next_sequence = self._end_sequence = 0
        self._next_ino = self._end_ino = 0

    async def refresh_map(self) -> ClusterMap:
        """Fetch what has changed in the cluster map. Raises as :meth:`read`."""
        reply = await self._leader.call(GET_MAP, GetMap(self.map.epoch))
        self.map = map_updates.updated(self.map, reply.body)
        return self.map

    async def read[Q: msgspec.Struct, A: msgspec.Struct](self, method: Method[Q, A], request: Q) -> Reply[A]:
        """Send a read request to the leader, and return the reply.

        Raises ShoalError: what the service answers, or a transport error after ``retry_ms``; SessionGone if the session
        in the request has ended (a new one is open by then).
        """
        session = self.session
        try:
            if method.number == SET_LOCK.number:  # the leader lets only some of these wait
                reply = await self._leader.call(method, request)
            elif self._places.free or (brief := await self._places.read_briefly(method, request)) is None:
                async with self._places:
                    reply = await self._leader.call(method, request)
            else:
                reply = brief
        except SessionGone:
            await self._reopen(session)
            raise
        self.permits.learn(reply.body)
        return reply

    async def ask_patiently[Q: msgspec.Struct, A: msgspec.Struct](
        self, method: Method[Q, A], request: Q, attempt_ms: int
    ) -> A:
        """Send a request without a session that may take so long, and that a repetition would begin anew."""
        async with self._places:
            return (await self._leader.call(method, request, attempt_ms)).body

    async def ask[Q: msgspec.Struct, A: msgspec.Struct](self, method: Method[Q, A], request: Q) -> A:
        """Read under this session: a request without one would end silent sessions that may be about to return."""
        with suppress(SessionGone):
            await self.wait_leased()
        return (await self.read(method, msgspec.structs.replace(request, session=self.session))).body

    async def wait_leased(self) -> None:
        """Return when the session certainly lives; without a task switch if it does now. Raises SessionGone if it has
        ended (a new one is open when this raises), and DeadlineExceeded after ``retry_ms``."""
        session, deadline_s = self.session, trio.current_time() + self._leader.retry_ms / 1000
        while self.is_fenced or boot_time() >= self.leased_until:
            with trio.move_on_at(deadline_s) as waiting:
                await self._awaiting_lease.park()
            if session != self.session:
                raise SessionGone
            if waiting.cancelled_caught:
                raise DeadlineExceeded("the metadata service does not renew the session: see `shoal status`")

    def _lose_locks(self, locks: Sequence[Lock], reason: str) -> None:
        self.lost_locks.add(locks, reason)
        self._owner.on_locks_lost({lock.ino for lock in locks})

    async def mutate[M: Message](self, op: Op, request: Message, reply: type[M]) -> M:
        """Have one mutation applied, and return its reply, for a caller that caches nothing. Raises ShoalError."""
        ((answer, _),), _ = await self.change(op, (request,), reply)
        if isinstance(answer, ShoalError):
            raise answer
        return answer

    async def change[M: Message](
        self,
        op: Op,
        requests: Sequence[Message],
        reply: type[M],
        settled: Callable[[], None] = lambda: None,
        session: SessionId = NO_SESSION,
    ) -> tuple[list[tuple[M | ShoalError, bool]], tuple[Inode, ...]]:
        """Have at most CHANGES_TOGETHER_MAX mutations applied, each exactly once.

        Returns for each the reply or the error, and whether the session may cache its inodes; and the changed
        directories as they are now, if the session may cache them. If ``session`` is given, they are applied under that
        one or not at all.

        The errors: PosixError for outcomes that POSIX names, SessionGone if the session has ended (a new one is open
        when this returns). Cancelled: they may still be applied; ``settled`` is called when they have been, or cannot
        be any more.
        """
        assert len(requests) <= CHANGES_TOGETHER_MAX, len(requests)
        session, slots = session or self.session, self._slots
        if session != self.session:
            return [(SessionGone(), False)] * len(requests), ()
        if self._places.free:
            async with self._places:
                results = await self._send(session, slots, op, requests, settled, may_wait=True)
        else:
            results = await self._send(session, slots, op, requests, settled, may_wait=False)
            if left := [at for at, result in enumerate(results) if result is None]:
                async with self._places:
                    sent = await self._send(session, slots, op, [requests[at] for at in left], settled, may_wait=True)
                for at, result in zip(left, sent, strict=True):
                    results[at] = result
        answers: list[tuple[M | ShoalError, bool]] = []
        directories: dict[InodeId, Inode] = {}
        is_gone = False
        for result in results:
            assert result is not None
            if isinstance(result, ShoalError):
                answers.append((result, False))
            else:
                answers.append((_answer(result.outcome, reply), result.leased))
                for inode in result.directories:
                    directories[inode.ino] = inode
            is_gone |= isinstance(answers[-1][0], SessionGone)
        if is_gone:
            await self._reopen(session)
        return answers, tuple(directories.values())

    async def _send(
        self,
        session: SessionId,
        slots: Slots,
        op: Op,
        requests: Sequence[Message],
        settled: Callable[[], None],
        *,
        may_wait: bool,
    ) -> list[Carried | ShoalError | None]:
        """Send requests as commands of the session, and return a result for each.

        The result is None for a request that would have had to wait for another client. It was not applied, and will
        not be.
        """
        taken: list[tuple[int, int]] = []
        results: list[Carried | ShoalError | None] = []
        try:
            if slots.doubtful:
                await self._fence_doubtful(session, slots)
            commands = []
            for request in requests:
                # While this waits for a slot, it waits only for calls that release theirs without it.
                taken.append(await slots.take())
                commands.append(command_of(op, request, *taken[-1]))
            self._ledger.sending(session, commands)
            carried = await self._mutations.carry_out(session, commands, settled, may_wait)
            for command, result in zip(commands, carried, strict=True):
                results.append(await self._outcome(session, command) if would_wait(result) else result)
                if isinstance(last := results[-1], Carried):
                    self._ledger.answered(command, last.outcome)
                elif last is not None and last.retry is not Retry.NEVER:
                    slots.doubtful[command.slot] = command.seq
        except ShoalError as error:
            return [error] * len(requests)
        finally:
            for slot, _ in taken:
                slots.give(slot)
        return results

    async def _outcome(self, session: SessionId, command: Command) -> Carried | ShoalError | None:
        """Fence a command that the leader has sent back. Returns its outcome if an earlier attempt was applied."""
        (result,) = await self._fence(session, {command.slot: command.seq})
        return None if isinstance(result, Carried) and result.outcome.code else result

    async def _fence(self, session: SessionId, sent: Mapping[int, int]) -> list[Carried | ShoalError]:
        """For each slot and sequence number, send a command that the state machine refuses. It returns the recorded
        outcome if the original was applied, and otherwise prevents that from being applied later."""
        commands = [command_of(Op.RESERVE_CHUNKS, _FENCE, slot, seq) for slot, seq in sent.items()]
        return await self._mutations.carry_out(session, commands)

    async def _fence_doubtful(self, session: SessionId, slots: Slots) -> dict[int, Outcome]:
        """Fence all commands that got no reply, and return their outcomes by slot. Raises ShoalError."""
        doubtful, outcomes = slots.doubtful.copy(), {}
        for (slot, seq), result in zip(doubtful.items(), await self._fence(session, doubtful), strict=True):
            if isinstance(result, ShoalError):
                raise result
            if result.outcome.code == wire_code(SessionGone()):
                raise SessionGone
            outcomes[slot] = result.outcome
            if slots.doubtful.get(slot) == seq:
                del slots.doubtful[slot]
        return outcomes

    @property
    def has_doubtful(self) -> bool:
        """Whether a command that got no reply may still be applied."""
        return bool(self._slots.doubtful)

    async def settle_doubtful(self) -> dict[int, Outcome]:
        """Return when no command that got no reply can be applied any more: with their outcomes by slot, unless the
        session has ended. Raises ShoalError."""
        session = self.session
        try:
            return await self._fence_doubtful(session, self._slots) if self._slots.doubtful else {}
        except SessionGone:
            await self._reopen(session)
            return {}

    async def take_steps(
        self, number: int, commands: Sequence[Sequence[Step]]
    ) -> tuple[Sequence[Stepped | ShoalError], bool, Sequence[Inode]]:
        """Have the steps of at most STEP_COMMANDS_MAX commands applied. Returns for each command the reply, or the
        error with which all its steps were refused; and ``leased`` and ``directories`` as :class:`Stepped` describes
        them. They travel in one request, because the leader leases no directory that another request is changing.

        One call at a time, each with a higher ``number`` than the one before. Raises ShoalError if the outcome is
        unknown: a call with the same number and the same steps finds it out, and applies nothing twice.
        """
        session, sent, after = self.session, [], None
        for at, steps in enumerate(commands):
            request = Steps(tuple(packed(steps) if self._takes_packed_files else steps), after)
            sent.append(command_of(Op.STEPS, request, STEPS_SLOTS[at], number))
            after = STEPS_SLOTS[at], number, len(steps)
        self._ledger.sending(session, sent)
        try:
            reply = (await self.owners.call(MUTATE, Mutate(session, tuple(sent)))).body
        except SessionGone:
            pass
        else:
            self.steps_max = reply.steps_max
            answers = [_answer(outcome, Stepped) for outcome in reply.outcomes]
            if SessionGone not in map(type, answers):
                return answers, bool(reply.leased) and all(reply.leased), reply.directories
        await self._reopen(session)
        return [SessionGone()] * len(sent), False, ()

    async def chunk_sequence(self) -> int:
        """Take the next chunk number that is reserved for this session, reserving more if needed. Raises ShoalError."""
        while self._next_sequence == self._end_sequence:  # only then the lock: it lets one task pass in each round
            async with self._reserving:
                if self._next_sequence == self._end_sequence:
                    got = await self.mutate(Op.RESERVE_CHUNKS, ReserveChunks(self._range), PermittedChunks)
                    self._range = min(2 * self._range, CHUNK_RANGE_MAX)
                    self.permits.learn(got)
                    self._next_sequence = got.first_sequence
                    self._end_sequence = got.first_sequence + got.count
        self._next_sequence += 1
        return self._next_sequence - 1

    def take_inode_numbers(self, count_max: int) -> tuple[int, int]:
        """Take up to ``count_max`` reserved inode numbers, for the caller alone. Returns the first, and how many; there
        may be none."""
        first = self._next_ino
        self._next_ino = min(first + count_max, self._end_ino)
        return first, self._next_ino - first

    @property
    def has_inode_numbers(self) -> bool:
        return self._next_ino != self._end_ino

    @property
    def inode_range(self) -> int:
        """The end of the newest range of reserved inode numbers."""
        return self._end_ino

    async def reserve_inodes(self) -> None:
        """Reserve numbers, unless some are left. Raises as :meth:`mutate`."""
        async with self._reserving:
            if self._next_ino == self._end_ino:
                got = await self.mutate(Op.RESERVE_INODES, ReserveInodes(INODE_RANGE_MAX), InodesReserved)
                self._next_ino, self._end_ino = got.first_ino, got.first_ino + got.count

    async def run(self) -> None:
        """Send mutations, watch the leader and renew the session until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._leader.watch)
            nursery.start_soon(self._leader.reconnect_after_cuts)
            nursery.start_soon(self._mutations.run)
            nursery.start_soon(self.renew_forever)
            nursery.start_soon(self.lost_locks.run)
            while self._find_nodes is not None:
                await trio.sleep(NOTICED_S)
                if self.outages.is_leader_away:
                    self._leader.add(await self._find_nodes())

    async def renew_forever(self) -> None:
        """Renew the session until cancelled. For a new leader, invalidate what is cached under the leases of the old
        one, then report the open inodes."""
        await self._ledger.wait_restored()
        with self._until_close:
            while True:
                try:
                    await self._renew_until_lost()
                except ShoalError as error:
                    log.warning("cannot renew the session, trying again: %s", error)
                    await trio.sleep(1)

    def renew_soon(self) -> None:
        """End the pause before the next renewal."""
        self._pause.cancel()

    async def _renew_until_lost(self) -> None:
        """Renew the present session, which moves the lease clock on, until there is a new one. Raises ShoalError."""
        session, term = self.session, 0
        report = nothing = Renew(NO_SESSION)
        while session == self.session:
            sent, sent_ns, period_ms = boot_time(), boot_ns(), self.ttl_ms // SESSION_RENEWALS_PER_TTL
            self._pause, (extra_wanted, extra_held) = trio.CancelScope(), self._owner.extra()
            self.room = msgspec.structs.replace(self.room, extra=min(self.room.extra, extra_wanted))
            renew = msgspec.structs.replace(
                self._owner.with_figures(report),
                session=session,
                reported_term=term,
                used=self._owner.take_used(),
                map_epoch=self.map.epoch,
                grants=self.ids.serials,
                waits=self.outages.described(),
                reserves=self._owner.reserves(),
                maps_files=self._owner.maps_files(),
                extra_wanted=extra_wanted,
                extra_held=extra_held,
                locks_lost=self.lost_locks.count,
                last_locks_lost=self.lost_locks.described(),
            )
            try:
                with self.outages.waiting("the metadata service", is_for_leader=True):
                    reply = (await self._leader.call(RENEW, renew, min(2 * period_ms, REQUEST_TIMEOUT_MS_MAX))).body
                self._leader.note_contact()
                if reply.time_ns:
                    self.clock.heard(reply.time_ns, sent_ns)
                term = reply.term
                await self.locks.leader_is(term)
            except SessionGone:
                await self._reopen(session)
            if session != self.session:
                return
            self._learn_access(reply)
            if reply.want_opens:
                if not (renew.is_partial and renew.reported_term == term):
                    await self._owner.on_new_leader()
                    parts = parts_of(self._owner.report())
                report = next(parts)
                continue
            report = nothing
            self._learn_terms(reply)
            self.leased_until = sent + self.ttl_ms * LEASE_TTLS / 1000
            self._awaiting_lease.unpark_all()
            if reply.map_update is not None:
                self.map = map_updates.updated(self.map, reply.map_update)
            if reply.map_epoch > self.map.epoch:
                await self.refresh_map()
            if self.ids.serials != renew.grants:
                continue  # the leader holds leases back until it knows that
            pause_ms = reply.pause_ms or self.ttl_ms / SESSION_RENEWALS_PER_TTL
            with self._pause, trio.move_on_after(max(0, sent + pause_ms / 1000 - boot_time())):
                await self._leader.wait_doubtful()

    def _learn_terms(self, reply: Renewed) -> None:
        self.ttl_ms, self.voters, self.room = reply.ttl_ms, reply.voters, reply.room
        self.owners.limit(reply.room.limits_owners)
        self.takes_steps, self.use_ms = reply.takes_steps, reply.use_ms
        self._takes_packed_files = reply.takes_packed_files

    def _learn_access(self, reply: Renewed) -> None:
        self.ids.learn(reply.grants)
        self._owner.on_cleartext(() if self.permits.has_any else reply.cleartext_networks)

    async def close(self) -> None:
        """End the session: the leader releases its locks and reservations at once. No other one follows."""
        self._until_close.cancel()
        await self.mutate(Op.END_SESSION, EndSession(self.session), Nothing)
        self._start.previous.remember(b"")

    async def end_left(self, nonce: bytes) -> None:
        """End the session that a killed client opened with this nonce. Raises ShoalError."""
        await _end_left(self._leader, self._client, nonce)

    async def _reopen(self, lost: SessionId) -> None:
        """Replace a session that has ended, after its owner has dropped what depended on it."""
        async with self._reopening:
            if self.session != lost or self._until_close.cancel_called:
                return  # another task was first, or this client ends
            log.warning("session %d has ended; opening a new session", lost)  # each loss is logged where it occurs
            self.is_fenced = True
            self._owner.on_lost()
            self.locks.session_lost()
            self._adopt(await _open_new(self._leader, self._client, self._start))
            if self.session - lost >= SESSIONS_SKIPPED // 2:  # half, because sessions were opened after the dump
                log.error("the metadata were restored from a backup: what was changed since then is not there")


def _answer[M: Message](outcome: Outcome, reply: type[M]) -> M | ShoalError:
    """Decode an outcome into the operation's reply, or its error."""
    if outcome.code:
        return from_wire(outcome.code, outcome.text)
    return msgspec.msgpack.decode(outcome.body, type=reply)


async def _open_new(leader: LeaderFinder, client: str, start: SessionStart) -> SessionOpened:
    """Open a session under a new nonce, and fetch the cluster map."""
    nonce = os.urandom(16)
    start.previous.remember(nonce)  # first: if this client is killed before the session exists, the next one ends it
    opened = await _open(leader, client, nonce, is_copier=start.is_copier)
    if await _is_too_old(leader, opened.session):
        await _end_left(leader, client, nonce)  # or `upgrade finish` would wait until it has expired
        raise VersionMismatch(f"the cluster at {leader.address} has a version below {OLDEST_VERSION}: {UPGRADE_FIRST}")
    return msgspec.structs.replace(opened, map=await _whole_map(leader))


async def _is_too_old(leader: LeaderFinder, session: SessionId) -> bool:
    """Whether the upgrade to OLDEST_VERSION is not finished. Only a leader of 0.10.0 serves such a cluster, and it
    tells clients the version only by the flags of a renewal."""
    if cast("Network", leader.network).version_at(leader.address) > OLDEST_VERSION:
        return False
    try:
        return not (await leader.call(RENEW, Renew(session))).body.takes_packed_files
    except SessionGone:
        return False  # the session that replaces it is checked


async def _whole_map(leader: LeaderFinder) -> ClusterMap:
    return map_updates.whole((await leader.call(GET_MAP, GetMap())).body)


async def _begin(leader: LeaderFinder, client: str, start: SessionStart) -> SessionOpened:
    """Continue the session of a predecessor; or else end one that was left behind, and open a new one."""
    if start.ledger.continued:  # not by its nonce: a new leader would take it for one that has no locks to reclaim
        return SessionOpened(start.ledger.continued, SESSION_TTL_MS, await _whole_map(leader))
    if start.previous.nonce:
        await _end_left(leader, client, start.previous.nonce)
    return await _open_new(leader, client, start)


async def _end_left(leader: LeaderFinder, client: str, nonce: bytes) -> None:
    """End the session of this nonce, whose client does not run any more. If it has ended already, another is opened and
    ended."""
    left = (await _open(leader, client, nonce)).session
    command = command_of(Op.END_SESSION, EndSession(left), *_LAST)
    try:
        answer = _answer((await leader.call(MUTATE, Mutate(left, (command,)))).body.outcomes[0], Nothing)
    except SessionGone:
        return  # its TTL is over, and it is being ended
    if isinstance(answer, ShoalError):
        log.warning("cannot close session %d of the previous mount, it will expire: %s", left, answer)
    else:
        log.info("closed session %d of the previous mount", left)


async def _open(leader: LeaderFinder, client: str, nonce: bytes, *, is_copier: bool = False) -> SessionOpened:
    request = OpenSession(nonce=nonce, client=client, wants_map=False, is_copier=is_copier)
    answer = await leader.call(MUTATE, without_session(Op.OPEN_SESSION, request))
    opened = _answer(answer.body.outcomes[0], SessionOpened)
    if isinstance(opened, ShoalError):
        raise opened
    return opened


def caches_nothing() -> Service:
    """Return a service that acknowledges all recalls at once, for a client that caches nothing.

    Without its replies other clients would wait for this one, and its session would be ended.
    """

    async def dropped(call: Call, request: Invalidate, payload: memoryview) -> Invalidated:
        return Invalidated()

    async def written_back(call: Call, request: WriteBack, payload: memoryview) -> WrittenBack:
        return WrittenBack(done=True)

    service = Service()
    service.add(INVALIDATE, dropped)
    service.add(WRITE_BACK, written_back)
    return service


@asynccontextmanager
async def open_session(
    network: Network,
    addresses: Sequence[str],
    client: str,
    *,
    owner: SessionOwner | None = None,
    start: SessionStart | None = None,
    retry_ms: int = RETRY_MS,
) -> AsyncIterator[MdsClient]:
    """Open a session, renew it while the block runs, and end it afterwards. ``client`` names this client to operators.

    Raises ShoalError if no leader answers within the timeout of ``start``, or the cluster is too old. Later calls are
    repeated for ``retry_ms``, or without a limit if it ``is_hard``.
    """
    start = start or SessionStart()
    opened = await _begin(LeaderFinder(network, addresses, start.timeout_ms, start.on_failure), client, start)
    leader = LeaderFinder(network, addresses, math.inf if start.is_hard else retry_ms)
    stub = MdsClient(leader, client, opened, owner or SessionOwner(), start)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stub.run)
        for slot, outcome in (await stub.settle_doubtful()).items():
            start.ledger.settled(slot, outcome)
        try:
            yield stub
        finally:
            with trio.move_on_after(2, shield=True):
                try:
                    await stub.close()
                except ShoalError as error:
                    log.warning("cannot close the session, it will expire: %s", error)
            nursery.cancel_scope.cancel()
