"""The tasks that wait for answers over one connection.

They share one timer, because a cancel scope for each costs a tenth of a call.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Never

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.transport.wire.session import Answered


@dataclass(slots=True)
class _Waiter:
    """A task that is parked until its call is answered."""

    task: trio.lowlevel.Task
    deadline: float
    answer: Answered | None = None  # set before the task is woken; None then: the deadline has passed


class Waiters:
    """``abandon`` gets the id of each request whose caller stops waiting."""

    def __init__(self, abandon: Callable[[int], None]) -> None:
        self._abandon = abandon
        self._waiting: dict[int, _Waiter] = {}  # by request id
        self._next_expiry = inf  # when the timer fires; no deadline in _waiting is earlier
        self._expires_sooner = trio.lowlevel.ParkingLot()

    async def answer_to(self, request_id: int, deadline: float) -> Answered | None:
        """Park this task until its answer comes. Returns None when the deadline has passed."""

        def abort(_: object) -> trio.lowlevel.Abort:
            del self._waiting[request_id]
            self._abandon(request_id)
            return trio.lowlevel.Abort.SUCCEEDED

        waiter = self._waiting[request_id] = _Waiter(trio.lowlevel.current_task(), deadline)
        if deadline < self._next_expiry:
            self._expires_sooner.unpark()
        await trio.lowlevel.wait_task_rescheduled(abort)
        return waiter.answer

    def wake(self, request_id: int, answer: Answered | None) -> None:
        waiter = self._waiting.pop(request_id)
        waiter.answer = answer
        trio.lowlevel.reschedule(waiter.task)

    def end(self, error: ShoalError) -> None:
        """No answer will come: all callers get ``error``."""
        for request_id in list(self._waiting):
            self.wake(request_id, Answered(request_id, error, memoryview(b"")))

    async def run(self) -> Never:
        """Wake the calls whose deadline has passed, until cancelled."""
        while True:
            self._next_expiry = min((waiter.deadline for waiter in self._waiting.values()), default=inf)
            with trio.move_on_at(self._next_expiry):
                await self._expires_sooner.park()
            now = trio.current_time()
            for request_id in [one for one, waiter in self._waiting.items() if waiter.deadline <= now]:
                self._abandon(request_id)
                self.wake(request_id, None)
