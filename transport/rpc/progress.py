"""Progress: distinguishes a slow peer from a dead one, for one connection.

A call fails after its timeout *without progress*. The caller sees progress when a part of a frame arrives, when an
answer arrives that took long, and when the peer sends WAIT. A peer sends WAIT once in each NOTICE_MS while

* a frame takes longer than that to arrive;
* it does not read, because it has no memory for the next payload: the carrier then stops the sender;
* a handler waits for something that still moves (:meth:`Call.wait_while`).

All other handlers are cancelled at their deadline, so progress of other calls never hides a handler that hangs.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from typing import Final, Never

import trio

from shoalfs.base.errors import PeerUnreachable
from shoalfs.base.limits import STALL_TIMEOUT_MS
from shoalfs.transport.rpc.service import Call
from shoalfs.transport.runner import Parked, park, wake
from shoalfs.transport.wire.link import Link

NOTICE_MS: Final = 250  # a quarter of the shortest timeout of a call
NOTICE_S: Final = NOTICE_MS / 1000
_SLOW_S: Final = 5.0  # a connection counts as slow for so long after the last sign of it


class Progress:
    """Watches whether one connection makes progress, and ends it if not.

    ``say_wait`` sends WAIT; ``broken`` ends the connection. :meth:`run` is the only timer, because a cancel scope for
    each receive costs a tenth of receiving a block. It rests while frames come whole and nothing is slow, so a thousand
    such connections do not wake their server.
    """

    def __init__(self, link: Link, say_wait: Callable[[], None], broken: Callable[[PeerUnreachable], None]) -> None:
        self.moved_at = -inf  # the last progress of this side's calls
        self._link = link
        self._say_wait = say_wait
        self._broken = broken
        self._slow_at = -inf  # the last WAIT, in either direction
        self.frame_since = inf  # when the frame began of which a part is missing
        self._awaited_since = inf  # when this side began to wait for that part
        self._held_since = inf
        self.working: dict[Call, Callable[[], bool]] = {}  # the responder removes those that have ended
        self._idle: Parked = {}

    @property
    def is_slow(self) -> bool:
        """Whether either side has had to wait for the other lately."""
        return trio.current_time() < self._slow_at + _SLOW_S

    def is_peer_slow(self) -> bool:
        """Whether the peer is alive, and has had a reason lately not to take this side's bytes."""
        return self.is_slow and trio.current_time() < self.moved_at + _SLOW_S

    def deadline(self, began: float, timeout_s: float) -> float:
        return max(began, self.moved_at) + timeout_s

    def await_rest(self) -> None:
        """The reader begins to wait for more of a frame."""
        self._awaited_since = now_s = trio.current_time()
        self.frame_since = min(self.frame_since, now_s)
        wake(self._idle)

    def received(self, now_s: float) -> None:
        if self._awaited_since < inf:
            self.moved_at, self._awaited_since = now_s, inf

    def note_slow(self) -> None:
        """Note that a transfer is slow but moving, on a connection that native code serves."""
        self._slow_at = trio.current_time()

    def heard_wait(self) -> None:
        self.moved_at = self._slow_at = trio.current_time()
        wake(self._idle)

    @contextmanager
    def holding(self) -> Iterator[None]:
        """The reader does not read during the ``with`` block."""
        self._held_since = trio.current_time()
        wake(self._idle)
        try:
            yield
        finally:
            self._held_since = inf

    def follow(self, call: Call, is_moving: Callable[[], bool]) -> None:
        self.working[call] = is_moving
        wake(self._idle)

    async def run(self) -> Never:
        allows_pauses = False
        while True:
            if not (allows_pauses or self.working or self.is_slow or min(self.frame_since, self._held_since) < inf):
                await park(self._idle)
            await trio.sleep(NOTICE_S)
            self._look(trio.current_time())
            if allows_pauses != self.is_peer_slow():
                allows_pauses = not allows_pauses
                self._link.allow_pauses(allows_pauses)

    def _look(self, now_s: float) -> None:
        if now_s >= self._awaited_since + STALL_TIMEOUT_MS / 1000:
            self._broken(PeerUnreachable(f"{self._link.name}: no byte moved for {STALL_TIMEOUT_MS} ms"))
        since = min(self.frame_since, self._held_since)
        for call, is_moving in self.working.items():
            if is_moving():
                call.moved_at = now_s
                since = min(since, call.arrived)
        if now_s >= since + NOTICE_S:
            self._slow_at = now_s
            self._say_wait()
