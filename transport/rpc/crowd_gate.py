"""Keeps the turns of a server's loop short when all its peers send at once.

Trio runs all tasks that are ready before it looks at timers and sockets again. With a request on each of a thousand
connections that takes as long as a timeout of Raft, even if each is only refused; and refused peers ask again.
"""

from collections.abc import Callable
from typing import Final

import trio

READERS_PER_TURN: Final = 16
# So many may be overtaken, which delays them by a few turns. Otherwise a server that is always busy would never leave
# the queue, whose task switches cost as much as small requests do.
OVERTAKEN_MAX: Final = 16 * READERS_PER_TURN


class CrowdGate:
    """Limits how many connections are read in one turn of the loop.

    Once ``is_overdue``, the readers of connections pass in the order of their arrival, a few in each turn, until few
    wait. Those of peers with ``urgent_role`` never wait.
    """

    def __init__(self, is_overdue: Callable[[], bool], urgent_role: str) -> None:
        self._is_overdue = is_overdue
        self._urgent_role = urgent_role
        self._places = trio.Semaphore(READERS_PER_TURN)
        self._waiting = 0

    def holds_back(self, role: str) -> bool:
        """Whether the reader must :meth:`wait` before it looks at the bytes that it has received."""
        return (self._waiting > OVERTAKEN_MAX or self._is_overdue()) and role != self._urgent_role

    async def wait(self) -> None:
        self._waiting += 1
        try:
            async with self._places:
                pass  # a place is taken, or handed on, in one turn and released in the next
        finally:
            self._waiting -= 1
