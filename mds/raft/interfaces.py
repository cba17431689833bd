"""The interfaces between the metadata service and its replication.

``ReplicatedLog`` is what the server needs of Raft; ``StateMachine`` is what Raft needs of the server.
`mds/raft/node.py` implements the first over pysyncobj; tests have a one-node implementation that applies at once.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from shoalfs.base.ids import NodeId
from shoalfs.mds.messages import RaftStatus
from shoalfs.mds.messages.membership import Members


class StateMachine(Protocol):
    """Deterministic: the same entries in the same order give the same state and results on every node."""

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

    async def propose(self, entry: bytes, *, alone: bool = False) -> tuple[int, Any]:
        """Append ``entry`` (at most ENTRY_BYTES_MAX), wait until a quorum has it on disk and it is applied here.

        Returns its index, and what the state machine returned. Raises NotLeader if this node does not lead (the entry
        was not appended), and PeerUnreachable if leadership was lost meanwhile (it may or may not be applied: repeat
        the same commands at the new leader, they apply at most once). Cancelled: as PeerUnreachable.

        ``alone``: no other entry is about to follow that could share the sync. Then other tasks may get no turn.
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

    def term_as_leader(self) -> int:
        """The term in which this node leads; 0 if it does not. Changes whenever leadership was lost in between."""

    def status(self) -> RaftStatus: ...

    @property
    def node(self) -> NodeId: ...
