"""The members of the metadata group, and how they change. Pure.

They are replicated state: an entry of the log has a whole :class:`Members`. A node uses the latest one in its log,
committed or not (Ongaro, "Consensus: Bridging Theory and Practice", chapter 4); the applied one is in the store.

One voter at a time is added or removed, so that any majority before and any majority after have a node in common. A new
node begins as a learner: it gets the log, but neither votes nor counts. Numbers are never reused. A random id in the
log's files binds a member to its log: a node that comes back with another log has lost its disk and its votes, and is
refused. A reader is a learner for good.

Before the first entry, the members are those in this node's configuration, and other nodes may have others. Then the
incarnation is a seed, which stands for the filesystem that this node would found. See `mds/raft/member.py`.
"""

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from shoalfs.base.errors import BadMessage, NotAllowed
from shoalfs.base.ids import NodeId
from shoalfs.base.limits import NODE_MAX
from shoalfs.mds.messages.membership import Member, Members
from shoalfs.mds.raft.incarnations import INCARNATION_BYTES, made_of

MEMBERS_MAX: Final = 15  # of the metadata group, with learners and readers; more voters only make it slower


def founders(members: Iterable[Member], incarnation: bytes = b"") -> Members:
    """The members of a new group."""
    ordered = tuple(sorted(members, key=lambda member: member.node))
    return Members(0, ordered, ordered[-1].node + 1, incarnation)


def founding(members: Members, content: Iterable[bytes], chance: bytes, restored_ns: int = 0) -> Members:
    """The founders of a filesystem that begins with ``content``, which was restored at ``restored_ns`` (0: it was not).

    A single node founds it at once, so its incarnation is made with ``chance``, 16 random bytes. Several founders must
    all get the same seed, so theirs has no random bytes.
    """
    parts = [chance] if len(members.members) == 1 else [bytes(members.nodes), *content]
    return msgspec.structs.replace(members, incarnation=made_of(parts, restored_ns))


def with_learner(
    members: Members, peer_address: str, client_address: str, log_id: bytes, *, is_reader: bool = False
) -> tuple[Members, NodeId]:
    """Add a new member under a new number. For a log that was added before, returns that member. Raises NotAllowed."""
    known = next((member for member in members.members if log_id and member.log_id == log_id), None)
    if known is not None:
        if is_reader != (known.node in members.readers):
            raise NotAllowed(
                f"this node has begun to join as a {members.role_of(known)}: repeat that command, or first run "
                f"`shoal mds leave {known.node}`"
            )
        return members, known.node
    node = NodeId(members.next_node)
    if len(members.members) >= MEMBERS_MAX:
        raise NotAllowed(f"the group has {MEMBERS_MAX} members already: remove one first")
    if node > NODE_MAX:
        raise NotAllowed(f"all {NODE_MAX} numbers of metadata nodes have been used")
    if any(member.peer_address == peer_address for member in members.members):
        raise NotAllowed(
            f"a member is known at {peer_address} already, and this node has none of its metadata: mount the disk of "
            "mds.data_dir; if they are lost, remove it first with `shoal mds leave`"
        )
    joined = Member(node, peer_address, client_address, False, log_id)
    readers = (*members.readers, node) if is_reader else members.readers
    grown = msgspec.structs.replace(members, members=(*members.members, joined), next_node=node + 1, readers=readers)
    return grown, node


def moved(members: Members, old: str, new: str) -> Members:
    """Return the members with the one at address ``old`` moved to ``new``; unchanged if none is at ``old``.

    Raises NotAllowed if ``new`` is taken.
    """
    at = {member.peer_address: member.node for member in members.members}
    if old not in at or old == new:
        return members
    if new in at:
        raise NotAllowed(f"{new} is the address of metadata node {at[new]}: choose another")
    return _replace(members, at[old], peer_address=new, client_address=new)


def promoted(members: Members, node: NodeId) -> Members:
    return _replace(members, node, is_voter=True)


def bound(members: Members, node: NodeId, log_id: bytes) -> Members:
    """Record the log of a member whose log was not known."""
    member = members.get(node)
    assert member is not None, node
    assert not member.log_id, member
    return _replace(members, node, log_id=log_id)


def without(members: Members, node: NodeId) -> Members:
    """Remove a member. Raises NotAllowed."""
    member = members.get(node)
    if member is None:
        raise NotAllowed(f"node {node} is no member: the members are {', '.join(map(str, members.nodes))}")
    if members.voters == {node}:
        raise NotAllowed(f"node {node} is the only voting member, and holds all metadata: let another node join first")
    rest = tuple(other for other in members.members if other.node != node)
    return msgspec.structs.replace(members, members=rest, readers=tuple(one for one in members.readers if one != node))


def is_step(old: Members, new: Members) -> bool:
    """Whether ``new`` may follow ``old``: any majority of one meets any majority of the other."""
    return len(old.voters ^ new.voters) <= 1 and bool(new.voters) and new.next_node >= old.next_node


def of_majority[V: (int, float)](values: Sequence[V]) -> V:
    """The value that more than half of the voters have reached: the middle one of their values, or the one below it."""
    return sorted(values, reverse=True)[len(values) // 2]


def encode_members(members: Members) -> bytes:
    return msgspec.msgpack.encode(members)


def decode_members(data: bytes) -> Members:
    """Decode and check the members of the group. Raises BadMessage."""
    try:
        members = msgspec.msgpack.decode(data, type=Members)
    except msgspec.DecodeError as error:
        raise BadMessage(f"the members of the group do not decode: {error}") from error
    nodes = members.nodes
    if list(nodes) != sorted(set(nodes)) or not members.voters or not 0 < nodes[0] <= nodes[-1] < members.next_node:
        raise BadMessage("the members of the group contradict each other")
    if len(members.incarnation) not in (0, INCARNATION_BYTES):
        raise BadMessage(f"the members name an incarnation of {len(members.incarnation)} bytes")
    return members


class MemberHistory:
    """The applied members, and those in entries that are not applied yet.

    There is at most one of the latter, unless a leader died during a change: then later entries may be cut off.
    """

    def __init__(self, applied: Members) -> None:
        self._known = [applied]  # Invariant: in the order of their entries; the first is applied

    @property
    def latest(self) -> Members:
        """The members that this node uses."""
        return self._known[-1]

    @property
    def applied(self) -> Members:
        return self._known[0]

    def appended(self, members: Members) -> None:
        if members.index > self.latest.index:
            if not members.incarnation:
                members = msgspec.structs.replace(members, incarnation=self.latest.history)
            self._known.append(members)

    def cut_after(self, index: int) -> None:
        """Drop the members in entries after this one, which are void."""
        self._known = [members for members in self._known if members.index <= index]
        assert self._known, "applied entries are never cut"

    def apply_through(self, index: int) -> Members | None:
        """Entries up to this one are being applied. Returns the new members; None if the entries do not change them."""
        if len(self._known) < 2 or (count := sum(members.index <= index for members in self._known)) < 2:
            return None
        del self._known[: count - 1]
        return self._known[0]


def _replace(members: Members, node: NodeId, **changes: object) -> Members:
    changed = tuple(
        msgspec.structs.replace(member, **changes) if member.node == node else member for member in members.members
    )
    return msgspec.structs.replace(members, members=changed)
