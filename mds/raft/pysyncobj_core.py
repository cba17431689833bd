"""pysyncobj, confined to the consensus algorithm. The only module that imports it.

None of its threads, sockets, files, clocks, dumps or pickles is used. What is left is its state machine of roles, terms
and votes, and its rule for the commit index. `mds/raft/member.py` decides which messages it gets, and what happens to
those that it sends.

What is not replaced here was read line by line, in exactly this version. So the version, and every private name that
this module uses, are asserted when a node is created.
"""

import threading
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol

import pysyncobj.syncobj as library
from pysyncobj.config import SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from shoalfs.base.errors import UserError
from shoalfs.base.ids import NodeId
from shoalfs.base.limits import APPEND_BYTES_MAX
from shoalfs.base.private_names import require
from shoalfs.mds.raft.journal import Entry, Journal

_KNOWN_VERSION: Final = "0.3.17"
_PRIVATE_METHODS: Final = (
    "applyLogEntries", "doApplyCommand", "generateRaftTimeout", "getCurrentLogIndex", "getEntries",
    "loadDumpFile", "onBecomeLeader", "onMessageReceived", "parseChangeClusterRequest", "sendAppendEntries",
    "setCurrentTerm", "setState", "tryLogCompaction",
)  # fmt: skip
_PRIVATE_FIELDS: Final = (
    "lastResponseTime", "newAppendEntriesTime", "noopIDx", "otherNodes", "raftCommitIndex", "raftCurrentTerm",
    "raftElectionDeadline", "raftLastApplied", "raftLeader", "raftMatchIndex", "raftState", "serializer",
    "votedForNodeId",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class RaftTimes:
    """The timeouts of Raft, in seconds. The defaults are for one site."""

    election_min: float = 0.4
    election_max: float = 0.8
    heartbeat: float = 0.1
    # The share of election_min for which a leader serves reads after it sent a message that a quorum has answered.
    # Within election_min, clocks may drift apart by the rest. 0 if clocks cannot be trusted: then each read waits for a
    # round of messages.
    lease_share: float = 0.85


class Guard(Protocol):
    """What pysyncobj's replaced methods call."""

    node: NodeId
    term: int  # the core keeps these two up to date
    is_leader: bool

    def election_timeout(self) -> float: ...
    def term_changed(self) -> None: ...
    def leadership_begins(self) -> None: ...
    def send_heartbeats(self) -> None: ...
    def apply_committed(self, applied_index: int, commit_index: int) -> int: ...
    def core_sends(self, peer: NodeId, message: dict[str, Any]) -> None: ...


class _StepClock(threading.local):
    """pysyncobj's clock. It stands still within a step; the caller of the step sets it first."""

    now: float = 0.0


class _NoPoller:
    def poll(self, _timeout: float) -> None: ...


step_clock: Final = _StepClock()
library.monotonicTime = partial(getattr, step_clock, "now")
library.createJournal = lambda port: port
library.createPoller = lambda _kind: _NoPoller()


class _JournalPort:
    """pysyncobj's view of the journal: a list whose first element is the base."""

    def __init__(self, journal: Journal, commit_index: int) -> None:
        self._journal = journal
        self._commit_index = commit_index
        self.first_command = b""  # to be appended instead of the next no-op; empty: the no-op itself

    def __len__(self) -> int:
        return len(self._journal.entries)

    def __getitem__(self, item: Any) -> Any:
        return self._journal.entries[item]

    def add(self, command: bytes, index: int, term: int) -> None:
        first, self.first_command = self.first_command, b""
        self._journal.append(index, term, first or command)

    def deleteEntriesFrom(self, offset: int) -> None:  # noqa: N802
        if offset < len(self._journal.entries):
            self._journal.truncate_after(self._journal.base_index + offset - 1)

    def setCurrentTerm(self, term: int, voted_for: int | None) -> None:  # noqa: N802
        self._journal.set_hard_state(term, voted_for or 0)

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self._journal.current_term

    def getVotedForNodeId(self) -> int | None:  # noqa: N802
        return self._journal.voted_for or None

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        """Return the commit index at a start: what the store has was committed. The leader sends the rest."""
        return self._commit_index

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802
        """Does nothing: Raft does not need it on disk."""

    def onOneSecondTimer(self) -> None:  # noqa: N802
        """Does nothing: only the journal's owner writes it."""


class _Outlet(Transport):  # type: ignore[misc]
    """pysyncobj's transport: passes its messages to the guard, and accepts only what the guard delivers."""

    ready = True

    def __init__(self, guard: Guard) -> None:
        super().__init__(None, None, [])
        self._guard = guard

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        self._guard.core_sends(node.id, message)
        return True

    def deliver(self, node: Any, message: dict[str, Any]) -> None:
        self._onMessageReceived(node, message)

    def connect(self, node: Any) -> None:
        """Every peer counts as connected, because Raft tolerates lost messages."""
        self._onNodeConnected(node)


class Core(library.SyncObj):  # type: ignore[misc]
    """pysyncobj, confined to the consensus algorithm. Methods named _SyncObj__x replace its private ones."""

    def __init__(self, guard: Guard, times: RaftTimes, journal: Journal, applied_index: int) -> None:
        _check_library()
        self.is_leader = guard.is_leader = False
        self._guard = guard
        self._journal = journal
        self._outlet = _Outlet(guard)
        self._nodes: dict[NodeId, Any] = {}
        self._heartbeat = times.heartbeat
        self._port = _JournalPort(journal, applied_index)
        conf = SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=True,  # or it makes a pipe to wake its own thread
            raftMinTimeout=times.election_min,
            raftMaxTimeout=times.election_max,
            appendEntriesPeriod=times.heartbeat,
            leaderFallbackTimeout=times.election_max,
            connectionTimeout=10 * times.election_max,
            appendEntriesBatchSizeBytes=APPEND_BYTES_MAX,
            dynamicMembershipChange=False,
            journalFile=self._port,
            fullDumpFile=None,
        )
        super().__init__(Node(guard.node), [], conf, transport=self._outlet)
        require("pysyncobj", self, *(f"_SyncObj__{name}" for name in _PRIVATE_FIELDS))
        guard.term = self.term
        self._SyncObj__raftLastApplied = applied_index
        self._SyncObj__serializer = None  # dumps are never made; an attempt to make one fails

    _SyncObj__otherNodes: Any
    _SyncObj__raftMatchIndex: dict[Any, int]
    _SyncObj__raftCurrentTerm: int
    _SyncObj__raftCommitIndex: int

    # what the guard reads and sets
    @property
    def term(self) -> int:
        return self._SyncObj__raftCurrentTerm

    @property
    def leader(self) -> NodeId | None:
        node = self._SyncObj__raftLeader
        return None if node is None else NodeId(node.id)

    @property
    def commit_index(self) -> int:
        return self._SyncObj__raftCommitIndex

    @property
    def applied_index(self) -> int:
        return self._SyncObj__raftLastApplied

    @property
    def no_op_index(self) -> int:
        """The index of the first entry of the present leadership; otherwise without meaning."""
        return self._SyncObj__noopIDx or 0

    @property
    def election_deadline(self) -> float:
        return float(self._SyncObj__raftElectionDeadline)

    @election_deadline.setter
    def election_deadline(self, deadline: float) -> None:
        self._SyncObj__raftElectionDeadline = deadline

    def set_voters(self, others: Iterable[NodeId]) -> None:
        """Set the other nodes whose votes and acknowledgements count. pysyncobj does not know learners."""
        nodes: set[Any] = {self._node(other) for other in others}
        known: set[Any] = self._SyncObj__otherNodes
        for node in nodes - known:
            self._SyncObj__raftMatchIndex[node] = 0
            self._SyncObj__lastResponseTime[node] = step_clock.now
        self._SyncObj__otherNodes = nodes

    def begin_with(self, command: bytes) -> None:
        """Set the command of this leadership's first entry, if it is not a no-op. For `leadership_begins`."""
        self._port.first_command = command

    def step_down(self) -> None:
        """Stop leading, in this term. The next leader is not known yet."""
        self._SyncObj__setState(library._RAFT_STATE.FOLLOWER)
        self._SyncObj__raftLeader = None
        self.election_deadline = step_clock.now + self._guard.election_timeout()

    def _node(self, node: NodeId) -> Any:
        """pysyncobj's object for a node. There are at most 255 of them."""
        if node not in self._nodes:
            self._nodes[node] = Node(node)
            self._outlet.connect(self._nodes[node])
        return self._nodes[node]

    def deliver(self, sender: NodeId, message: dict[str, Any]) -> None:
        self._outlet.deliver(self._node(sender), message)

    def note_matches(self, index: int) -> None:
        """Every other voter counts as having the entries up to this one."""
        self._SyncObj__raftMatchIndex = dict.fromkeys(self._SyncObj__otherNodes, index)

    def note_answer(self, peer: NodeId, now: float) -> None:
        self._SyncObj__lastResponseTime[self._node(peer)] = now

    def excuse(self, deaf_s: float) -> None:
        """This node has not listened for so long: that time does not count as silence of the others."""
        self.election_deadline += deaf_s
        for node in self._SyncObj__lastResponseTime:
            self._SyncObj__lastResponseTime[node] += deaf_s

    # what replaces its private methods
    def _SyncObj__getCurrentLogIndex(self) -> int:  # noqa: N802
        return self._journal.last_index

    def _SyncObj__getEntries(self, first: int, count: int | None = None) -> list[Entry]:  # noqa: N802
        offset = first - self._journal.base_index
        return [] if offset < 0 else self._journal.entries[offset : None if count is None else offset + count]

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802
        return self._guard.election_timeout()

    def _SyncObj__setCurrentTerm(self, term: int, voted_for: int | None) -> None:  # noqa: N802
        if term != self.term:
            self._guard.term_changed()
        super()._SyncObj__setCurrentTerm(term, voted_for)
        self._guard.term = self.term

    def _SyncObj__setState(self, state: int) -> None:  # noqa: N802
        super()._SyncObj__setState(state)
        self.is_leader = self._guard.is_leader = bool(self._isLeader())

    def _SyncObj__onBecomeLeader(self) -> None:  # noqa: N802
        self._guard.leadership_begins()
        super()._SyncObj__onBecomeLeader()

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        self._SyncObj__newAppendEntriesTime = step_clock.now + self._heartbeat
        self._guard.send_heartbeats()

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        self._SyncObj__raftLastApplied = self._guard.apply_committed(
            self._SyncObj__raftLastApplied, self._SyncObj__raftCommitIndex
        )
        return False

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Does nothing: the state machine has its own disk, and the journal drops whole segments."""

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Does nothing: pysyncobj's queue is not used; see RaftMember.propose."""

    def _SyncObj__doApplyCommand(self, _command: bytes) -> None:  # noqa: N802
        raise AssertionError("unreachable: unpickles")

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:  # noqa: N802, N803
        raise AssertionError("unreachable: unpickles")

    def _SyncObj__parseChangeClusterRequest(self, _command: bytes) -> None:  # noqa: N802
        raise AssertionError("unreachable: unpickles")


def _check_library() -> None:
    """Raise UserError unless pysyncobj is the release whose private names are used here."""
    if VERSION != _KNOWN_VERSION:
        raise UserError(f"pysyncobj {VERSION} is not supported: pip install pysyncobj=={_KNOWN_VERSION}")
    require("pysyncobj", library, "monotonicTime", "createJournal", "createPoller", "_RAFT_STATE")
    require("pysyncobj", library.SyncObj, *(f"_SyncObj__{name}" for name in _PRIVATE_METHODS))
    require("pysyncobj", library.SyncObj, "_isLeader", "_checkCommandsToApply")
    require("pysyncobj", Transport, "_onMessageReceived", "_onNodeConnected")
