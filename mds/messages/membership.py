"""Membership of the metadata group: joining, leaving, transfer of leadership, status. Pure: data only."""

from typing import Final

from shoalfs.base.ids import NodeId
from shoalfs.base.method import Message, Method, Nothing
from shoalfs.mds.messages import ADMIN, ANY_CLIENT, MDS


class Member(Message, frozen=True):
    """The other members connect to ``peer_address``, clients to ``client_address``; often both are the same."""

    node: NodeId
    peer_address: str
    client_address: str
    is_voter: bool = True
    log_id: bytes = b""  # 16 random bytes that identify its log; empty: not known yet


class Members(Message, frozen=True):
    """The members of the metadata group.

    Invariants: ``members`` are in the order of their numbers, all below ``next_node``; at least one is a voter.
    """

    index: int  # of the log entry that has these members; 0: the founders
    members: tuple[Member, ...]
    next_node: int
    # The filesystem's incarnation (see mds/raft/incarnations.py). Empty in a log entry: the same as before the entry.
    incarnation: bytes = b""
    readers: tuple[NodeId, ...] = ()  # members that never become voters

    def get(self, node: NodeId) -> Member | None:
        for member in self.members:
            if member.node == node:
                return member
        return None

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        return tuple(member.node for member in self.members)

    @property
    def voters(self) -> frozenset[NodeId]:
        return frozenset(member.node for member in self.members if member.is_voter)

    @property
    def is_seed(self) -> bool:
        """Whether these founders have not formed the group yet."""
        return self.index == 0 and len(self.members) > 1 and bool(self.incarnation)

    @property
    def history(self) -> bytes:
        """The incarnation of the filesystem that these members store; empty if there is none yet."""
        return b"" if self.is_seed else self.incarnation

    def described(self) -> str:
        """The members, for people: "1, 2, 4 (learner)"."""
        return ", ".join(f"{m.node}" if m.is_voter else f"{m.node} ({self.role_of(m)})" for m in self.members)

    def role_of(self, member: Member) -> str:
        return "voter" if member.is_voter else "reader" if member.node in self.readers else "learner"

    def objection(self, node: NodeId, log_id: bytes) -> str:
        """Why messages of this node are rejected; empty if they are accepted.

        Once these members are applied, a rejection is final: numbers are never reused, and a log's id never changes.
        """
        known = self.get(node)
        if known is None:
            return f"node {node} was removed from the group" if node < self.next_node else ""
        if known.log_id not in (b"", log_id):
            return f"node {node} has lost the log that the group knows it by"
        return ""


class Join(Message, frozen=True):
    """Join as a learner, which becomes a voter once it has caught up. The same ``log_id`` is the same node."""

    log_id: bytes  # 16 random bytes that will identify the new node's log
    peer_address: str
    client_address: str


class Joined(Message, frozen=True):
    """The reply to a node that joins: its number, the cluster's id of 16 bytes, and the members."""

    node: NodeId
    cluster_id: bytes
    members: Members


class Leave(Message, frozen=True):
    """Remove a member, whether it responds or not. Its number is never reused."""

    node: NodeId


class MoveMember(Message, frozen=True):
    """The member at ``old`` has the address ``new`` now. Every node sends its messages there from then on, because an
    election may need that member; the leader records it. It may be repeated."""

    old: str
    new: str


class TransferLeader(Message, frozen=True):
    node: NodeId


class GetGroup(Message, frozen=True):
    """Request for the group's state. Every member answers, from what it knows."""


class WhoLeads(Message, frozen=True):
    """Request for the leader's address, for clients that cannot find it. Every member answers, from what it knows."""


class LeaderIs(Message, frozen=True):
    address: str  # for clients; empty if it knows none in this term
    term: int
    members: tuple[str, ...] = ()  # their addresses for clients


class FollowerStatus(Message, frozen=True):
    node: NodeId
    match_index: int  # last entry on its disk, as far as the leader knows
    answered_ms_ago: int  # -1: it has not acknowledged anything to this leader
    needs_snapshot: bool


class GroupStatus(Message, frozen=True):
    node: NodeId
    leader: int  # 0: unknown
    term: int
    base_index: int  # its log begins after this entry
    last_index: int
    durable_index: int
    commit_index: int
    applied_index: int
    lease_ms: int  # how long it may still serve reads without contact to the others; 0: it is not the leader
    members: Members
    followers: tuple[FollowerStatus, ...]  # empty: it is not the leader


_OPERATORS: Final = frozenset({ADMIN})
JOIN: Final = Method(310, "group.join", Join, Joined, roles=frozenset({MDS}))
JOIN_READER: Final = Method(315, "group.join_reader", Join, Joined, roles=frozenset({MDS}))
LEAVE: Final = Method(311, "group.leave", Leave, Nothing, roles=_OPERATORS)
MOVE_MEMBER: Final = Method(316, "group.move", MoveMember, Nothing, roles=_OPERATORS)
TRANSFER_LEADER: Final = Method(312, "group.transfer_leader", TransferLeader, Nothing, roles=_OPERATORS)
GET_GROUP: Final = Method(313, "group.get", GetGroup, GroupStatus, roles=frozenset({ADMIN, MDS}))
WHO_LEADS: Final = Method(314, "group.who_leads", WhoLeads, LeaderIs, roles=ANY_CLIENT)
