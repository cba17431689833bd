"""Limits the payload bytes that several connections hold together."""

from collections import deque
from collections.abc import Callable

import trio


class PayloadBudget:
    """The bytes of request payloads that a listener's connections hold.

    Invariant: held_bytes <= limit. Only small frames that came in one read with others may exceed it, by less than
    RECEIVE_SCRATCH_BYTES per connection.
    """

    def __init__(self, limit_bytes: int, further_bytes: Callable[[], int] = int) -> None:
        self._further_bytes = further_bytes  # a part of the limit that may change
        self.held_bytes = 0
        self._limit_bytes = limit_bytes
        self._turns: deque[trio.Event] = deque()  # of the tasks that wait; only the first is woken

    def has_room(self, size_bytes: int) -> bool:
        """Payloads get room in the order of their arrival, so that small ones cannot keep a large one waiting."""
        return self._fits(size_bytes) and not (size_bytes and self._turns)

    def _fits(self, size_bytes: int) -> bool:
        over_bytes = self.held_bytes + size_bytes - self._limit_bytes
        return over_bytes <= 0 or not self.held_bytes or over_bytes <= self._further_bytes()

    async def wait_for(self, size_bytes: int) -> None:
        """Wait until ``size_bytes`` more fit, or nothing is held. It reserves nothing."""
        turn = trio.Event()
        (self._turns.append if size_bytes else self._turns.appendleft)(turn)
        try:
            while self._turns[0] is not turn or not self._fits(size_bytes):
                await turn.wait()
                at, turn = self._turns.index(turn), trio.Event()
                self._turns[at] = turn
        finally:
            self._turns.remove(turn)
            self._wake_first()

    def take(self, size_bytes: int) -> None:
        self.held_bytes += size_bytes

    def give_back(self, size_bytes: int) -> None:
        if size_bytes:
            self.held_bytes -= size_bytes
            assert self.held_bytes >= 0
            self._wake_first()

    def _wake_first(self) -> None:
        if self._turns:
            self._turns[0].set()
