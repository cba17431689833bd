"""Runs small blocking jobs in a worker thread, many in one visit.

A visit costs more than storing a small chunk: two switches of threads, and contention for the interpreter lock. So all
jobs that were queued during one visit are done in the next one. If no visit is under way, a job begins at once.
If more wait than one visit takes, each client gets an equal share of it.
"""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, Final, Never

import outcome
import trio

from shoalfs.base.fair_queue import FairQueue
from shoalfs.transport.rpc.threads import ON_BEHALF

_JOBS_PER_VISIT: Final = 64  # so that the first callers do not wait for many later jobs


class _Job:
    def __init__(self, work: Callable[[], Any]) -> None:
        self.work = work
        self.done = trio.Event()
        self.result: outcome.Outcome[Any] | None = None  # set before ``done``


class JobQueue:
    """Bounded by its callers: each waits for its own job."""

    def __init__(self) -> None:
        self._jobs = FairQueue[_Job]()  # not begun
        self._visit: list[_Job] = []  # those that the thread is doing
        self._refusal: Exception | None = None
        self._work_came = trio.Event()

    async def run[T](self, work: Callable[[], T]) -> T:
        """Do ``work`` in the thread; returns or raises what it does. If cancelled, it may still be done."""
        if self._refusal is not None:
            raise self._refusal
        job = _Job(work)
        self._jobs.add(job, *ON_BEHALF.get())
        self._work_came.set()
        try:
            await job.done.wait()
        finally:
            if job.result is None:  # or cancelled jobs would pile up while a disk hangs
                self._jobs.discard(job)
        assert job.result is not None
        value: T = job.result.unwrap()
        return value

    def refuse(self, error: Exception) -> None:
        """Raise ``error`` in all callers whose job has not begun, and in all later callers."""
        self._refusal = error
        self._fail(self._jobs.items, error)
        self._jobs = FairQueue()

    def abandon(self, error: Exception) -> None:
        """As :meth:`refuse`, and also for jobs that have begun: they will not be done in time, if at all."""
        self.refuse(error)
        visit, self._visit = self._visit, []
        self._fail(visit, error)

    def _fail(self, jobs: Iterable[_Job], error: Exception) -> None:
        for job in jobs:
            job.result = outcome.Error(error)
            job.done.set()

    async def serve(self, run: Callable[[Callable[[], list[outcome.Outcome[Any]]]], Awaitable[Any]]) -> Never:
        """Do the jobs until cancelled. ``run`` runs a visit in a thread."""
        while True:
            await self._work_came.wait()
            visit = self._visit = [self._jobs.pop() for _ in range(min(len(self._jobs.items), _JOBS_PER_VISIT))]
            if not self._jobs.items:
                self._work_came = trio.Event()
            results = await run(partial(_do_all, visit)) if visit else []
            if self._visit is visit:
                for job, result in zip(visit, results, strict=True):
                    job.result = result
                    job.done.set()
                self._visit = []


def _do_all(jobs: list[_Job]) -> list[outcome.Outcome[Any]]:
    return [outcome.capture(job.work) for job in jobs]
