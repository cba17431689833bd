"""`RaftMember`: a member that accepts only nodes of the same filesystem, and never creates a second one beside it.

`GuardedRaft` makes the members of one group agree, and takes from the log which nodes these are. But an old group may
still call a restored node, and an operator may configure founders around a node that has had a filesystem for years.
Raft itself would let the longer log win, or the majority. So:

* Every message has the incarnation of its sender's filesystem (`mds/raft/incarnations.py`). Messages of another one are
  rejected, and
the sender is notified. A node without an incarnation yet, or of a release that knows none, is recognised by
  its log id.
* The first leader founds the group. It needs the pre-votes of all founders, so all are there, all are empty, and all
  would make the same filesystem (their seeds are alike). Its first entry has the log ids of all, and the incarnation,
  which is computed from them: if the founding is repeated, it is the same.
* A founder that has loaded a dump is empty for Raft, but its seed is newer than the filesystem before. It follows no
  node with an older one.
* A single node founds a filesystem at once. If it does so because it has lost its disk, its old group calls it, and it
  ends.

A node that learns that its filesystem was restored elsewhere ends. Its data stay where they are.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from shoalfs.base.ids import NodeId
from shoalfs.base.limits import NODE_MAX
from shoalfs.mds.messages.membership import Member, Members
from shoalfs.mds.raft import incarnations
from shoalfs.mds.raft.interfaces import StateMachine
from shoalfs.mds.raft.journal import Journal
from shoalfs.mds.raft.member import GuardedRaft, Outgoing
from shoalfs.mds.raft.membership import encode_members
from shoalfs.mds.raft.messages import MEMBERS, Apart, Append, AskVote, Dismissed, PeerMessage
from shoalfs.mds.raft.progress import contradicts
from shoalfs.mds.raft.pysyncobj_core import RaftTimes

_NOT_FOUNDED: Final = "the group is not created until that is resolved"
_REMARKS_MAX: Final = 1_000


class _Founder(NamedTuple):
    log_id: bytes
    seed: bytes
    heard_at: float


class RaftMember(GuardedRaft):
    """See `GuardedRaft` for how it is stepped."""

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
        self._founders: dict[NodeId, _Founder] = {}  # from their last messages
        self._remarks: dict[str, None] = {}  # not taken yet
        self._remarked: set[str] = set()  # each is made once; at most _REMARKS_MAX
        self._unfit = ""
        super().__init__(node, members, journal, machine, times, now, chance)

    # --- its state ------------------------------------------------------------------------------------------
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
        """For operators: what is new about nodes that are not of this group; one line each, and each once."""
        remarks, self._remarks = list(self._remarks), {}
        return remarks

    # --- messages -------------------------------------------------------------------------------------------
    def take_outgoing(self) -> list[Outgoing]:
        incarnation, seed = self.incarnation, self.seed
        return [
            Outgoing(msgspec.structs.replace(message, incarnation=incarnation, seed=seed), payload)
            for message, payload in super().take_outgoing()
        ]

    def receive(self, message: PeerMessage, payload: memoryview, now: float) -> None:
        """See `GuardedRaft.receive`."""
        sender, body = message.sender, message.body
        is_sane = message.receiver == self.node != sender and 0 < sender <= NODE_MAX
        if is_sane and isinstance(body, Apart):
            self._on_apart(message, body)
        elif is_sane and (lost := self._what_is_lost(message)):
            self._emit(sender, Dismissed(self.term, lost))
        elif is_sane and not self._is_of_this_group(message):
            self._remark(message, f"is ignored: it belongs to another filesystem ({_shown(message)})")
            if message.incarnation and not message.seed:
                self.superseded(message.incarnation)
                self._yield_to_older(message)
            if isinstance(body, AskVote | Append):
                self._emit(sender, Apart(self.term, self._journal.last_index))
        else:
            if is_sane and message.seed:
                self._founders[sender] = _Founder(message.log_id, message.seed, now)
            super().receive(message, payload, now)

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

    # --- founding -------------------------------------------------------------------------------------------
    def leadership_begins(self) -> None:
        """Called by the core before the first entry of the leadership is in the log."""
        founded = self._founded()
        if founded is not None:
            self._core.begin_with(MEMBERS + encode_members(founded))
            self._history.appended(founded)
        super().leadership_begins()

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
