"""The threads of a simulated machine, one for each trio task, and the seeded delays between their steps."""

import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio

_DELAYS_S = (0.0001, 0.0001, 0.001, 0.001, 0.004, 0.015, 0.06)


@dataclass(eq=False)
class Thread:
    number: int
    state: str = "S"  # as in /proc
    last_request: int = 0  # of those that it has waited for
    reads: int = 0  # calls that have returned
    inodes: set[int] = field(default_factory=set)  # to which its system call has references


class Scheduler:
    """``preemption``: the probability that a thread loses its processor between two steps."""

    def __init__(self, chance: random.Random, preemption: float) -> None:
        self._chance, self._preemption = chance, preemption
        self._of_task: dict[trio.lowlevel.Task, Thread] = {}
        self.threads: dict[int, Thread] = {}

    def current(self) -> Thread:
        task = trio.lowlevel.current_task()
        if task not in self._of_task:
            number = len(self.threads) + 1
            self._of_task[task] = self.threads[number] = Thread(number)
        return self._of_task[task]

    def delay_s(self) -> float:
        if self._chance.random() >= self._preemption:
            return 0.0
        return self._chance.choice(_DELAYS_S) * self._chance.uniform(0.5, 1.5)

    async def preempt(self) -> None:
        """No signal interrupts a thread here."""
        if delay_s := self.delay_s():
            with trio.CancelScope(shield=True):
                await trio.sleep(delay_s)


class Lock:
    """A page lock, or an inode's i_rwsem."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._waiting = trio.lowlevel.ParkingLot()
        self._readers = 0
        self.is_locked = False

    async def wait(self) -> None:
        """Returns in a step in which it is not locked exclusively."""
        await self._wait_while(lambda: self.is_locked)

    def unlock(self) -> None:
        self.is_locked = False
        self._waiting.unpark_all()

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        await self._wait_while(lambda: self.is_locked or self._readers > 0)
        self.is_locked = True
        try:
            yield
        finally:
            self.unlock()

    @asynccontextmanager
    async def shared(self) -> AsyncIterator[None]:
        await self.wait()
        self._readers += 1
        try:
            yield
        finally:
            self._readers -= 1
            self._waiting.unpark_all()

    async def _wait_while(self, is_taken: Callable[[], bool]) -> None:
        while is_taken():
            thread = self._scheduler.current()
            thread.state = "D"
            await self._waiting.park()
            thread.state = "R"
            await self._scheduler.preempt()
