"""Turns: keeps bulk requests short while other sessions wait for small ones. Pure.

The leader has one thread, and a request runs to its end. So a program's create or stat waits for whatever batch of
steps, listings or files is ahead of it. Large batches are cheaper, and are cut only while that holds
another session up.
"""

from typing import Final

from shoalfs.base.ids import SessionId

BULK_ITEMS: Final = 16  # steps, names or files, from which on a request is a bulk request
ITEMS_PER_TURN: Final = 64  # of all bulk senders together, about three milliseconds of steps
PERIOD_MS: Final = 500  # a session counts for one to two of these after its request


class Turns:
    def __init__(self) -> None:
        self._period = 0
        # The sessions that have sent such requests in this period, and in the one before.
        self._small: tuple[set[SessionId], set[SessionId]] = set(), set()
        self._bulk: tuple[set[SessionId], set[SessionId]] = set(), set()

    def served(self, session: SessionId, items: int, now_ms: int) -> None:
        if (period := now_ms // PERIOD_MS) != self._period:
            is_next, self._period = period == self._period + 1, period
            self._small = set(), self._small[0] if is_next else set()
            self._bulk = set(), self._bulk[0] if is_next else set()
        (self._small if items < BULK_ITEMS else self._bulk)[0].add(session)

    def items_max(self, session: SessionId, now_ms: int) -> int:
        """The session sends a bulk request. Returns how large that should be; 0: as large as it likes."""
        self.served(session, BULK_ITEMS, now_ms)
        bulk, before = self._bulk
        if all(one in bulk or one in before for sessions in self._small for one in sessions):
            return 0
        return max(BULK_ITEMS, ITEMS_PER_TURN // max(len(bulk), len(before)))
