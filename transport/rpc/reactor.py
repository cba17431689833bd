"""Runs callbacks without a task for each."""

from collections.abc import Callable
from typing import Never

import trio


class Trigger:
    """Calls ``callback`` after :meth:`fire`, and whenever ``fd`` is readable, while a task is in :meth:`run`."""

    def __init__(self, callback: Callable[[], None], fd: int = -1) -> None:
        self._callback = callback
        self._fd = fd
        self._waiting = trio.CancelScope()

    def fire(self) -> None:
        self._waiting.cancel()

    async def run(self) -> Never:
        """Raises what the callback raises."""
        while True:
            with self._waiting:
                await (trio.sleep_forever() if self._fd < 0 else trio.lowlevel.wait_readable(self._fd))
            self._waiting = trio.CancelScope()
            self._callback()
