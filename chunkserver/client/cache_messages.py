"""The requests that a cache server answers and makes besides GET and GET_MANY. Pure: data only."""

from typing import Final

from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import PAYLOAD_BYTES_MAX
from shoalfs.base.method import Message, Method, Nothing
from shoalfs.chunkserver.client.messages import ChunkRead, GetChunk


class CacheStatus(Message, frozen=True):
    """The last three count since the server started."""

    used_bytes: int
    limit_bytes: int
    peers: int
    from_chunkservers_bytes: int
    from_peers_bytes: int
    to_peers_bytes: int


class Written(Message, frozen=True):
    """The files that a client has written into the cache since its last report."""

    folder_bytes: dict[int, int]  # by how much each folder has grown
    data_bytes: int  # the bytes of chunks in them
    failure: str = ""  # why a write has failed


class WantRoom(Message, frozen=True):
    writer: int  # a random number that stands for the client
    written: Written
    held_bytes: int  # the room that it still has
    wanted_bytes: int  # beyond that


class Room(Message, frozen=True):
    granted_bytes: int = 0
    is_ample: bool = False  # the client got all that it wanted, and the cache is not full
    fetches_itself: bool = False  # the server is to be asked for each miss, because it is in a group


class Claim(Message, frozen=True):
    request: GetChunk
    failed: str = ""  # an earlier claimant that did not have the chunk


class Claimed(Message, frozen=True):
    address: str  # of the cache that claimed the chunk first


class CheckReader(Message, frozen=True):
    """The first three describe a certificate, as the attributes of a Connection do."""

    proved: str
    client_name: str
    lacks_role: bool
    chunk: ChunkId
    permit: bytes


class ReaderChecked(Message, frozen=True):
    may_read: bool
    needs_permits: bool = True  # False: the answer holds for all chunks


_CLIENTS: Final = frozenset({"client", "admin"})

CACHE_STATUS: Final = Method(450, "cache.status", Nothing, CacheStatus, roles=_CLIENTS)
CACHE_CLEAR: Final = Method(451, "cache.clear", Nothing, CacheStatus, roles=_CLIENTS)
CACHE_ROOM: Final = Method(455, "cache.room", WantRoom, Room, roles=_CLIENTS)
"""From a client of the same machine, which writes the chunks that it has fetched into the cache."""
RELAY: Final = Method(452, "cache.relay", GetChunk, ChunkRead, 0, PAYLOAD_BYTES_MAX, _CLIENTS)
"""To a cache that has asked for this chunk: fetch it with your permit."""
CLAIM: Final = Method(453, "cache.claim", Claim, Claimed, roles=_CLIENTS)
"""To the responsible cache, if it cannot hold the chunk: which cache fetches it for the group?"""
CHECK_READER: Final = Method(454, "chunk.check_reader", CheckReader, ReaderChecked, roles=_CLIENTS)
"""To a chunkserver: would you send this chunk to the holder of this certificate?"""
