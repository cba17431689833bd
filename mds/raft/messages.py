"""Messages between the members of the metadata group.

One method without a reply: a :class:`PeerMessage` wraps one of the bodies below, and anything else is rejected. Entries
follow it as raw bytes, one after the other; `entries_of` checks every bound and separates them.

These are not pysyncobj's messages: each has the term and the number by which its receiver distinguishes a late message
from a current one. `mds/raft/member.py` translates.
"""

from typing import Final, NewType

from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import NodeId
from shoalfs.base.limits import APPEND_BYTES_MAX, APPEND_ENTRIES_MAX
from shoalfs.base.method import Message, Method, Nothing
from shoalfs.mds.raft.journal import Entry
from shoalfs.mds.raft.journal_format import PAYLOAD_BYTES_MAX as COMMAND_BYTES_MAX
from shoalfs.mds.raft.membership import decode_members

COMMAND: Final = b"\x00"  # the first byte of an entry says what follows; pysyncobj's numbers
NO_OP: Final = b"\x01"  # a leader's first entry; nothing follows
MEMBERS: Final = b"\x02"  # the members of the group from here on

SendNumber = NewType("SendNumber", int)
"""Counts the messages of a leader to one follower in one term; the answer repeats it."""


class Append(Message, frozen=True, tag=1):
    """The leader's message to a follower with the entries after (``prev_index``, ``prev_term``); without any, a
    heartbeat.
    """

    term: int
    sequence: SendNumber
    prev_index: int
    prev_term: int
    commit_index: int
    entries: tuple[tuple[int, int], ...]  # (term, length in bytes) of each; the bytes are in the payload
    base_index: int = 0  # the leader's log begins after this entry
    everywhere_index: int = 0  # entries up to this one are on the disks of all members; 0: not known


class Appended(Message, frozen=True, tag=2):
    """The answer to Append, sent when the follower's disk has everything up to ``index``.

    ``matches``: up to ``index`` its log is the leader's. Otherwise the leader may try again with entries from ``index``
    on.
    """

    term: int
    sequence: SendNumber
    matches: bool
    index: int


class AskVote(Message, frozen=True, tag=3):
    """A candidate's request for a member's vote.

    ``trial``: for a pre-vote; ``term`` is the one in which it would be a candidate.
    """

    term: int
    last_index: int
    last_term: int
    trial: bool
    handed_over: bool = False  # the leader transferred its leadership to this candidate: no lease prevents the vote


class Vote(Message, frozen=True, tag=4):
    """The member's vote. A member that refuses sends nothing."""

    term: int
    trial: bool


class TermPassed(Message, frozen=True, tag=5):
    """The receiver's message was of an old term; ``term`` is the present one."""

    term: int


class StandNow(Message, frozen=True, tag=6):
    """The leader of this term has stepped down for the receiver, which has all entries and becomes a candidate at
    once."""

    term: int


class Dismissed(Message, frozen=True, tag=7):
    """The receiver is not a member any more, and never will be again under this number."""

    term: int
    reason: str


class Apart(Message, frozen=True, tag=8):
    """The receiver's messages are rejected, because it has another filesystem. The sender's has this many
    ``entries``."""

    term: int
    entries: int


Body = Append | Appended | AskVote | Vote | TermPassed | StandNow | Dismissed | Apart


class PeerMessage(Message, frozen=True):
    """A message from one member to another, with what identifies its sender.

    ``log_id`` and ``address`` are the sender's: the receiver may know it with another log, or not at all yet.

    ``incarnation``: that of its filesystem (see mds/raft/incarnations.py); empty: it has none, or has applied nothing
    yet. ``seed``: of the filesystem that it is to found; empty once it has applied anything. ``clock_ns``: its wall
    clock when this left; 0: not given.
    """

    sender: NodeId
    receiver: NodeId
    body: Body
    log_id: bytes = b""
    address: str = ""
    incarnation: bytes = b""
    seed: bytes = b""
    clock_ns: int = 0


_MEMBERS_ONLY: Final = frozenset({"mds"})
PEER: Final = Method(303, "raft.peer", PeerMessage, Nothing, APPEND_BYTES_MAX, 0, _MEMBERS_ONLY)
# Number 300 was that of release 0.1.0, and is not used again.


def peer_name(node: NodeId) -> str:
    """The name that a member states in its hello."""
    return f"mds-{node}"


def entries_of(append: Append, payload: memoryview) -> list[Entry]:
    """The entries of a message, in the form that the log has. Raises BadMessage."""
    if len(append.entries) > APPEND_ENTRIES_MAX or len(payload) > APPEND_BYTES_MAX:
        raise BadMessage("too many entries in one message")
    entries: list[Entry] = []
    offset = 0
    index, last_term = append.prev_index, append.prev_term
    for term, size_bytes in append.entries:
        if not 1 <= size_bytes <= COMMAND_BYTES_MAX or not last_term <= term <= append.term:
            raise BadMessage("an entry of an impossible size or term")
        command = bytes(payload[offset : offset + size_bytes])
        index += 1
        if command[:1] not in (COMMAND, NO_OP, MEMBERS):
            raise BadMessage("an entry of an unknown kind")
        if command[:1] == MEMBERS and decode_members(command[1:]).index != index:
            raise BadMessage("the members of another entry")
        last_term = term
        entries.append((command, index, term))
        offset += size_bytes
    if offset != len(payload) or append.prev_index < 0:
        raise BadMessage("the entries do not fill the payload")
    return entries


def payload_of(command: bytes) -> bytes:
    """The part of an entry for the state machine, which gets the members separately."""
    assert command[:1] in (COMMAND, NO_OP, MEMBERS), command[:1]
    return b"" if command[:1] == MEMBERS else command[1:]
