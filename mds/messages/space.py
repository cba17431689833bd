"""Freeing the space of pools (docs/internals/space.md)."""

from typing import Final

from shoalfs.base.ids import ChunkId, InodeId, PoolId, SessionId
from shoalfs.base.method import Message, Method, Nothing
from shoalfs.mds.messages.cluster import ChunkList
from shoalfs.mds.messages.methods import CLIENTS, MDS
from shoalfs.mds.messages.records import Inode
from shoalfs.mds.messages.tiers import InodeList


class MakeRoom(Message, frozen=True):
    """The sender has found no room for so many bytes. It repeats the request for as long as it waits.
    ``is_starved``: it has long waited while space was being freed, and has got none."""

    session: SessionId
    pool: PoolId
    size_bytes: int
    is_starved: bool = False


class RoomOutlook(Message, frozen=True):
    available_bytes: int  # as the targets have last reported
    is_freeing: bool  # more will become available without an operator


class GetRoom(Message, frozen=True):
    session: SessionId
    pool: PoolId


class PossibleRoom(Message, frozen=True):
    size_bytes: int  # what is free, and about what garbage and the trash would yield to writes


class Reserve(Message, frozen=True):
    """Reserve room for the holes in this range of a file that the session has open, until its last close.

    ``is_promised``: the fallocate has returned, so nothing refuses this. The range then ends within CLOSED_BYTES_MAX.
    """

    session: SessionId
    ino: InodeId
    offset_bytes: int
    length_bytes: int
    is_promised: bool = False


class RoomReserved(Message, frozen=True):
    inode: Inode
    again: bool = False  # rows had to be removed first, so the leader proposes the request again


class Compact(Message, frozen=True):
    """Pack the extents of these chunks that begin in this range of the file into new chunks of the pool."""

    ino: InodeId
    pool: PoolId
    start_bytes: int
    end_bytes: int
    chunks: tuple[ChunkId, ...]
    with_inline: bool = False  # and the inline extents there
    may_use_reserves: bool = False
    is_own: bool = False  # the client is the last that has written to the file
    size_bytes: int = 0  # of those extents, when the order was planned


class Compacted(Message, frozen=True):
    size_bytes: int | None  # that it has copied; None: it compacts no files of other clients


MAKE_ROOM: Final = Method(520, "mds.make_room", MakeRoom, RoomOutlook, roles=CLIENTS)
GET_ROOM: Final = Method(525, "mds.get_room", GetRoom, PossibleRoom, roles=CLIENTS)
"""For fallocate before cluster version 17, which reserves nothing."""
RESERVE_ROOM: Final = Method(526, "mds.reserve_room", Reserve, RoomReserved, roles=CLIENTS)
LIST_NEEDED: Final = Method(521, "client.list_needed", ChunkList, ChunkList, roles=frozenset({MDS}))
"""These garbage chunks are to be deleted before their time. The reply has those that the client still needs."""
COMPACT: Final = Method(522, "client.compact", Compact, Compacted, roles=frozenset({MDS}))
FORGET_EXTENTS: Final = Method(523, "client.forget_extents", InodeList, Nothing, roles=frozenset({MDS}))
