"""Pauses between retries when chunkservers do not respond: they grow, and their sum is bounded.

A restarted chunkserver responds again within a second or two. The metadata service declares a target down if it gets no
heartbeat for TARGET_DOWN_MS. Until then a program waits instead of getting EIO.
"""

from typing import Final

import trio

TARGET_TIMEOUT_MS: Final = 20_000  # the sum of a request's pauses for targets that count as up and do not answer

_FIRST_S: Final = 0.02
_LONGEST_S: Final = 1.0


class Backoff:
    """The pauses of one request, at most TARGET_TIMEOUT_MS in sum."""

    def __init__(self) -> None:
        self._next_s = _FIRST_S
        self._left_s = TARGET_TIMEOUT_MS / 1000

    async def next(self) -> bool:
        """Wait before the next attempt. Returns False at once if the bound is reached."""
        if self._left_s <= 0:
            return False
        pause_s = min(self._next_s, self._left_s)
        self._left_s -= pause_s
        self._next_s = min(2 * self._next_s, _LONGEST_S)
        await trio.sleep(pause_s)
        return True
