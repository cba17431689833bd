"""Messages with which a member that is far behind fetches the whole store of another one. Pure: data only.

It opens a snapshot and reads it piece by piece. The other member releases it when its end is read, or
nothing for a while.
"""

from typing import Final

from shoalfs.base.ids import NodeId
from shoalfs.base.limits import SNAPSHOT_CHUNK_BYTES
from shoalfs.base.method import Message, Method


class OpenSnapshot(Message, frozen=True):
    """Request a snapshot as of now. Closes one that this member was reading."""

    node: NodeId


class SnapshotOffer(Message, frozen=True):
    """A copy of the store, in the state after the entry (``index``, ``term``)."""

    number: int
    size_bytes: int
    index: int
    term: int


class ReadSnapshot(Message, frozen=True):
    """The reply's payload is the next SNAPSHOT_CHUNK_BYTES from ``offset`` on: less at the end, nothing behind it."""

    node: NodeId
    number: int
    offset: int


class SnapshotPiece(Message, frozen=True):
    digest: bytes  # xxh3-128 of the payload


_MEMBERS: Final = frozenset({"mds"})
OPEN_SNAPSHOT: Final = Method(341, "raft.open_snapshot", OpenSnapshot, SnapshotOffer, roles=_MEMBERS)
READ_SNAPSHOT: Final = Method(342, "raft.read_snapshot", ReadSnapshot, SnapshotPiece, 0, SNAPSHOT_CHUNK_BYTES, _MEMBERS)
