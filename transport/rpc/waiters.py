"""The tasks that wait for answers over one connection.

They share one timer, because a cancel scope for each costs a tenth of a call.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Never

import trio

from shoalfs.base.errors import DeadlineExceeded, ShoalError
from shoalfs.transport.rpc.progress import NOTICE_S, Progress
from shoalfs.transport.wire.session import Answered


@dataclass(slots=True)
class _Waiter:
    """A task that is parked until its call is answered, or a callback."""

    task: trio.lowlevel.Task | Callable[[Answered | None], None]
    began: float
    timeout_s: float
    answer: Answered | None = None  # set before the task is woken; None then: the deadline has passed


class Waiters:
    """``abandon`` gets the id of each request whose caller stops waiting."""

    def __init__(self, abandon: Callable[[int], None], progress: Progress) -> None:
        self._progress = progress
        self._abandon = abandon
        self._waiting: dict[int, _Waiter] = {}  # by request id
        self._next_expiry = inf  # when the timer fires; no deadline in _waiting is earlier
        self._expires_sooner = trio.lowlevel.ParkingLot()

    async def answer_to(self, request_id: int, began: float, timeout_s: float) -> Answered | None:
        """Park this task until its answer comes. Returns None after ``timeout_s`` without progress."""

        def abort(_: object) -> trio.lowlevel.Abort:
            del self._waiting[request_id]
            self._abandon(request_id)
            return trio.lowlevel.Abort.SUCCEEDED

        waiter = self._waiting[request_id] = _Waiter(trio.lowlevel.current_task(), began, timeout_s)
        if began + timeout_s < self._next_expiry:
            self._expires_sooner.unpark()
        await trio.lowlevel.wait_task_rescheduled(abort)
        return waiter.answer

    def expect(self, request_id: int, began: float, timeout_s: float, done: Callable[[Answered | None], None]) -> None:
        self._waiting[request_id] = _Waiter(done, began, timeout_s)
        if began + timeout_s < self._next_expiry:
            self._expires_sooner.unpark()

    def answered(self, answer: Answered, now: float) -> None:
        """An answer that took long shows a queue that moves, in which the other calls wait, too."""
        is_late = now > self._waiting[answer.request_id].began + NOTICE_S
        if is_late and not isinstance(answer.outcome, DeadlineExceeded):
            self._progress.moved_at = now
        self._wake(answer.request_id, answer)

    def _wake(self, request_id: int, answer: Answered | None) -> None:
        waiter = self._waiting.pop(request_id)
        waiter.answer = answer
        if isinstance(waiter.task, trio.lowlevel.Task):
            trio.lowlevel.reschedule(waiter.task)
        else:
            waiter.task(answer)

    def end(self, error: ShoalError) -> None:
        """No answer will come: all callers get ``error``."""
        for request_id in list(self._waiting):
            self._wake(request_id, Answered(request_id, error, memoryview(b"")))

    def _deadline(self, waiter: _Waiter) -> float:
        return self._progress.deadline(waiter.began, waiter.timeout_s)

    async def run(self) -> Never:
        """Wake the calls whose deadline has passed, until cancelled."""
        while True:
            self._next_expiry = min(map(self._deadline, self._waiting.values()), default=inf)
            with trio.move_on_at(self._next_expiry):
                await self._expires_sooner.park()
            now = trio.current_time()
            for request_id in [one for one, waiter in self._waiting.items() if self._deadline(waiter) <= now]:
                self._abandon(request_id)
                self._wake(request_id, None)
