"""The requests that a cache server answers besides GET and GET_MANY. Pure: data only."""

from typing import Final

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


_CLIENTS: Final = frozenset({"client", "admin"})

CACHE_STATUS: Final = Method(450, "cache.status", Nothing, CacheStatus, roles=_CLIENTS)
CACHE_CLEAR: Final = Method(451, "cache.clear", Nothing, CacheStatus, roles=_CLIENTS)
RELAY: Final = Method(452, "cache.relay", GetChunk, ChunkRead, 0, PAYLOAD_BYTES_MAX, _CLIENTS)
"""To a cache that has asked for this chunk: fetch it with your permit."""
