"""Runs one blocking job at a time in a worker thread, without a task that waits for it."""

from collections.abc import Callable
from contextlib import suppress

import outcome
import trio

Result = outcome.Outcome[object]


class LoneJob:
    """The job has a token of ``limiter`` until its thread has ended, as with ``trio.to_thread.run_sync``."""

    def __init__(self, limiter: trio.CapacityLimiter) -> None:
        assert limiter.total_tokens == 1
        self._limiter = limiter
        self._done: Callable[[Result], None] | None = None

    def begin(self, work: Callable[[], object], done: Callable[[Result], None]) -> bool:
        """``done`` is called later, once, in trio's thread. False: the token is taken, and nothing is done."""
        if self._limiter.borrowed_tokens:
            return False
        token = trio.lowlevel.current_trio_token()

        def deliver(result: Result) -> None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(self._ended, result)

        trio.lowlevel.start_thread_soon(work, deliver)
        self._limiter.acquire_on_behalf_of_nowait(self)
        self._done = done
        return True

    def abandon(self, error: Exception) -> None:
        """A job that has begun gets this result now. Its thread goes on."""
        self._answer(outcome.Error(error))

    def _ended(self, result: Result) -> None:
        self._answer(result)
        self._limiter.release_on_behalf_of(self)

    def _answer(self, result: Result) -> None:
        done, self._done = self._done, None
        if done is not None:
            done(result)
