"""The interfaces between the metadata service and its replication.

``ReplicatedLog`` is what the server needs of Raft; ``StateMachine`` is what Raft needs of the server.
`mds/raft/node.py` implements the first over pysyncobj; tests have a one-node implementation that applies at once.
"""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import NodeId
from shoalfs.mds.messages import RaftStatus
from shoalfs.mds.messages.membership import Members

Proposed = Callable[[tuple[int, Any] | ShoalError], None]
"""Gets the index of an entry, and what the state machine returned for it; or the error."""


class StateMachine(Protocol):
    """What the log's entries are applied to.

    It is deterministic: the same entries in the same order give the same state and results on every node.
    """

    @property
    def applied_index(self) -> int:
        """Index of the last entry that was applied to the store (0: none). Never decreases while the node runs."""

    @property
    def members(self) -> Members | None:
        """The members of the group, as of the applied index; None if no entry has named them."""

    def apply(self, entries: Sequence[tuple[int, int, bytes]], members: Members | None = None) -> list[Any]:
        """Apply committed (index, term, entry) in order, in one store transaction that also has the applied index.

        Indices are consecutive and start at ``applied_index + 1``. An empty entry changes nothing. ``members``: the
        last ones in these entries, if these change them; stored in the same transaction. Returns one result per entry,
        for its proposer. After an exception the node cannot go on: the caller stops it.
        """

    def durable_index(self) -> int:
        """The applied index that the store would have after a power loss now: the log must keep the entries after
        it."""


class ReplicatedLog(Protocol):
    """A log on which a group of nodes agrees."""

    def begin_proposal(self, entry: bytes, done: Proposed) -> None:
        """Append ``entry`` (at most ENTRY_BYTES_MAX). ``done`` is called when a quorum has it on disk and it is applied
        here: in the order of the log, and never from within this call. What it raises ends the node.

        Raises NotLeader if this node does not lead, and Overloaded; then the entry was not appended. ``done`` gets
        PeerUnreachable if leadership was lost meanwhile (the entry may or may not be applied: repeat the same commands
        at the new leader, they apply at most once). It is not called once the node has ended.
        """

    def may_serve_reads(self) -> bool:
        """Whether this node has applied all that any node can have committed: it leads, its lease has not expired, and
        its first entry of this term is applied. Check it after reading as well (etcd #20418)."""

    async def read_barrier(self) -> None:
        """Wait until a read that began with this call may be answered: the store has all that was acknowledged anywhere
        by then. Without a lease, this asks the other nodes. Raises NotLeader.

        A read right after this, without waiting in between, may be answered even if the lease has expired.
        """

    def leader_address(self) -> str:
        """The address at which clients reach the leader; empty if unknown."""

    def serves_reads_in(self, term: int) -> bool:
        """Whether it :meth:`may_serve_reads`, as the leader of this term."""

    def term_as_leader(self) -> int:
        """The term in which this node leads; 0 if it does not. Changes whenever leadership was lost in between."""

    def status(self) -> RaftStatus: ...

    @property
    def node(self) -> NodeId: ...
