"""NodeCacheMisses: settles with the server of the node's cache what the read engine does at a miss.

The engine writes the cache's files itself (fs/engine/node_cache.c). It gets room for them from here, some at a time,
and its files are reported with the next request. A server that fetches for a group of caches grants none:
each miss is passed to it, and its answer to the engine.
"""

import math
import os
from typing import Final

import trio

from shoalfs.base.ids import TargetId
from shoalfs.base.limits import MIB
from shoalfs.chunkserver.client.cache_messages import Written
from shoalfs.chunkserver.client.messages import Wanted
from shoalfs.chunkserver.client.node_cache import NodeCache
from shoalfs.fs.engine.interface import RANGE, NodeCaching

_SPARE_BYTES_MIN: Final = 8 * MIB  # room beyond the files that wait; it grows with what is written
_SPARE_BYTES_MAX: Final = 256 * MIB
_AGAIN_S: Final = 1.0  # the time until unused room is given back, and between two requests that got too little
_FIRST_S: Final = 2.0  # misses wait for the server's first answer at most until so long after the start
_LAST_S: Final = 1.0  # the end of a client waits so long for its last files


class NodeCacheMisses:
    """Settles with the server of the node's cache what the read engine does at a miss.

    :meth:`run` must be running. ``direct``: as in :meth:`NodeCaching.set_node_cache`.
    """

    def __init__(self, cache: NodeCache, native: NodeCaching, *, direct: bool) -> None:
        self._cache = cache
        self._native = native
        self._wanted = trio.Event()
        self._asks_server: bool | None = None  # None: the server has not said yet
        self._has_room = False  # or needs some, or has files to report
        native.set_node_cache(os.fsencode(cache.top), direct)

    def serve(self, nursery: trio.Nursery) -> None:
        """Call this when the engine has signalled."""
        if self._native.wants_room():
            self._wanted.set()
        for miss in self._native.take_misses() if self._asks_server else ():
            nursery.start_soon(self._ask, nursery, *miss)

    async def run(self) -> None:
        """Keep the agreement with the cache's server current, until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._limit_first_wait)
                while True:
                    self._wanted = trio.Event()
                    is_ample = await self._settle(is_last=False)
                    self.serve(nursery)
                    await trio.sleep(0 if is_ample else _AGAIN_S)
                    with trio.move_on_after(_AGAIN_S if self._has_room else math.inf):
                        await self._wanted.wait()
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + _LAST_S):
                while self._has_room or self._native.wants_room():
                    await self._settle(is_last=True)
                    await trio.sleep(0.005 if self._has_room else 0)

    async def _limit_first_wait(self) -> None:
        await trio.sleep(_FIRST_S)
        if self._asks_server is None:
            self._do_without_server()

    def _do_without_server(self) -> None:
        self._asks_server = self._has_room = False
        self._native.set_room(-1, False, False)

    async def _settle(self, *, is_last: bool) -> bool:
        """Report the new files, and get room for the next. Returns whether there is as much as was wanted."""
        is_busy = self._asks_server is None or self._native.wants_room()
        folders, data_bytes, failure, held_bytes, waiting_bytes = self._native.take_kept()
        self._has_room |= waiting_bytes > 0
        spare_bytes = min(max(4 * data_bytes, _SPARE_BYTES_MIN), _SPARE_BYTES_MAX) if is_busy and not is_last else 0
        wanted_bytes = max(0, waiting_bytes + spare_bytes - held_bytes)
        grown = {folder: size_bytes for folder, size_bytes in enumerate(folders) if size_bytes}
        written = Written(grown, data_bytes, os.strerror(failure) if failure else "")
        room = await self._cache.room(written, held_bytes, wanted_bytes)
        if room is None:
            self._do_without_server()
            return False
        is_ample = room.is_ample and not room.fetches_itself
        self._asks_server, self._has_room = room.fetches_itself, held_bytes + room.granted_bytes > 0
        self._native.set_room(room.granted_bytes, is_ample, room.fetches_itself)
        return is_ample

    async def _ask(self, nursery: trio.Nursery, ticket: int, target: int, packed: bytes) -> None:
        chunk, chunk_bytes, start, length, fragment, permit_bytes, chunk_hash, permit = RANGE.unpack(packed)
        wanted, data = Wanted(chunk, chunk_bytes, chunk_hash), None
        try:
            data = await self._cache.fetch(
                TargetId(target), wanted, permit[:permit_bytes], range(start, start + length), is_fragment=fragment > 0
            )
        finally:
            self._native.end_miss(ticket, data)
        if not self._cache.takes_misses:
            self._do_without_server()
        self.serve(nursery)
