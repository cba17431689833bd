"""The replicated log: `RaftMember` with a clock, a disk thread and connections. Implements ReplicatedLog.

The member is stepped from one thread, and an entry takes no task. Proposals and messages only change the member's
memory, and fire a trigger. That begins the write, applies what is committed, and in `_settle` passes results to their
proposers and messages to the network: once for all that came in a round, and never within a caller. What is proposed
during a sync is in the next one.

If the disk or the state machine fails, the exception leaves `run`, and the process ends; the group goes on without it.
"""

import logging
import math
import random
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol

import msgspec
import trio

from shoalfs.base.errors import (
    BadMessage,
    DeadlineExceeded,
    NotLeader,
    Overloaded,
    PeerUnreachable,
    ShoalError,
    UserError,
)
from shoalfs.base.forwarding import forwarded
from shoalfs.base.ids import NodeId
from shoalfs.base.limits import NODE_MAX, PROPOSALS_QUEUED_MAX
from shoalfs.base.method import Method, Nothing
from shoalfs.mds.messages import RaftStatus
from shoalfs.mds.messages.membership import FollowerStatus, GroupStatus, Members
from shoalfs.mds.raft.apply_pace import ApplyPace
from shoalfs.mds.raft.backlog_files import BacklogFiles
from shoalfs.mds.raft.group_clock import GroupClock
from shoalfs.mds.raft.interfaces import Proposed, StateMachine
from shoalfs.mds.raft.journal import Journal
from shoalfs.mds.raft.log_writer import LogWriter
from shoalfs.mds.raft.member import RaftMember
from shoalfs.mds.raft.messages import PEER, Appended, PeerMessage, peer_name
from shoalfs.mds.raft.progress import Follower
from shoalfs.mds.raft.pysyncobj_core import RaftTimes
from shoalfs.mds.raft.replication import PROMOTE_LAG_ENTRIES_MAX
from shoalfs.mds.raft.reports import Reports
from shoalfs.process.shared_timer import next_period, until_next_period
from shoalfs.transport.rpc import reactor
from shoalfs.transport.rpc.reactor import Trigger
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.runner import Parked, park, wake

log: Final = logging.getLogger("shoal.mds.raft")

CONTACT_SECONDS: Final = 5.0  # a node that is cut off or behind for so long serves no reads: it may miss revocations

_TICK_SECONDS: Final = 0.02  # a fifth of a heartbeat
_CATCHING_UP_TICK_SECONDS: Final = 0.001  # between two turns of applying
_RESTING_TICK_SECONDS: Final = 0.05  # of a leader without proposals: it has no timer but that of its heartbeats
_LONE_TICK_SECONDS: Final = 0.2  # of the only member of a group: it has no timer but that of its read lease
_OVERDUE_SECONDS: Final = 0.03  # since a tick was due; far from an election
_COMPACT_SECONDS: Final = 5.0
_MEMBERS_SECONDS: Final = 0.2
_LONE_MEMBERS_SECONDS: Final = 0.6
_FAREWELL_SECONDS: Final = 1.0  # a removed node still answers the request, and sends the rest to its followers


class PeerNetwork(Protocol):
    """What this module needs of :class:`~shoalfs.transport.rpc.client_pool.Network`."""

    def notify_now(
        self, address: str, method: Method[Any, Any], request: Any, payload: Sequence[bytes] = ()
    ) -> None: ...


class _Waiter:
    """A task's wait for its proposal."""

    def __init__(self) -> None:
        self._ended = trio.Event()

    def done(self, result: tuple[int, Any] | ShoalError) -> None:
        self._result = result
        self._ended.set()

    async def result(self) -> tuple[int, Any]:
        await self._ended.wait()
        if isinstance(self._result, ShoalError):
            raise self._result
        return self._result


