"""DirtyThrottle: bounds the memory that one mount uses for uncommitted bytes.

A writer waits for free memory before it writes, and charges the budget afterwards without a task switch in between: the
limit is exceeded by at most one request. Write-back begins to free memory when half of the budget is used. If it cannot
free any, waiting writers get its error: no program waits for a disk that stays full.

**The limit follows the rate at which the bytes drain**: it is about what was stored in the last DRAIN_S, between
LIMIT_BYTES_MIN and the configured size. So on a slow link a recall, an fsync or an unmount takes seconds and not
minutes. Chunks that are stored already need no link, and raise the limit until their commit. Commits are in order, so
one chunk at a slow server would otherwise stop the writer, and leave all other servers idle.

Memory is set aside, so that other writers do not wait for it, if there is no free space for its bytes, or if their
commit may wait for another client or for servers. At most the configured size can be set aside; what is beyond counts
as usual, so memory stays bounded.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT

DRAIN_S: Final = 4.0
LIMIT_BYTES_MIN: Final = 4 * CHUNK_BYTES_DEFAULT  # two chunks are stored while two are written


@dataclass(eq=False)
class _Waiter:
    woken: trio.Event = field(default_factory=trio.Event)
    error: ShoalError | None = None


class DirtyThrottle:
    """Counts dirty bytes, and makes writers wait at the limit.

    ``press`` is called whenever write-back should free memory.
    """

    def __init__(self, bytes_max: int, press: Callable[[], None]) -> None:
        assert bytes_max > 0
        self.bytes_max = bytes_max
        self.limit_bytes = min(bytes_max, LIMIT_BYTES_MIN)
        self._cap_bytes = self._stop_bytes = bytes_max  # Invariant: the second is more than half of the first
        self.used_bytes = 0  # the dirty bytes of all files
        self.aside_bytes = 0
        self._counted_bytes = 0  # the used ones that are not set aside
        self.drained_bytes = 0  # since the start
        self._streamed_bytes = 0  # of the used ones: they are stored
        self._recent_bytes = 0.0  # stored or drained; it decays with the time constant DRAIN_S
        self._recent_s = -math.inf  # when that was computed
        self._press = press
        self._waiters: list[_Waiter] = []

    @property
    def has_room(self) -> bool:
        return self._counted_bytes < self.limit_bytes and self._counted_bytes < self._stop_bytes

    @property
    def room_bytes(self) -> int:
        return min(self.limit_bytes, self._stop_bytes) - self._counted_bytes

    @property
    def rate(self) -> float:
        """The bytes per second that were stored lately."""
        return self._recent_bytes / DRAIN_S

    @property
    def is_pressed(self) -> bool:
        """Whether more than half is used: write-back should work."""
        return 2 * self._counted_bytes > self.limit_bytes

    async def wait_room(self) -> None:
        """Wait until there is free memory, which the caller must use before its next await. Raises the error that keeps
        write-back from freeing any."""
        while not self.has_room:
            waiter = _Waiter()
            self._waiters.append(waiter)
            self._press()
            try:
                await waiter.woken.wait()
            finally:
                if waiter in self._waiters:
                    self._waiters.remove(waiter)
            if waiter.error is not None:
                raise waiter.error

    def charge(self, change_bytes: int, aside_bytes: int = 0, streamed_bytes: int = 0) -> None:
        """Memory was taken (or released, if negative), and so much more is set aside, and stored."""
        self.used_bytes += change_bytes
        self.aside_bytes += aside_bytes
        assert 0 <= self.aside_bytes <= self.used_bytes, (self.aside_bytes, self.used_bytes)
        self._counted_bytes = self.used_bytes - min(self.aside_bytes, self.bytes_max)
        drained_bytes = -change_bytes if change_bytes < 0 else 0
        self.drained_bytes += drained_bytes
        self._streamed_bytes += streamed_bytes
        self._follow_rate(drained_bytes + streamed_bytes)
        if change_bytes > 0 and self.is_pressed:
            self._press()
        if self._waiters and self.has_room:
            self._wake(None)

    def cap(self, reserved_bytes: int, taken_bytes: int) -> None:
        """Keep the limit within a reservation, unless that is too small to store chunks while others are written.
        Writers wait earlier: by what others have taken of it, and by an eighth for the requests in progress."""
        before = self._cap_bytes, self._stop_bytes
        self._cap_bytes = self._stop_bytes = self.bytes_max
        if reserved_bytes >= LIMIT_BYTES_MIN:
            self._cap_bytes = min(reserved_bytes, self.bytes_max)
            self._stop_bytes = reserved_bytes * 7 // 8 - min(taken_bytes, reserved_bytes // 4)
        if before != (self._cap_bytes, self._stop_bytes):
            self.charge(0)

    def _follow_rate(self, sent_bytes: int) -> None:
        now_s = trio.current_time()
        self._recent_bytes = self._recent_bytes * math.exp((self._recent_s - now_s) / DRAIN_S) + max(0, sent_bytes)
        self._recent_s = now_s
        self.limit_bytes = min(self._cap_bytes, LIMIT_BYTES_MIN + int(self._recent_bytes) + self._streamed_bytes)

    def refuse(self, error: ShoalError) -> None:
        """Write-back could not free memory: all waiting writers get the error."""
        self._wake(error)

    def _wake(self, error: ShoalError | None) -> None:
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            waiter.error = error
            waiter.woken.set()


class Share:
    """The part of the budget that one file uses."""

    __slots__ = ("_aside_bytes", "_budget", "_streamed_bytes", "cost_bytes")

    def __init__(self, budget: DirtyThrottle) -> None:
        self._budget = budget
        self.cost_bytes = 0
        self._aside_bytes = self._streamed_bytes = 0

    def set(self, cost_bytes: int, streamed_bytes: int, *, aside: bool) -> None:
        """Set the current cost, and how much of it is stored. ``aside``: see the module."""
        aside_bytes, streamed_bytes = (cost_bytes, 0) if aside else (0, streamed_bytes)
        changes = cost_bytes - self.cost_bytes, aside_bytes - self._aside_bytes, streamed_bytes - self._streamed_bytes
        if any(changes):
            self.cost_bytes, self._aside_bytes, self._streamed_bytes = cost_bytes, aside_bytes, streamed_bytes
            self._budget.charge(*changes)
