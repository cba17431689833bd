"""Time limits of connections, and which one is closed when a new one needs its slot.

A cancel scope for each wait would cost more than parsing a request. So each connection records its deadline, and one
task checks all of them.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import trio

_LOOK_S: Final = 1.0


class Connections:
    """All connections of a server."""

    def __init__(self) -> None:
        self._slots: set[ConnectionSlot] = set()
        self.idle: dict[ConnectionSlot, None] = {}  # without a complete request, the longest first
        self.wanted = 0  # connections that wait for a slot
        self.is_ending = False

    async def run(self, shortest_s: float) -> None:
        """End connections that have waited too long, until cancelled. ``shortest_s``: the shortest of their limits."""
        while True:
            await trio.sleep(min(_LOOK_S, shortest_s / 4))
            now = trio.current_time()
            for slot in self._slots:
                if slot.deadline < now:
                    slot.scope.cancel()

    @contextmanager
    def slot(self) -> Iterator[ConnectionSlot]:
        """A connection is served within this block, which is left early if it has to go."""
        slot = ConnectionSlot(self)
        self._slots.add(slot)
        try:
            with slot.scope:
                yield slot
        finally:
            self._slots.remove(slot)

    @contextmanager
    def making_room(self) -> Iterator[None]:
        """End the connection that has been idle longest or, if none is, the next one that becomes it."""
        self.wanted += 1
        try:
            for slot in self.idle:
                slot.scope.cancel()
                break
            yield
        finally:
            self.wanted -= 1

    def end(self) -> None:
        """End those that are idle, now and from now on. Requests in progress are finished."""
        self.is_ending = True
        for slot in self.idle:
            slot.scope.cancel()


class ConnectionSlot:
    """One connection, which is cancelled if it waits for its client beyond ``deadline``."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self.scope = trio.CancelScope()
        self.deadline = math.inf

    def extend(self, wait_s: float) -> None:
        self.deadline = trio.current_time() + wait_s

    @contextmanager
    def idle(self, wait_s: float) -> Iterator[None]:
        """Within this block the connection is ended if others need its slot."""
        self._connections.idle[self] = None
        self.extend(wait_s)
        if self._connections.is_ending or self._connections.wanted:
            self.scope.cancel()
        try:
            yield
        finally:
            del self._connections.idle[self]
            self.deadline = math.inf

    @property
    def is_last(self) -> bool:
        """Whether the server ends, so that no other request will be served."""
        return self._connections.is_ending
