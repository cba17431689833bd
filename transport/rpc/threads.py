"""Blocking calls for requests: the end of one begins a round, which resumes its caller (`transport/runner.py`)."""

from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

import msgspec
import outcome
import trio

from shoalfs.base.fair_queue import FairQueue
from shoalfs.base.limits import MIB
from shoalfs.transport.rpc import reactor
from shoalfs.transport.runner import Parked, is_cancelled, park, wake

ON_BEHALF: Final = ContextVar("on_behalf", default=("", MIB))
"""The client for which this task makes blocking calls, and the cost of each in bytes. The server's own work counts as
that of one client."""


class _Job(msgspec.Struct, eq=False):
    work: Callable[[], Any]
    caller: Parked = {}
    result: outcome.Outcome[Any] | None = None


class Threads:
    """Makes at most ``count`` calls at a time, and shares them equally among the clients that wait."""

    def __init__(self, count: float) -> None:
        self._count = count
        self._queued = FairQueue[_Job]()
        self._running: dict[_Job, None] = {}

    @property
    def is_busy(self) -> bool:
        """Whether a call is running, even one that no caller waits for any more."""
        return bool(self._running)

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run ``work`` in a thread.

        Returns or raises what ``work`` does. Cancelled: it goes on if it has begun, and else never begins.
        """
        if is_cancelled():
            await trio.lowlevel.checkpoint()
        job = _Job(work)
        if len(self._running) < self._count:
            self._begin(job)
        else:
            self._queued.add(job, *ON_BEHALF.get())
        try:
            while job.result is None:
                await park(job.caller)
            result: T = job.result.unwrap()
            return result
        finally:
            if job.result is None:
                self._queued.discard(job)
            del job  # an error refers to this frame

    def abandon(self, error: Exception) -> None:
        """Raise ``error`` in all callers. Calls that have begun go on."""
        for job in (*self._running, *self._queued.items):
            _answer(job, outcome.Error(error))
        self._queued = FairQueue()

    def _begin(self, job: _Job) -> None:
        try:
            trio.lowlevel.start_thread_soon(job.work, partial(reactor.current().mailbox.post, self._ended, job))
        except (OSError, RuntimeError) as error:  # the process is at a limit
            _answer(job, outcome.Error(error))
        else:
            self._running[job] = None

    def _ended(self, job: _Job, result: outcome.Outcome[Any]) -> None:
        del self._running[job]
        _answer(job, result)
        while self._queued.items and len(self._running) < self._count:
            job = self._queued.pop()
            if job.caller:
                self._begin(job)


def _answer(job: _Job, result: outcome.Outcome[Any]) -> None:
    if job.result is None:
        job.result = result
        wake(job.caller)
