"""What a leader does for its followers: sends them entries, and keeps track of what each has on disk.

Part of `RaftMember`, without a clock or a disk of its own. Only the voters of the latest members count for the commit
index and for the lease. A learner gets all entries and does not count; nor does a leader that was removed.
"""

from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Final, Protocol

from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import NodeId
from shoalfs.base.limits import APPEND_ENTRIES_MAX
from shoalfs.mds.messages.membership import Members
from shoalfs.mds.raft.backlog import Backlog
from shoalfs.mds.raft.journal import Entry, Journal
from shoalfs.mds.raft.membership import bound, of_majority, promoted
from shoalfs.mds.raft.messages import Append, Appended, Body
from shoalfs.mds.raft.progress import Follower, fitting

PROMOTE_LAG_ENTRIES_MAX: Final = 1_024  # a learner that is no further behind votes; it catches up in milliseconds
# A reader gets entries so many at a time, or with a heartbeat: a message for each would slow the commits.
READER_ENTRIES_MIN: Final = 16

_match_index: Final[Callable[[Follower], int]] = attrgetter("match_index")


class Emit(Protocol):
    def __call__(self, peer: NodeId, body: Body, payload: Sequence[bytes] = ...) -> None: ...


class Leadership:
    """One leadership of a node. Without meaning once it has ended."""

    def __init__(
        self, node: NodeId, term: int, journal: Journal, backlog: Backlog, emit: Emit, members: Members
    ) -> None:
        self._node = node
        self._term = term
        self._journal = journal
        self._backlog = backlog
        self._emit = emit
        self.followers: dict[NodeId, Follower] = {}
        self.follow(members)

    def follow(self, members: Members) -> None:
        """The members have changed: new ones get all entries, removed ones get nothing more."""
        self._members = members
        self._voters = tuple(members.voters)
        next_index = self._journal.last_index + 1
        known = self.followers
        self.followers = {n: known.get(n) or Follower(next_index) for n in members.nodes if n != self._node}

    # --- progress of the group ------------------------------------------------------------------------------
    def behind(self) -> list[NodeId]:
        return [peer for peer, f in self.followers.items() if f.next_index <= self._backlog.base_index]

    def confirmed_at(self, now: float) -> float:
        """A time at which this node certainly led and no other could commit anything: a majority has answered, in this
        term, messages that were sent then or later."""
        if not self.followers:
            return now
        return of_majority([now if n == self._node else self.followers[n].agreed_at for n in self._voters])

    def agreed_index(self) -> int:
        """The last entry that is on the disks of a majority, and on this node's."""
        durable = self._journal.durable_index
        indices = [durable if n == self._node else self.followers[n].match_index for n in self._voters]
        return min(durable, of_majority(indices))

    def everywhere_index(self) -> int:
        """The last entry that is on the disks of all members; 0 if one of them has not answered yet."""
        return min(map(_match_index, self.followers.values()), default=0)

    def has_everything(self, peer: NodeId) -> bool:
        return self.followers[peer].match_index == self._journal.last_index

    def due_change(self, now: float, recent: float) -> Callable[[Members], Members] | None:
        """A change of the members that the leader makes by itself: record an unknown log id, or make a learner a voter
        that has answered within ``recent`` seconds and lacks almost no entries."""
        logs = {peer: follower.log_id for peer, follower in self.followers.items()}
        logs[self._node] = self._journal.log_id
        for member in self._members.members:
            log_id = logs.get(member.node, b"")
            if not member.log_id and log_id and len(self._members.members) > 1:
                return partial(bound, node=member.node, log_id=log_id)
        for member in self._members.members:
            if self._members.role_of(member) == "learner" and member.node in self.followers:
                follower = self.followers[member.node]
                lacks = self._journal.last_index - follower.match_index
                if lacks <= PROMOTE_LAG_ENTRIES_MAX and follower.answered_at > now - recent:
                    return partial(promoted, node=member.node)
        return None

    # --- sending --------------------------------------------------------------------------------------------
    def send_heartbeats(self, now: float, commit_index: int) -> None:
        for peer in self.followers:
            if not self.send_entries(peer, now, commit_index):
                self._send(peer, [], now, commit_index)

    def send_all(self, now: float, commit_index: int) -> None:
        for peer in self.followers:
            if self.is_due(peer):
                self.send_entries(peer, now, commit_index)

    def is_due(self, peer: NodeId) -> bool:
        """Whether the follower should be sent entries before the next heartbeat."""
        unsent = self._journal.last_index + 1 - self.followers[peer].next_index
        return unsent >= (READER_ENTRIES_MIN if peer in self._members.readers else 1)

    def send_entries(self, peer: NodeId, now: float, commit_index: int) -> int:
        """Send the follower what it was not sent yet, as far as the limits allow. Returns the number of messages."""
        follower, log = self.followers[peer], self._backlog
        count = 0
        while self._journal.last_index >= follower.next_index > log.base_index and follower.has_room:
            entries = fitting(log.slice(follower.next_index, APPEND_ENTRIES_MAX))
            if not entries:
                break  # they are being read from the disk
            self._send(peer, entries, now, commit_index)
            count += 1
        return count

    def _send(self, peer: NodeId, entries: list[Entry], now: float, commit_index: int) -> None:
        follower, journal = self.followers[peer], self._journal
        base_index = self._backlog.base_index
        prev_index = max(follower.next_index - 1, base_index)
        prev_term = self._backlog.term_at(prev_index)
        assert prev_term is not None, (prev_index, base_index, journal.last_index)
        sequence = follower.sent(now, entries)
        sizes = tuple([(term, len(command)) for command, _, term in entries])
        everywhere = min(self.everywhere_index(), journal.durable_index)
        append = Append(self._term, sequence, prev_index, prev_term, commit_index, sizes, base_index, everywhere)
        self._emit(peer, append, [command for command, _, _ in entries])

    # --- answers --------------------------------------------------------------------------------------------
    def answered(self, sender: NodeId, answer: Appended, log_id: bytes, now: float) -> None:
        """Process a follower's answer. Raises BadMessage."""
        follower = self.followers[sender]
        if answer.matches:
            if answer.index > self._journal.last_index:
                raise BadMessage(f"{sender} acknowledges entry {answer.index}, which was never sent")
            follower.agreed(answer.sequence, answer.index, now)
        else:
            follower.refused(answer.sequence, answer.index, now)
        follower.log_id = log_id
