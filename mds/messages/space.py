"""Freeing the space of pools (docs/internals/space.md)."""

from typing import Final

from shoalfs.base.ids import PoolId, SessionId
from shoalfs.base.method import Message, Method
from shoalfs.mds.messages.cluster import ChunkList
from shoalfs.mds.messages.methods import CLIENTS, MDS


class MakeRoom(Message, frozen=True):
    """The sender has found no room for so many bytes. It repeats the request for as long as it waits."""

    session: SessionId
    pool: PoolId
    size_bytes: int


class RoomOutlook(Message, frozen=True):
    available_bytes: int  # as the targets have last reported
    is_freeing: bool  # more will become available without an operator


MAKE_ROOM: Final = Method(520, "mds.make_room", MakeRoom, RoomOutlook, roles=CLIENTS)
LIST_NEEDED: Final = Method(521, "client.list_needed", ChunkList, ChunkList, roles=frozenset({MDS}))
"""These garbage chunks are to be deleted before their time. The reply has those that the client still needs."""
