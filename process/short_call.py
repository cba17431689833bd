"""Runs a blocking call that is usually short in a worker thread, and lets the event loop wait a moment for it.

A result that comes back through the loop costs a wake-up, two rounds of the scheduler, and a contest for the
interpreter lock: more than a sync of a fast disk does. A loop that has nothing else to do saves that by standing still.
Unlike a call in the loop itself, this cannot stop it for long, even if the disk hangs.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Generic, TypeVar

import outcome
import trio

T = TypeVar("T")


class ShortCall(Generic[T]):
    """Begins ``work`` at once."""

    def __init__(self, work: Callable[[], T]) -> None:
        self._result: outcome.Outcome[T] | None = None
        self._sleeper: tuple[trio.lowlevel.TrioToken, trio.Event] | None = None
        self._ended = threading.Lock()
        self._ended.acquire()
        trio.lowlevel.start_thread_soon(work, self._deliver)

    def succeeds_within(self, seconds: float) -> bool:
        """No other task runs meanwhile."""
        return self._ended.acquire(timeout=seconds) and isinstance(self._result, outcome.Value)

    async def result(self) -> T:
        """Returns or raises what the work does. If this is cancelled, the thread goes on."""
        woken = trio.Event()
        self._sleeper = trio.lowlevel.current_trio_token(), woken
        while self._result is None:
            await woken.wait()
        return self._result.unwrap()

    def _deliver(self, result: outcome.Outcome[T]) -> None:
        # Each side writes its own variable before it reads the other's, so at least one of them sees both.
        self._result = result
        self._ended.release()
        if self._sleeper is not None:
            token, woken = self._sleeper
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(woken.set)
