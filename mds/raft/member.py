"""One member of a Raft group, made safe around pysyncobj. Its caller steps it; it knows neither trio nor sockets.

pysyncobj as released acknowledges before its log is on disk, lets late messages change its bookkeeping, cuts off
matching entries, and unpickles what it receives. Here it only provides the state machine of roles, terms and votes, and
the rule for the commit index. Everything that goes into it or comes out passes through this module, and
`mds/raft/pysyncobj_core.py` replaces the rest. docs/internals/raft.md lists each hazard with its guard.

Every call takes the time, and leaves messages to send, applied entries, and work for the disk. **Nothing is sent or
applied that depends on bytes which are not on this disk yet.** So an answer or a vote is held until the journal is
durable up to what it promises, and only durable entries are applied. Entries themselves are sent to the followers at
once, while this node's own sync runs.

If the leader's log does not reach back to the end of this one, `snapshot_source` says so. The caller fetches a snapshot
and starts again with it.

**A member accepts only nodes of the same filesystem, and never creates a second one beside it.** An old group may still
call a restored node, and an operator may configure founders around a node that has had a filesystem for years. Raft
itself would let the longer log win, or the majority. So:

* Every message has the incarnation of its sender's filesystem (`mds/raft/incarnations.py`). Messages of another one are
  rejected, and the sender is notified. A node without an incarnation yet, or of a release that knows none, is
  recognised by its log id.
* The first leader founds the group. It needs the pre-votes of all founders, so all are there, all are empty, and all
  would make the same filesystem (their seeds are alike). Its first entry has the log ids of all, and the incarnation,
  which is computed from them: if the founding is repeated, it is the same.
* A founder that has loaded a dump is empty for Raft, but its seed is newer than the filesystem before. It follows no
  node with an older one.
* A single node founds a filesystem at once. If it does so because it has lost its disk, its old group calls it, and it
  ends.

A node that learns that its filesystem was restored elsewhere ends. Its data stay where they are.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from shoalfs.base.errors import BadMessage, Overloaded
from shoalfs.base.ids import NodeId
from shoalfs.base.limits import (
    APPEND_ENTRIES_MAX,
    ENTRY_BYTES_MAX,
    LOG_BYTES_MAX,
    NODE_MAX,
    PEER_QUEUE_MAX,
    SNAPSHOT_HELD_BYTES_MAX,
)
from shoalfs.mds.messages.membership import Member, Members
from shoalfs.mds.raft import incarnations
from shoalfs.mds.raft.apply_pace import ENTRIES_TOGETHER_MAX, ApplyPace
from shoalfs.mds.raft.backlog import Backlog
from shoalfs.mds.raft.elections import NOW_OR_NEVER, Elections
from shoalfs.mds.raft.freshness import Freshness
from shoalfs.mds.raft.interfaces import StateMachine
from shoalfs.mds.raft.journal import Entry, Journal
from shoalfs.mds.raft.membership import MemberHistory, decode_members, encode_members, is_step
from shoalfs.mds.raft.messages import (
    COMMAND,
    MEMBERS,
    Apart,
    Append,
    Appended,
    AskVote,
    Body,
    Dismissed,
    PeerMessage,
    SendNumber,
    StandNow,
    TermPassed,
    Vote,
    entries_of,
    payload_of,
)
from shoalfs.mds.raft.progress import Fit, Follower, contradicts, fit, kept_for_others
from shoalfs.mds.raft.pysyncobj_core import Core, RaftTimes, step_clock
from shoalfs.mds.raft.replication import Leadership

LEADER_TRANSFER_MS_MAX: Final = 2_000  # mutations wait at most this long until the next leader has the whole log

_NOT_FOUNDED: Final = "the group is not created until that is resolved"
_REMARKS_MAX: Final = 1_000


class _Founder(NamedTuple):
    log_id: bytes
    seed: bytes
    heard_at: float


class Outgoing(NamedTuple):
    message: PeerMessage
    payload: Sequence[bytes]


class Applied(msgspec.Struct, frozen=True):
    index: int
    term: int
    result: Any


class RaftMember:
    """One member.

    ``chance`` returns numbers in [0, 1). Times are from one monotonic clock that includes suspension.
    """

    term: int
    is_leader: bool
    pace: ApplyPace | None = None  # None: applying takes no time

    def __init__(
        self,
        node: NodeId,
        members: Members,
        journal: Journal,
        machine: StateMachine,
        times: RaftTimes,
        now: float,
        chance: Callable[[], float],
    ) -> None:
        """Start as a follower, from the journal and the state machine.

        ``members`` are used if the store has none. Raises JournalRefused if the store and the log do not belong
        together.
        """
        self.node = node
        self._history = MemberHistory(machine.members or members)
        self._journal = journal
        self.backlog = Backlog(journal)
        self._machine = machine
        self._times = times
        self._elections = Elections(node, journal, times, chance, self._emit)
        self._now = now
        step_clock.now = now
        self._started_at = now
        self._leader_heard_at = NOW_OR_NEVER
        self.freshness = Freshness()
        self._leading: Leadership | None = None  # the latest leadership of this node
        self._handing_over: tuple[NodeId, float] | None = None  # transfer of leadership: (node, when it is given up)
        self._dismissed = ""
        self._out: list[Outgoing] = []
        self._held: list[tuple[int, Outgoing]] = []  # (position that must be durable first, message)
        self._applied: list[Applied] = []
        self._snapshot_source: NodeId | None = None
        self._everywhere_index = 0  # what all members have on disk, as of the leader's last message
        self._founders: dict[NodeId, _Founder] = {}  # from their last messages
        self._remarks: dict[str, None] = {}  # not taken yet
        self._remarked: set[str] = set()  # each is made once; at most _REMARKS_MAX
        self._unfit = ""
        journal.check_holds(machine.applied_index)
        self._core = Core(self, times, journal, machine.applied_index)
        for command, index, _ in journal.entries:
            if command[:1] == MEMBERS and index > self.members.index:
                self._history.appended(decode_members(command[1:]))
        self._follow_members()
        if self.members.voters == {node}:
            self._core.election_deadline = NOW_OR_NEVER

    # --- its state ------------------------------------------------------------------------------------------

    @property
    def leader(self) -> NodeId | None:
        return self._core.leader

    @property
    def commit_index(self) -> int:
        """The last committed entry that is on this disk. (pysyncobj counts the leader as soon as it has appended.)"""
        return min(self._core.commit_index, self._journal.durable_index)

    @property
    def applied_index(self) -> int:
        return self._core.applied_index

    @property
    def followers(self) -> dict[NodeId, Follower]:
        """What is known of the other members, while this node leads. Read only."""
        return self._leading.followers if self.is_leader and self._leading else {}

    @property
    def members(self) -> Members:
        """The members at the end of the log, committed or not."""
        return self._history.latest

    @property
    def is_voter(self) -> bool:
        return self._is_voter

    @property
    def dismissed(self) -> str:
        """Why this node is not a member any more, by its own store or by another member; else empty."""
        return self._dismissed or self._history.applied.objection(self.node, self._journal.log_id)

    def may_change_members(self) -> bool:
        """Whether it leads, and has applied its first entry of the term and the latest change of members."""
        return self.is_leader and self.applied_index >= max(self._core.no_op_index, self.members.index)

    def behind(self) -> list[NodeId]:
        """Members that need a snapshot, because this log does not have their next entry any more."""
        return self._leading.behind() if self.is_leader and self._leading else []

    @property
    def snapshot_source(self) -> NodeId | None:
        """The leader, if its log does not reach back to the end of this one: this node needs a snapshot."""
        return self._snapshot_source

    def may_serve_reads(self, now: float) -> bool:
        """See ReplicatedLog.may_serve_reads."""
        return now < self.serves_reads_until(now)

    def serves_reads_until(self, now: float) -> float:
        """Return until when reads may be answered from the store, unless something changes; in the past if they may
        not.
        """
        if not self._has_begun_to_lead():
            return NOW_OR_NEVER
        return self.lease_until(now)

    def confirmed_at(self, now: float) -> float:
        """A time at which this node certainly led, and its store had all that was acknowledged anywhere. A read that
        began no later may be answered from the store, without a lease and without trust in clocks (the read index of
        Ongaro's dissertation, 6.4; the index is the applied one, because nothing beyond it was acknowledged)."""
        if not self._has_begun_to_lead():
            return NOW_OR_NEVER
        assert self._leading is not None
        return self._leading.confirmed_at(now)

    def lease_until(self, now: float) -> float:
        """Return the time until which no majority votes for another leader.

        Each member ignores candidates for election_min after a message of this one.
        """
        assert self._leading is not None
        return self._leading.confirmed_at(now) + self._times.lease_share * self._times.election_min

    def _has_begun_to_lead(self) -> bool:
        """Whether it leads, and has applied its first entry of this term, and so all that earlier leaders
        acknowledged."""
        core = self._core
        return core.is_leader and core.applied_index >= core.no_op_index

    @property
    def incarnation(self) -> bytes:
        """The incarnation of the filesystem in the store; empty if it has none, or is not founded yet."""
        return self._history.applied.history

    @property
    def seed(self) -> bytes:
        """The seed of the filesystem that this node would found; empty if there is one, or if it is not to found
        any."""
        applied = self._history.applied
        return applied.incarnation if applied.is_seed else b""

    @property
    def unfit(self) -> str:
        """Why this node must end, and what the operator must do; else empty."""
        return self._unfit

    def superseded(self, incarnation: bytes) -> None:
        """A trusted node has found the same cluster in this incarnation. If it is newer, this node must end."""
        if incarnations.is_newer(incarnation, self._history.applied.incarnation):
            self._unfit = (
                f"this cluster was {incarnations.described(incarnation)}, on other nodes; this node's data is older: "
                "move this data_dir aside, and join them with an empty one: `shoal mds join --mds ADDRESS`"
            )

    def missing_founders(self, since: float) -> tuple[NodeId, ...]:
        """The founders that have sent no message since then, while the founding waits for them."""
        if not self.seed or self._journal.last_index:
            return ()
        others = sorted(self.members.voters - {self.node})
        return tuple(n for n in others if n not in self._founders or self._founders[n].heard_at < since)

    def take_remarks(self) -> list[str]:
        """Return, for operators, what is new about nodes that are not of this group; one line each, and each once."""
        remarks, self._remarks = list(self._remarks), {}
        return remarks

    # --- stepping -------------------------------------------------------------------------------------------
    def tick(self, now: float) -> None:
        """Let time pass: elections, heartbeats, stepping down. Call it five times a heartbeat; twice will do for a
        leader."""
        self._enter(now)
        self._step()

    def propose(self, entry: bytes, now: float) -> tuple[int, int]:
        """Append an entry. Returns the (index, term) with which `take_applied` will return it. Only while leading.

        The next `flush` sends it to the followers. Raises Overloaded while the store's checkpoint is so far behind that
        the log fills the memory, and during a transfer of leadership.
        """
        assert self.is_leader
        assert 0 < len(entry) <= ENTRY_BYTES_MAX, len(entry)
        if self._journal.bytes_in_memory > LOG_BYTES_MAX:
            raise Overloaded("the store has no checkpoint for too long a part of the log")
        return self._append(COMMAND + entry, now)

    def propose_members(self, change: Callable[[Members], Members], now: float) -> tuple[int, int]:
        """Change the members of the group, by at most one voter. Returns as `propose`. Only while leading.

        Raises what ``change`` raises, and Overloaded while another change is under way.
        """
        assert self.is_leader
        if not self.may_change_members():
            raise Overloaded("another change of the group is under way")
        changed = change(self.members)
        assert is_step(self.members, changed), (self.members, changed)
        # A member that joined with a release without incarnations gets the incarnation here.
        members = msgspec.structs.replace(changed, index=self._journal.last_index + 1, incarnation=self.members.history)
        key = self._append(MEMBERS + encode_members(members), now)
        self._history.appended(members)
        self._follow_members()
        return key

    @property
    def is_handing_over(self) -> bool:
        """Whether a transfer of leadership (`hand_over`) is under way."""
        return self._handing_over is not None

    def due_change(self, now: float) -> Callable[[Members], Members] | None:
        """The change of members that the leader makes by itself, if one is due and may be made now."""
        if not self.may_change_members() or self._leading is None or self._handing_over is not None:
            return None
        return self._leading.due_change(now, self._times.election_min)

    def hand_over(self, node: NodeId, now: float) -> None:
        """Transfer leadership to another voter, as soon as it has all entries. Nothing is proposed meanwhile.

        Given up after LEADER_TRANSFER_MS_MAX. Raises Overloaded if a transfer is under way already.
        """
        assert self.is_leader
        assert node in self.members.voters - {self.node}, (node, self.members)
        if self._handing_over is not None:
            raise Overloaded("leadership is being handed over already")
        self._enter(now)
        self._handing_over = (node, now + LEADER_TRANSFER_MS_MAX / 1000)
        self._step()

    def _append(self, command: bytes, now: float) -> tuple[int, int]:
        if self._handing_over is not None:
            raise Overloaded("leadership is being handed over")
        self._enter(now)
        index, term = self._journal.last_index + 1, self.term
        self._journal.append(index, term, command)
        return index, term

    def flush(self, now: float) -> None:
        """Send what was proposed to the followers: many proposals, one message to each."""
        self._enter(now)
        if self.is_leader and self._leading is not None and self._leading.followers:
            self._leading.send_all(now, self.commit_index)

    def ask_round(self, now: float) -> None:
        """Send every follower a message now. Their answers advance `confirmed_at`."""
        self._enter(now)
        if self.is_leader:
            self.send_heartbeats()

    def synced(self, now: float) -> None:
        """The journal has become durable up to a new point."""
        self._enter(now)
        self._step()

    def receive(self, message: PeerMessage, payload: memoryview, now: float, *, steps: bool = True) -> None:
        """Process a message of another member. Raises BadMessage, and then nothing has changed. Unless it ``steps``,
        what the message has committed is applied by the next `tick`, which serves many messages.

        The sender need not be a member that this node knows, because its log may lack the entry that added it.
        """
        sender = message.sender
        if message.receiver != self.node or sender == self.node or not 0 < sender <= NODE_MAX:
            raise BadMessage(f"from {sender} for {message.receiver}, here is {self.node}")
        if not self._admits(message, now):
            return
        self._enter(now)
        if not self._is_heard(message):
            return
        match message.body:
            case Append() as body:
                self._on_append(sender, body, entries_of(body, payload))
            case Appended() as body:
                self._on_appended(sender, body, message.log_id)
            case AskVote() as body:
                self._elections.on_ask_vote(self._core, sender, body, refuses=self._refuses_votes())
            case Vote() as body:
                if not (body.trial and self._refuses_votes()):
                    self._elections.on_vote(self._core, self.members, sender, body)
            case TermPassed() as body:
                self._elections.learn_term(self._core, sender, body.term)
            case StandNow() as body:
                self._elections.on_stand_now(self._core, self.members, sender, body)
            case Dismissed() as body:
                self._dismissed = body.reason if self.members.get(sender) else ""
        if steps:
            self._step()

    def _is_heard(self, message: PeerMessage) -> bool:
        """Whether the sender's messages are accepted. A member that was removed, or came back without its log, is
        notified of that."""
        sender, log_id = message.sender, message.log_id
        objection = self._history.applied.objection(sender, log_id)
        if objection:
            if isinstance(message.body, AskVote | Append | Appended):
                self._emit(sender, Dismissed(self.term, objection))
            return False
        known = self.members.get(sender)
        return known is None or known.log_id in (b"", log_id)

    def take_outgoing(self) -> list[Outgoing]:
        """Messages that may be sent now."""
        if not self._held and not self._out:
            return []
        durable = self._journal.durable_position
        held = []
        for position, outgoing in self._held:
            if position > durable:
                held.append((position, outgoing))
            elif outgoing.message.body.term == self.term:
                self._out.append(outgoing)
        self._held = held
        out, self._out = self._out, []
        incarnation, seed = self.incarnation, self.seed
        return [
            Outgoing(msgspec.structs.replace(message, incarnation=incarnation, seed=seed), payload)
            for message, payload in out
        ]

    def take_applied(self) -> list[Applied]:
        """Entries applied since the last call, with their results."""
        applied, self._applied = self._applied, []
        return applied

    def droppable_index(self, held: int | None = None) -> int:
        """Entries up to here are on disk in the store, and were in memory long enough for members that are behind.

        ``held``: a member that reads a snapshot still needs the entries after this one.
        """
        safe = min(self._machine.durable_index(), self.applied_index)
        if held is not None and self._journal.bytes_in_memory <= SNAPSHOT_HELD_BYTES_MAX:
            safe = min(safe, held)
        return min(safe, max(self.everywhere_index, self._journal.last_index - kept_for_others(self._journal.entries)))

    @property
    def everywhere_index(self) -> int:
        """The entry up to which no other member needs the log, as far as is known."""
        if self.members.nodes == (self.node,):
            return self._journal.last_index
        return self._leading.everywhere_index() if self.is_leader and self._leading else self._everywhere_index

    # --- inside ---------------------------------------------------------------------------------------------
    def _enter(self, now: float) -> None:
        assert now >= self._now, (now, self._now)
        self._now = now
        step_clock.now = now

    def _step(self) -> None:
        core = self._core
        if not core.is_leader:
            self._elections.consider_standing(core, self.members, self._now)
        elif self.other_voters and self._leading is not None:
            core.note_matches(self._leading.agreed_index())  # the core counts this node itself
        core.doTick(0.0)
        if core.is_leader and (self._handing_over is not None or not self._is_voter):
            self._consider_giving_up()

    def _emit(self, peer: NodeId, body: Body, payload: Sequence[bytes] = (), *, after: int = 0) -> None:
        """Send the message once the journal is durable up to position ``after``."""
        outgoing = Outgoing(PeerMessage(self.node, peer, body, self._journal.log_id, self._address), payload)
        if after <= self._journal.durable_position:
            self._out.append(outgoing)
        elif len(self._held) < PEER_QUEUE_MAX * len(self.members.nodes):
            self._held.append((after, outgoing))  # beyond this limit it is lost, which Raft tolerates

    # --- other filesystems ----------------------------------------------------------------------------------
    def _admits(self, message: PeerMessage, now: float) -> bool:
        """Whether the message is of this filesystem, and so goes on to Raft. All others are dealt with here."""
        sender, body = message.sender, message.body
        if isinstance(body, Apart):
            self._on_apart(message, body)
        elif lost := self._what_is_lost(message):
            self._emit(sender, Dismissed(self.term, lost))
        elif not self._is_of_this_group(message):
            self._remark(message, f"is ignored: it belongs to another filesystem ({_shown(message)})")
            if message.incarnation and not message.seed:
                self.superseded(message.incarnation)
                self._yield_to_older(message)
            if isinstance(body, AskVote | Append):
                self._emit(sender, Apart(self.term, self._journal.last_index))
        else:
            if message.seed:
                self._founders[sender] = _Founder(message.log_id, message.seed, now)
            return True
        return False

    def _what_is_lost(self, message: PeerMessage) -> str:
        """Why an empty node is not a founder any more: the members here have the founders' log ids, committed or not.
        Without this node no other filesystem can be founded, and it does not vote for an empty one."""
        members = self.members
        if not message.seed or not members.index or incarnations.is_newer(message.seed, members.incarnation):
            return ""
        return members.objection(message.sender, message.log_id)

    def _is_of_this_group(self, message: PeerMessage) -> bool:
        applied = self._history.applied
        if applied.is_seed:
            if message.seed:
                return incarnations.are_alike(message.seed, applied.incarnation)
            return not incarnations.is_newer(applied.incarnation, message.incarnation)
        known = self.members.get(message.sender)
        if may_hear(applied.history, known, message):
            return True
        return message.incarnation == applied.history and not message.seed and not self._is_denied_by(message.body)

    def _yield_to_older(self, message: PeerMessage) -> None:
        """A node that lost its disk, and whose configuration names no other node, founds a filesystem at once. The
        leader of its old group calls it within a moment; then it must end."""
        body, ours = message.body, self._history.applied.incarnation
        if (
            isinstance(body, Append)
            and self.members.get(message.sender) is None
            and body.prev_index > self._journal.last_index
            and not incarnations.is_newer(ours, message.incarnation)
        ):
            self._unfit = self._unfit or (
                f"node {message.sender} at {message.address} leads the group that this node was a member of, with "
                f"{body.prev_index} entries; this node's data was created separately. Mount the disk if it is "
                f"missing; if it is lost, `shoal mds leave {self.node}`, remove this data_dir, and `shoal mds join "
                f"--mds {message.address}`"
            )

    def _is_denied_by(self, body: object) -> bool:
        """A node that the members do not know may lead this one, but not contradict committed entries: without
        incarnations, the two may be of two groups."""
        if not isinstance(body, Append):
            return False
        terms = [body.prev_term, *(term for term, _ in body.entries)]
        return contradicts(self._journal, self.commit_index, body.prev_index, terms)

    def _on_apart(self, message: PeerMessage, body: Apart) -> None:
        """The sender rejects messages of this node."""
        seed, where = self.seed, f"node {message.sender} at {message.address}"
        if message.seed:
            self._remark(
                message,
                "would create a different filesystem than this node: compare node numbers, replicas, min_ack, "
                f"chunk_bytes and inline_bytes in [mds], and what was restored on each; {_NOT_FOUNDED}",
            )
        elif seed and incarnations.is_newer(seed, message.incarnation):
            self._remark(
                message,
                "still has the filesystem from before the restore: stop it, put its data_dir aside and load the same "
                f"dump there; {_NOT_FOUNDED}",
            )
        elif seed:
            self._unfit = (
                f"{where} has a filesystem already ({body.entries} entries), this node has none: no second one is "
                f"created. Remove this data_dir, and join: `shoal mds join --mds {message.address}`"
            )
        else:
            self._remark(message, f"belongs to another filesystem and ignores this node ({_shown(message)})")
            self.superseded(message.incarnation)

    def _remark(self, message: PeerMessage, what: str) -> None:
        text = f"node {message.sender} at {message.address} {what}"
        if text not in self._remarked and len(self._remarked) < _REMARKS_MAX:
            self._remarked.add(text)
            self._remarks[text] = None

    # --- elections ------------------------------------------------------------------------------------------
    def _refuses_votes(self) -> bool:
        """Whether this node must not vote: it received a leader's message a moment ago, or may have before its restart.

        Leases depend on this: a member that helped to renew one helps no other leader before it has expired.
        """
        heard_at = self.led_at(self._now)
        return self._now < (heard_at if self.is_leader else max(self._started_at, heard_at)) + self._times.election_min

    def led_at(self, now: float) -> float:
        """Return when this node last heard a leader or, as the leader, a quorum."""
        return self._leading.confirmed_at(now) if self.is_leader and self._leading else self._leader_heard_at

    def term_changed(self) -> None:
        """Pass a new term on to the elections. Called by the core."""
        self._elections.term_changed()

    def election_timeout(self) -> float:
        """How long to wait before an election. Called by the core."""
        return self._elections.timeout()

    def core_sends(self, peer: NodeId, message: dict[str, Any]) -> None:
        """Pass a message of the core on to the elections, unless it is a ``next_node_idx``. Called by the core."""
        if message["type"] != "next_node_idx":  # answered by _on_append, with term and sequence
            self._elections.core_sends(peer, message)

    # --- leading --------------------------------------------------------------------------------------------
    def leadership_begins(self) -> None:
        """Set up a new leadership. Called by the core, before the first entry of the leadership is in the log."""
        founded = self._founded()
        if founded is not None:
            self._core.begin_with(MEMBERS + encode_members(founded))
            self._history.appended(founded)
        self._handing_over = None
        self._leading = Leadership(self.node, self.term, self._journal, self.backlog, self._emit, self.members)

    def _founded(self) -> Members | None:
        """The members for the first entry of a group. None if this leadership founds none, or if a founder's release
        knows no incarnations."""
        seed, members = self.seed, self.members
        known = self._founders | {self.node: _Founder(self._journal.log_id, seed, self._now)}
        if not seed or self._journal.last_index or not known.keys() >= members.voters:
            return None
        restored_ns = max(incarnations.restored_ns(known[node].seed) for node in members.nodes)
        logs = [known[node].log_id for node in members.nodes]
        named = tuple(
            msgspec.structs.replace(member, log_id=log_id) for member, log_id in zip(members.members, logs, strict=True)
        )
        return Members(1, named, members.next_node, incarnations.made_of(logs, restored_ns))

    def send_heartbeats(self) -> None:
        """Send heartbeats.

        Called by the core, and while entries are applied. A follower's heartbeat answers no message, and acknowledges
        no entry.
        """
        if self.is_leader:
            assert self._leading is not None
            self._leading.send_heartbeats(self._now, self.commit_index)
        elif (leader := self.leader) is not None:
            self._emit(leader, Appended(self.term, SendNumber(0), True, 0), after=self._journal.hard_state_position)

    def _follow_members(self) -> None:
        voters, me = self.members.voters, self.members.get(self.node)
        self._is_voter = self.node in voters
        self.has_peers = self.members.nodes != (self.node,)
        self.other_voters = voters - {self.node}
        self._address = me.peer_address if me else ""
        self._core.set_voters(self.other_voters)
        if self.is_leader and self._leading is not None:
            self._leading.follow(self.members)

    def _on_appended(self, sender: NodeId, answer: Appended, log_id: bytes) -> None:
        self._elections.learn_term(self._core, sender, answer.term)
        leading = self._leading
        if not self.is_leader or leading is None or answer.term != self.term or sender not in leading.followers:
            return
        leading.answered(sender, answer, log_id, self._now)
        self._core.note_answer(sender, self._now)
        if leading.is_due(sender):
            leading.send_entries(sender, self._now, self.commit_index)

    def _consider_giving_up(self) -> None:
        """Step down if this leader was removed, or transfers its leadership. No lease outlives that."""
        assert self._leading is not None
        if not self.is_voter and self.applied_index >= self.members.index:
            self.send_heartbeats()  # the others learn that the change is committed
            self._core.step_down()
        elif self._handing_over is not None:
            node, until = self._handing_over
            if node not in self._leading.followers or self._now >= until:
                self._handing_over = None
            elif self._leading.has_everything(node):
                self._handing_over = None
                self._emit(node, StandNow(self.term))
                self._core.step_down()

    # --- following ------------------------------------------------------------------------------------------
    def _on_append(self, sender: NodeId, append: Append, entries: list[Entry]) -> None:
        if append.term < self.term:
            self._emit(sender, TermPassed(self.term), after=self._journal.hard_state_position)
            return
        assert not (self.is_leader and append.term == self.term), f"node {sender} leads this term too"
        self._leader_heard_at = self._now
        self.freshness.heard(append.commit_index, self.applied_index, self._now)
        self._everywhere_index = append.everywhere_index
        self._elections.leader_heard()
        fitted = fit(self._journal, self._core.commit_index, append.prev_index, append.prev_term, entries)
        # The leader's first attempt may have been at too high an entry; its base is the lowest that it can try.
        is_beyond = not fitted.matches and append.prev_index <= append.base_index
        self._snapshot_source = sender if is_beyond else None
        self._core.deliver(
            sender,
            {
                "type": "append_entries",
                "term": append.term,
                "commit_index": min(append.commit_index, fitted.index) if fitted.matches else 0,
                "entries": fitted.new,
                "prevLogIdx": fitted.keep,
                "prevLogTerm": self._journal.term_at(fitted.keep),
            },
        )
        journal = self._journal
        # A heartbeat is answered at once, with what is on the disk so far: a slow disk must not depose the leader.
        index = min(fitted.index, journal.durable_index) if fitted.matches and not entries else fitted.index
        is_durable = not fitted.matches or index <= journal.durable_index
        self._take_members(fitted)
        self._emit(
            sender,
            Appended(append.term, append.sequence, fitted.matches, index),
            after=journal.hard_state_position if is_durable else journal.position,
        )

    def _take_members(self, fitted: Fit) -> None:
        """The members change with the log: those that were cut off do not count any more, new ones count at once."""
        before = self.members
        if fitted.new:
            self._history.cut_after(fitted.keep)
        for command, _, _ in fitted.new:
            if command[:1] == MEMBERS:
                self._history.appended(decode_members(command[1:]))
        if self.members is not before:
            self._follow_members()

    # --- applying -------------------------------------------------------------------------------------------
    def apply_committed(self, applied_index: int, commit_index: int) -> int:
        """Apply what is committed and durable here, for the core.

        Returns the new applied index.

        A leader that serves reads applies all of it, so that no follower shows more. Others stop after a turn."""
        first, end = applied_index + 1, min(commit_index, self._journal.durable_index)
        if first > end:
            return applied_index
        if (pace := self.pace) is not None:
            pace.begin()
        count_max = APPEND_ENTRIES_MAX if pace is None else ENTRIES_TOGETHER_MAX
        while first <= end:
            entries = self._journal.slice(first, min(end - first + 1, count_max))
            payloads = [(index, term, payload_of(command)) for command, index, term in entries]
            results = self._machine.apply(payloads, self._history.apply_through(entries[-1][1]))
            for (_, index, term), result in zip(entries, results, strict=True):
                self._applied.append(Applied(index, term, result))
            first += len(entries)
            if (
                first <= end
                and pace
                and pace.is_turn_over()
                and not (self.is_leader and first > self._core.no_op_index)
            ):
                break
        if pace is not None and (deaf_s := pace.end()):
            self._core.excuse(deaf_s)
        return first - 1


def may_hear(incarnation: bytes, known: Member | None, message: PeerMessage) -> bool:
    """Whether a node with a filesystem of this incarnation accepts the sender, which is the member ``known``.

    If one of the two has no incarnation, the log id decides: that node has no data yet, its release knows none, or it
    joined with such a release. A sender with an unknown log id is accepted only if it has nothing that was restored.
    """
    if known is None or (message.incarnation and incarnation and message.incarnation != incarnation):
        return False
    if known.log_id:
        return known.log_id == message.log_id
    return message.incarnation in (b"", incarnation) and not incarnations.is_newer(message.seed, incarnation)


def _shown(message: PeerMessage) -> str:
    return "empty" if message.seed else incarnations.described(message.incarnation)