class RaftNode:
    """One member of the metadata group. ReplicatedLog says what its calls promise.

    ``node.install(service)`` and ``await nursery.start(node.run)`` start it. The caller closes the
    journal, after ``run`` has ended.
    """

    term: int = forwarded("_guard.term")

    def __init__(
        self,
        node: NodeId,
        members: Members,
        journal: Journal,
        machine: StateMachine,
        network: PeerNetwork,
        *,
        held_index: Callable[[], int | None] = lambda: None,
        backlog: BacklogFiles | None = None,
        times: RaftTimes = RaftTimes(),  # noqa: B008 - frozen
    ) -> None:
        """Make a node that does nothing until it is run.

        ``members`` are used if the store has none. The log keeps the entries after ``held_index``, for a member that
        reads a snapshot, and older ones in ``backlog``. Raises JournalRefused if store and log do not belong together.
        """
        self._journal = journal
        self._network = network
        self._times = times
        self._held_index = held_index
        self._backlog = backlog
        self._unloaded = trio.Event()
        # It includes suspension, so that a machine that was asleep knows that its lease has expired.
        self._clock: Callable[[], float] = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
        self._wall_ns = time.time_ns
        self._group_clock = GroupClock()
        self._leads_since = -math.inf
        self._guard = RaftMember(node, members, journal, machine, times, self._clock(), random.random)
        self.pace = self._guard.pace = ApplyPace(self._clock, times.heartbeat, partial(_beat, self._guard, self._send))
        self.moving: dict[NodeId, tuple[str, str]] = {}  # old and new addresses, until the members have the new one
        self._strangers: dict[NodeId, str] = {}  # addresses of nodes that only other members know as members yet
        self._waiting: dict[tuple[int, int], Proposed] = {}  # (index, term) -> its proposer
        self._leading_term = 0  # as of the last step
        self._serves_reads_until = -math.inf  # as of the last step
        self._round_at = -math.inf  # when followers were last asked for a read; inf: they are about to be
        self._stepped: Parked = {}  # woken at every step
        self._readers: deque[tuple[float, trio.Event]] = deque()  # at the barrier, and since when
        self._tick_at = math.inf
        self._writer = LogWriter(journal, self._clock, self._synced)
        self._trigger = Trigger(self._advance)
        self._announced_index = 0
        self._has_unsent = False
        self._must_step = False  # for a message
        self._must_settle = False  # more has happened than proposals
        self._reports = Reports(self._guard, journal, self._group_clock, self._clock())
        self.counters: Counter[str] = Counter()
        self.syncs = self._writer.syncs

    # --- ReplicatedLog --------------------------------------------------------------------------------------
    @property
    def node(self) -> NodeId:
        return self._guard.node

    def begin_proposal(self, entry: bytes, done: Proposed) -> None:
        """See ReplicatedLog. Overloaded: too many entries wait, or the store's checkpoint is far behind."""
        if not self._guard.is_leader:
            raise NotLeader(self.leader_address())
        if len(self._waiting) >= PROPOSALS_QUEUED_MAX:
            raise Overloaded("too many entries wait for the group")
        self._waiting[self._guard.propose(entry, self._clock())] = done
        self._has_unsent = True
        self._trigger.fire()

    async def propose(self, entry: bytes) -> tuple[int, Any]:
        """As :meth:`begin_proposal`, for a task. Cancelled: the entry may still be applied."""
        await trio.lowlevel.checkpoint()
        self.begin_proposal(entry, (waiter := _Waiter()).done)
        return await waiter.result()

    def may_serve_reads(self) -> bool:
        return self._clock() < self._serves_reads_until

    def serves_reads_in(self, term: int) -> bool:
        return self._clock() < self._serves_reads_until and self._guard.is_leader and self._guard.term == term

    def is_overdue(self) -> bool:
        """Whether other tasks have kept this one from its timer, so that they should make room."""
        return self._clock() - self._tick_at > _OVERDUE_SECONDS

    async def read_barrier(self) -> None:
        """See ReplicatedLog. Ends at the latest when this node steps down because it has no quorum.

        Without a lease it costs a round of messages, which all waiting readers share, and no disk access.
        """
        await trio.lowlevel.checkpoint()
        began = self._clock()
        while not self.may_serve_reads() and self._guard.confirmed_at(self._clock()) < began:
            if not self._guard.is_leader:
                raise NotLeader(self.leader_address())
            self._readers.append((began, woken := trio.Event()))
            self._serve_readers()
            await woken.wait()

    def _serve_readers(self) -> None:
        """Wake only those whose wait is over: to wake a thousand at each step would take the time for getting there."""
        confirmed_at, is_over = self._guard.confirmed_at(self._clock()), not self._guard.is_leader
        while self._readers and (is_over or self._readers[0][0] <= confirmed_at or self.may_serve_reads()):
            self._readers.popleft()[1].set()
        # One round at a time. If its messages get lost, heartbeats replace them.
        if self._readers and confirmed_at >= self._round_at:
            self._round_at = math.inf  # the trigger sends it, once for all readers of this round
            self._send_soon()

    def leader_address(self) -> str:
        leader = self._guard.leader
        member = None if leader is None else self._guard.members.get(leader)
        return "" if member is None else member.client_address

    def snapshot_source(self) -> str | None:
        """The address of the leader if its log begins after the end of this one, so that this node needs a snapshot."""
        source = self._guard.snapshot_source
        return None if source is None else self._address_of(source)

    def term_as_leader(self) -> int:
        return self._guard.term if self._guard.is_leader else 0

    def time_ns(self) -> int:
        """The time of day for entries that this node proposes, see `GroupClock.time_ns`."""
        return self._group_clock.time_ns(self._wall_ns(), self._guard.other_voters, self._leads_since, self._clock())

    def status(self) -> RaftStatus:
        guard = self._guard
        return RaftStatus(
            node=guard.node,
            leader=guard.leader or 0,
            leader_address=self.leader_address(),
            term=guard.term,
            commit_index=guard.commit_index,
            applied_index=guard.applied_index,
            members=tuple((member.node, member.client_address) for member in guard.members.members),
            readers=guard.members.readers,
        )

    # --- the group ------------------------------------------------------------------------------------------
    @property
    def members(self) -> Members:
        """The members at the end of the log."""
        return self._guard.members

    async def change_members(self, change: Callable[[Members], Members]) -> Members:
        """Change the members of the group, and wait until the change is applied here. Returns the members then.

        Raises what ``change`` raises, NotLeader, Overloaded while another change is under way, and PeerUnreachable as
        `propose` does.
        """
        if not self._guard.is_leader:
            await trio.lowlevel.checkpoint()
            raise NotLeader(self.leader_address())
        self._waiting[self._guard.propose_members(change, self._clock())] = (waiter := _Waiter()).done
        self._serves_reads_until = self._guard.serves_reads_until(self._clock())
        self._send_soon()
        await waiter.result()
        return self._guard.members

    async def settled_members(self) -> Members:
        """The members, once they are committed and applied here. Raises NotLeader."""
        while not self._guard.may_change_members():
            if not self._guard.is_leader:
                raise NotLeader(self.leader_address())
            await park(self._stepped)
        return self._guard.members

    async def hand_over(self, node: NodeId) -> None:
        """Transfer leadership to another voter. Raises NotLeader, Overloaded, and DeadlineExceeded if that node could
        not be brought up to date in time; then this node goes on leading."""
        if not self._guard.is_leader:
            await trio.lowlevel.checkpoint()
            raise NotLeader(self.leader_address())
        term = self._guard.term
        self._guard.hand_over(node, self._clock())
        self._serves_reads_until = self._guard.serves_reads_until(self._clock())
        self._send_soon()
        while self._guard.is_leader and self._guard.term == term:
            if not self._guard.is_handing_over:
                raise DeadlineExceeded(
                    f"node {node} did not get all entries in time: node {self.node} remains the leader"
                )
            await park(self._stepped)

    def alive(self) -> frozenset[NodeId]:
        """Members that have answered this leader within an election timeout, including itself."""
        since = self._clock() - self._times.election_max
        heard = [peer for peer, follower in self._guard.followers.items() if follower.answered_at > since]
        return frozenset([self.node, *heard])

    def prepare_readers(self) -> tuple[str, ...]:
        """Have the other members apply what this leader has, without waiting for the next entry or heartbeat. Returns
        the addresses of those that keep up."""
        guard = self._guard
        if guard.followers and guard.applied_index > self._announced_index:
            self._announced_index = guard.applied_index
            guard.ask_round(self._clock())
            self._send_soon()
        least = max(1, guard.applied_index - PROMOTE_LAG_ENTRIES_MAX)
        near = self.alive() & {peer for peer, follower in guard.followers.items() if follower.match_index >= least}
        return tuple(member.client_address for member in guard.members.members if member.node in near)

    def contact_s(self) -> float:
        """What is left of CONTACT_SECONDS."""
        guard, now = self._guard, self._clock()
        current_at = guard.led_at(now) if guard.is_leader else guard.freshness.complete_at(guard.applied_index)
        return max(0.0, current_at + CONTACT_SECONDS - now)

    def group_status(self) -> GroupStatus:
        guard, log_, now = self._guard, self._journal, self._clock()
        behind = guard.behind()
        followers = tuple(_status_of(peer, f, now, peer in behind) for peer, f in guard.followers.items())
        lease_ms = round((guard.serves_reads_until(now) - now) * 1000) if guard.may_serve_reads(now) else 0
        return GroupStatus(
            node=guard.node,
            leader=guard.leader or 0,
            term=guard.term,
            base_index=log_.base_index,
            last_index=log_.last_index,
            durable_index=log_.durable_index,
            commit_index=guard.commit_index,
            applied_index=guard.applied_index,
            lease_ms=lease_ms,
            members=guard.members,
            followers=followers,
        )

    # --- peers ----------------------------------------------------------------------------------------------
    def install(self, service: Service) -> None:

        async def handle(call: Call, message: PeerMessage, payload: memoryview) -> Nothing:
            self._receive(call, message, payload)
            return Nothing()

        service.add(PEER, handle)

    def _receive(self, call: Call, message: PeerMessage, payload: memoryview) -> None:
        """Process a message of another member. Invalid ones are counted and dropped."""
        guard, now = self._guard, self._clock()
        if call.peer.name != peer_name(message.sender):
            self.counters["peer_messages_forged"] += 1
            return
        if message.address and 0 < message.sender <= NODE_MAX:
            self._strangers[message.sender] = message.address
        if message.clock_ns and message.sender in guard.other_voters:
            self._group_clock.heard(message.sender, message.clock_ns - self._wall_ns(), now)
        try:
            guard.receive(message, payload, now, steps=False)
        except BadMessage as error:
            self.counters["peer_messages_bad"] += 1
            log.warning("message of %s dropped: %s", call.peer.name, error)
        if not guard.is_leader:
            self._serves_reads_until = -math.inf
        may_apply = guard.applied_index < self._journal.durable_index
        self._must_step |= may_apply or type(message.body) is not Appended or guard.is_handing_over
        self._must_settle = True
        self._trigger.fire()

    # --- tasks ----------------------------------------------------------------------------------------------
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Take part in the group until cancelled. Raises JournalFailed, what the state machine raises, and UserError if
        this node does not belong to the group any more."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._tick_loop)
            nursery.start_soon(self._writer.run)
            nursery.start_soon(self._trigger.run)
            nursery.start_soon(self._compact_loop)
            nursery.start_soon(self._backlog_loop)
            nursery.start_soon(self._members_loop)
            task_status.started()

    async def _tick_loop(self) -> None:
        while True:
            now = self._clock()
            self._guard.tick(now)
            self._settle()
            self._reports.look_behind()
            if self._guard.applied_index < self._guard.commit_index:
                pause_s = _CATCHING_UP_TICK_SECONDS
            elif not self._leading_term or self._waiting:
                pause_s = _TICK_SECONDS
            elif len(self.members.members) > 1 or self._journal.position > self._journal.durable_position:
                pause_s = _RESTING_TICK_SECONDS
            else:
                pause_s = until_next_period(_LONE_TICK_SECONDS)
            self._tick_at = now + pause_s
            self._writer.tick(pause_s)
            await trio.sleep(pause_s)  # so after a stall, the messages that have come are read before the next tick

    async def _compact_loop(self) -> None:
        while True:
            await trio.sleep(_COMPACT_SECONDS)
            through = self._guard.droppable_index(self._held_index())
            if self._backlog is not None:
                await self._backlog.save(self._guard.backlog, self._guard.everywhere_index, through)
            paths = self._journal.drop_through(through)
            if paths:
                await trio.to_thread.run_sync(self._journal.remove, paths)

    async def _backlog_loop(self) -> None:
        """Read old entries for members that are behind, and have them sent."""
        while self._backlog is not None:
            await self._unloaded.wait()
            self._unloaded = trio.Event()
            await self._backlog.load(self._guard.backlog)
            self._send_soon()

    async def _members_loop(self) -> None:
        """Make learners voters once they have caught up, and bind members to their logs. End this node if it cannot be
        a member."""
        while True:
            await next_period(_LONE_MEMBERS_SECONDS if len(self.members.members) == 1 else _MEMBERS_SECONDS)
            self._reports.look(self._clock())
            if self._guard.unfit:
                raise UserError(f"mds: {self._guard.unfit}")
            if self._guard.dismissed:
                await trio.sleep(_FAREWELL_SECONDS)
                raise UserError(
                    f"mds: {self._guard.dismissed}: remove its directory and make it a new node with `shoal mds join`"
                )
            change = self._guard.due_change(self._clock())
            if change is not None:
                try:
                    await self.change_members(change)
                    log.info("the members are now %s", self._guard.members.described())
                except (NotLeader, PeerUnreachable, Overloaded) as error:
                    log.info("the membership change was interrupted, the next leader repeats it: %s", error)

    def _address_of(self, node: NodeId) -> str | None:
        member = self._guard.members.get(node)
        if member is not None and node in self.moving:
            old, new = self.moving[node]
            if member.peer_address == old:
                return new
            del self.moving[node]
        return self._strangers.get(node) if member is None else member.peer_address

    # --- steps ----------------------------------------------------------------------------------------------
    def _send_soon(self) -> None:
        self._has_unsent = self._must_settle = True
        self._trigger.fire()

    def _advance(self) -> None:
        guard, now = self._guard, self._clock()
        self._writer.wake()  # first, so that the disk works meanwhile
        if self._must_step:
            self._must_step = False
            guard.tick(now)
        if self._round_at == math.inf:
            self._round_at = now
            guard.ask_round(now)
        has_unsent, self._has_unsent = self._has_unsent and guard.has_peers, False
        if has_unsent:
            guard.flush(now)
        if self._must_settle:
            self._settle()
        elif has_unsent:
            self._send()

    def _synced(self) -> None:
        self._guard.synced(now := self._clock())
        self._settle(keeps_lease=self._guard.is_leader and now < self._serves_reads_until and not self._must_settle)

    def _send(self) -> None:
        for message, payload in self._guard.take_outgoing():
            if (address := self._address_of(message.receiver)) is not None:
                timed = msgspec.structs.replace(message, clock_ns=self._wall_ns())
                self._network.notify_now(address, PEER, timed, payload)

    def _settle(self, *, keeps_lease: bool = False) -> None:
        """Pass on what a step of the member has left. ``keeps_lease``: the step has not changed that for reads."""
        guard = self._guard
        if not keeps_lease:
            self._serves_reads_until = guard.serves_reads_until(self._clock())
        self._must_settle = False
        self._send()
        for applied in guard.take_applied():
            if (done := self._waiting.pop((applied.index, applied.term), None)) is not None:
                done((applied.index, applied.result))
        if self.term_as_leader() != self._leading_term or (self._waiting and not self._leading_term):
            self._leadership_changed()
        if self._journal.position > self._journal.durable_position:
            self._writer.wake()
        if guard.backlog.wanted:
            self._unloaded.set()
        if self._stepped:
            wake(self._stepped)
        if self._readers:
            self._serve_readers()

    def _leadership_changed(self) -> None:
        self._leading_term, self._leads_since = self.term_as_leader(), self._clock()
        for key in [key for key in self._waiting if key[1] != self._leading_term]:
            self._waiting.pop(key)(PeerUnreachable("leadership was lost before the entry was applied here"))
        if self._leading_term:
            log.info("node %d leads in term %d", self.node, self._leading_term)
        else:
            log.info("node %d no longer leads; term %d", self.node, self._guard.term)


def _beat(guard: RaftMember, send: Callable[[], None]) -> None:
    """Send heartbeats in the middle of a step. They would otherwise wait for the end of the round."""
    if guard.has_peers:
        guard.send_heartbeats()
        send()
        reactor.current().poller.flush()


def _status_of(peer: NodeId, follower: Follower, now: float, needs_snapshot: bool) -> FollowerStatus:
    silent_s = now - follower.answered_at
    return FollowerStatus(
        peer, follower.match_index, -1 if silent_s == math.inf else round(silent_s * 1000), needs_snapshot
    )
