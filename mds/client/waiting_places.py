"""Bounds how many requests of one client wait at the leader for other clients.

A request that waits there holds a credit of the connection, and a mutation a slot of the session, too. If hundreds of
threads want what a dead mount has leased, nothing would be left for renewals, write-backs and independent requests. So
a request may wait only with a **place**. When none is free it is first tried in a way that cannot wait for long, and
only if that fails does it queue here, where it holds nothing.
"""

from contextlib import suppress
from typing import Final

import trio

from shoalfs.base.errors import DeadlineExceeded
from shoalfs.base.limits import CREDITS_DEFAULT
from shoalfs.base.method import A, Method, Q
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.transport.rpc.server import Reply

PLACES: Final = 3 * CREDITS_DEFAULT // 8  # requests for locks may take half of the credits

_BRIEF_READS_MAX: Final = CREDITS_DEFAULT // 16
_BRIEF_MS: Final = 100


class WaitingPlaces:
    """``async with`` holds a place, and switches tasks only if none is free."""

    def __init__(self, leader: LeaderFinder) -> None:
        self._leader = leader
        self._places = trio.Semaphore(PLACES)
        self._brief = trio.Semaphore(_BRIEF_READS_MAX)

    @property
    def is_full(self) -> bool:
        return not self._places.value

    async def __aenter__(self) -> None:
        try:
            self._places.acquire_nowait()
        except trio.WouldBlock:
            await self._places.acquire()

    async def __aexit__(self, *_: object) -> None:
        self._places.release()

    async def read(self, method: Method[Q, A], request: Q) -> Reply[A]:
        """As :meth:`LeaderFinder.call`."""
        if self.is_full:
            async with self._brief:
                if self.is_full:
                    with trio.move_on_after(_BRIEF_MS / 1000), suppress(DeadlineExceeded):
                        return await self._leader.call(method, request, _BRIEF_MS)
        async with self:
            return await self._leader.call(method, request)
