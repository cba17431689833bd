"""PeerRights: a cache sends a chunk to another machine only if a chunkserver would.

A cache has neither the key of the permits nor the list of revoked certificates, so it asks a chunkserver.
"""

import logging
import math
from typing import Final

import trio

from shoalfs.base.errors import ChunkMissing, ShoalError, UserError
from shoalfs.chunkserver.client.cache_messages import CHECK_READER, CheckReader, ReaderChecked
from shoalfs.chunkserver.client.messages import GetChunk
from shoalfs.chunkserver.forwarder import Addresses
from shoalfs.transport.rpc.client_pool import Network
from shoalfs.transport.rpc.service import Call

log: Final = logging.getLogger("shoal.cache.rights")

_VALID_S: Final = 2.0  # an answer is used at most this long
_ANSWER_MS: Final = 3_000


class PeerRights:
    def __init__(self, cluster: Network, targets: Addresses) -> None:
        self._cluster = cluster
        self._targets = targets
        self._allowed: set[str | CheckReader] = set()  # certificates that need no permits, and single chunks
        self._valid_until = -math.inf
        self._is_failing = False

    async def require(self, call: Call, request: GetChunk) -> None:
        """Raise ChunkMissing unless the caller may read the chunk. It then asks the chunkserver, which says why."""
        if trio.current_time() >= self._valid_until:
            self._allowed, self._valid_until = set(), trio.current_time() + _VALID_S
        peer, allowed = call.connection, self._allowed  # a late answer does not enter a newer set
        question = CheckReader(peer.proved, peer.client_name, peer.lacks_role, request.chunk, request.permit)
        if peer.proved not in allowed and question not in allowed:
            answer = await self._ask(request, question)
            if not answer.may_read:
                raise ChunkMissing(f"no chunkserver confirms that {peer.proved} may read chunk {request.chunk:#x}")
            allowed.add(question if answer.needs_permits else peer.proved)

    async def _ask(self, request: GetChunk, question: CheckReader) -> ReaderChecked:
        try:
            address = await self._targets.of(request.target)
            reply = await self._cluster.call(address, CHECK_READER, question, timeout_ms=_ANSWER_MS)
        except (ShoalError, UserError) as error:
            if not self._is_failing:
                log.warning("cannot check the rights of other caches, so they read from the chunkservers: %s", error)
            self._is_failing = True
            self._targets.doubt(request.target)
            return ReaderChecked(may_read=False)
        self._is_failing = False
        return reply.body
