"""Locks: one task at a time for each name."""

from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager

import trio


class Locks:
    """The locks of this process. A lock takes memory only while it is held."""

    def __init__(self) -> None:
        self._locks: dict[Hashable, trio.Lock] = {}

    @asynccontextmanager
    async def hold(self, name: Hashable) -> AsyncIterator[None]:
        lock = self._locks.setdefault(name, trio.Lock())
        try:
            async with lock:
                yield
        finally:
            if not lock.locked():  # a lock goes to the next task that waits at once
                self._locks.pop(name, None)
