"""Waits until a queue pair in the error state takes no more buffers from its shared receive queue.

Destroying a pair removes its completions on some devices (mlx5). A buffer that it has taken since the last poll would
then never be posted again. The device's event LAST_WQE_REACHED says that one more poll finds them all.
"""

import math
import time
from collections.abc import Callable
from typing import Final

WAIT_MS: Final = 50  # blocks the event loop
TIMEOUTS_MAX: Final = 3  # of a device that has never sent the event; older soft-RoCE does not


class LastReceives:
    """The events of one device."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._reached: set[int] = set()  # a pair that fails has its event before it is closed
        self._has_events = False
        self._timeouts = 0

    def wait(self, number: int, next_event: Callable[[int], int | None]) -> bool:
        """Whether the event of this pair has come. ``next_event`` takes a timeout, as that of native_channel.py."""
        deadline_s = self._now_s() + WAIT_MS / 1000
        while number not in self._reached:
            is_expected = self._has_events or self._timeouts < TIMEOUTS_MAX
            left_ms = max(0, math.ceil((deadline_s - self._now_s()) * 1000)) if is_expected else 0
            if reached := next_event(left_ms):
                self._reached.add(reached)
                self._has_events = True
            elif reached is None and not left_ms:
                self._timeouts += 1
                return False
        return True

    def forget(self, number: int) -> None:
        """The pair is destroyed, and another one may get its number."""
        self._reached.discard(number)
