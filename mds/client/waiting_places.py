"""Bounds how many requests of one client wait at the leader for other clients.

A request that waits there holds a credit of the connection, and a mutation a slot of the session, too. If hundreds of
threads want what a dead mount has leased, nothing would be left for renewals, write-backs and independent requests. So
a request may wait only with a **place**. When none is free it is first tried in a way that cannot wait for long, and
only if that fails does it queue here, where it holds nothing.
"""

from contextlib import suppress
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import DeadlineExceeded
from shoalfs.base.limits import CREDITS_DEFAULT
from shoalfs.base.method import Method
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.transport.rpc.server import Reply
from shoalfs.transport.waiting import Lock

PLACES: Final = 3 * CREDITS_DEFAULT // 8  # requests for locks may take half of the credits

_BRIEF_READS_MAX: Final = CREDITS_DEFAULT // 16
_BRIEF_MS: Final = 100


class WaitingPlaces(Lock):
    def __init__(self, leader: LeaderFinder) -> None:
        super().__init__(PLACES)
        self._leader = leader
        self._brief = trio.Semaphore(_BRIEF_READS_MAX)

    async def read_briefly[Q: msgspec.Struct, A: msgspec.Struct](
        self, method: Method[Q, A], request: Q
    ) -> Reply[A] | None:
        """As :meth:`LeaderFinder.call`, without a place. None: it needs one, or one has become free."""
        async with self._brief:
            if not self.free:
                with trio.move_on_after(_BRIEF_MS / 1000), suppress(DeadlineExceeded):
                    return await self._leader.call(method, request, _BRIEF_MS)
        return None
