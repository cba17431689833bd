"""How a member becomes leader, and how it votes for others. Part of `RaftMember`, without a clock of its own.

This adds to pysyncobj what it lacks. A candidate first requests a pre-vote, so that a member that was cut off does not
raise the others' term. Only voters of the latest members count, each once in a term. All members answer, learners too,
because the candidate may know of members that this node does not know yet.

For the very first leadership, a majority of pre-votes is not enough: every founder must answer, and be as empty as the
others. Otherwise nodes with empty disks would outvote the one that has the data.

A vote, and the request for one, is sent only after term and vote are on this disk.
"""

from collections.abc import Callable
from typing import Any, Final, Protocol

from shoalfs.base.ids import NodeId
from shoalfs.mds.messages.membership import Members
from shoalfs.mds.raft.journal import Journal
from shoalfs.mds.raft.messages import AskVote, Body, StandNow, TermPassed, Vote
from shoalfs.mds.raft.pysyncobj_core import Core, RaftTimes

NOW_OR_NEVER: Final = float("-inf")


class Emit(Protocol):
    def __call__(self, peer: NodeId, body: Body, *, after: int = ...) -> None: ...


class Elections:
    """One member's part in elections, as a candidate and as a voter. ``chance`` returns numbers in [0, 1)."""

    def __init__(
        self, node: NodeId, journal: Journal, times: RaftTimes, chance: Callable[[], float], emit: Emit
    ) -> None:
        self._node = node
        self._journal = journal
        self._times = times
        self._chance = chance
        self._emit = emit
        self._trial: set[NodeId] | None = None  # members that would vote for this node; None: no pre-vote is running
        self._votes: set[NodeId] = set()  # members whose vote in the current term was counted
        self._handed_term = 0  # in this term leadership was transferred to this node, so no lease prevents its election

    def timeout(self) -> float:
        times = self._times
        return times.election_min + (times.election_max - times.election_min) * self._chance()

    def term_changed(self) -> None:
        self._trial = None
        self._votes.clear()

    def leader_heard(self) -> None:
        self._trial = None

    # --- candidacy ------------------------------------------------------------------------------------------
    def consider_standing(self, core: Core, members: Members, now: float) -> None:
        """Request pre-votes, which change no term, if no message has come from the leader for a long time."""
        if core.is_leader or core.election_deadline >= now or core.election_deadline == NOW_OR_NEVER:
            return
        core.election_deadline = now + self.timeout()
        if self._node not in members.voters:
            return
        self._trial = {self._node}
        journal = self._journal
        for peer in sorted(members.voters - {self._node}):
            self._emit(peer, AskVote(core.term + 1, journal.last_index, journal.last_term, True))
        self._stand_if_wanted(core, members)

    def on_stand_now(self, core: Core, members: Members, sender: NodeId, message: StandNow) -> None:
        if message.term == core.term and sender == core.leader and self._node in members.voters:
            self._handed_term = core.term + 1
            core.election_deadline = NOW_OR_NEVER

    def on_vote(self, core: Core, members: Members, sender: NodeId, vote: Vote) -> None:
        if sender not in members.voters:
            return
        if vote.trial:
            if self._trial is not None and vote.term == core.term + 1:
                self._trial.add(sender)
                self._stand_if_wanted(core, members)
        elif vote.term == core.term and sender not in self._votes:
            self._votes.add(sender)
            core.deliver(sender, {"type": "response_vote", "term": vote.term})

    def _stand_if_wanted(self, core: Core, members: Members) -> None:
        assert self._trial is not None
        is_first = members.is_seed and self._journal.last_index == 0
        if 2 * len(self._trial) > len(members.voters) and not (is_first and self._trial != members.voters):
            self._trial = None
            core.election_deadline = NOW_OR_NEVER  # pysyncobj becomes a candidate at its next tick

    # --- voting ---------------------------------------------------------------------------------------------
    def on_ask_vote(self, core: Core, sender: NodeId, ask: AskVote, *, refuses: bool) -> None:
        """Answer a candidate's request for a vote or a pre-vote.

        ``refuses``: a leader's lease may depend on this node not voting. That does not count if the leader has
        transferred leadership to this candidate.
        """
        journal = self._journal
        if ask.term < core.term or (ask.trial and ask.term == core.term):
            self._emit(sender, TermPassed(core.term), after=journal.hard_state_position)
        elif refuses and not ask.handed_over:
            return
        elif not ask.trial:
            self._deliver_ask(core, sender, ask.term, ask.last_index, ask.last_term)
        elif (ask.last_term, ask.last_index) >= (journal.last_term, journal.last_index):
            self._emit(sender, Vote(ask.term, True))

    def learn_term(self, core: Core, sender: NodeId, term: int) -> None:
        """Another member is in a later term. pysyncobj learns the term from a vote request that cannot win."""
        if term > core.term:
            self._deliver_ask(core, sender, term, -1, -1)

    def _deliver_ask(self, core: Core, sender: NodeId, term: int, last_index: int, last_term: int) -> None:
        ask = {"type": "request_vote", "term": term, "last_log_index": last_index, "last_log_term": last_term}
        core.deliver(sender, ask)

    def core_sends(self, peer: NodeId, message: dict[str, Any]) -> None:
        """Translate a message of pysyncobj. Hold back what is a promise until it is on disk."""
        kind, term = message["type"], message["term"]
        if kind == "request_vote":
            is_handed = term == self._handed_term
            ask = AskVote(term, message["last_log_index"], message["last_log_term"], False, is_handed)
            self._emit(peer, ask, after=self._journal.position)
        elif kind == "response_vote":
            self._emit(peer, Vote(term, False), after=self._journal.position)
        else:
            raise AssertionError(f"pysyncobj must not send {kind}")
