"""Runs the callbacks of all sockets and triggers of one trio run, without a task for each.

In one *round* the native poller receives from all sockets, their connections act on the frames, fired triggers run, and
the poller sends all output. One system task starts the rounds. Callbacks must not wait; what one raises goes to the
task that owns it.
"""

import select
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context
from functools import cached_property
from typing import Final, Never

import trio

from shoalfs.base.machine_processors import processors
from shoalfs.base.private_names import require
from shoalfs.transport.native import payloads
from shoalfs.transport.native.sockets import Poller

PROCESSORS_PER_CREW_THREAD: Final = 4
TRIGGERS_MAX: Final = 64  # in a row; a trigger that keeps firing then waits for a turn of trio

_FLUSH_S: Final = 0.002  # in a long round, replies wait no longer for the requests of other connections
_LINGER_S_MAX: Final = 1.0
_OF_RUNNER: Final = ("io_manager._epoll.fileno", "deadlines.next_deadline")


class Reactor:
    """``callbacks``, by descriptor, get the poller's news. They must not raise."""

    def __init__(self) -> None:
        self.callbacks: dict[int, Callable[[int], None]] = {}
        self.fired: deque[Trigger] = deque()
        self.is_busy = False  # it will look at ``fired`` before trio runs again
        self._idle: _IdleTrio | None = None
        # For :meth:`run_until`: sleeps until trio would wake up. False: the process has other things to do.
        self.sleep: Callable[[], bool] = bool
        self._context = Context()  # tasks that callbacks start must not inherit the variables of a waiting one

    @cached_property
    def poller(self) -> Poller:
        """Simulations never need one. Raises OSError."""
        poller = payloads.extension().Poller(payloads.JOBS_MAX, processors() // PROCESSORS_PER_CREW_THREAD)
        trio.lowlevel.spawn_system_task(self._run, poller)
        return poller

    @property
    def fd(self) -> int:
        """Readable when a round has work."""
        return self.poller.fd

    def linger(self) -> None:
        """From now on wait for the next round without returning to trio, until that has something to do. This needs
        the real clock. Raises UserError."""
        self._idle = _IdleTrio(self.fd)
        trio.lowlevel.add_instrument(self._idle)

    def run_until(self, is_done: Callable[[], object]) -> None:
        """For a task that is about to park until a callback has run: run rounds in its step, for as long as nothing
        else happens. So a lone caller gets its answer without a turn of trio."""
        while not is_done() and self.sleep() and self._context.run(self.run_round):
            pass

    def run_round(self) -> bool:
        """Never waits. Callbacks must not call it. Returns whether there were any."""
        assert not self.is_busy
        poller, self.is_busy = self.poller, True
        try:
            flush_at = time.monotonic() + _FLUSH_S
            for fd, news in (all_news := poller.begin_round()):
                if time.monotonic() > flush_at:
                    poller.flush()
                    flush_at = time.monotonic() + _FLUSH_S
                self.callbacks[fd](news)
            if self.fired:
                self.run_fired()
        finally:
            self.is_busy = False
            poller.end_round()
        return bool(all_news)

    def run_fired(self) -> None:
        fired, self.is_busy = self.fired, True
        try:
            for _ in range(TRIGGERS_MAX):
                if not fired:
                    break
                fired.popleft().call()
        finally:
            self.is_busy = False
            while fired:
                fired.popleft().wake()

    async def _run(self, poller: Poller) -> Never:
        try:
            while True:
                await trio.lowlevel.wait_readable(poller.fd)
                self.run_round()
                while self._idle is not None and self._idle.wait():
                    self.run_round()
        finally:
            poller.close()


_current: Final = trio.lowlevel.RunVar[Reactor]("reactor")


def current() -> Reactor:
    """That of this trio run."""
    try:
        return _current.get()
    except LookupError:
        _current.set(made := Reactor())
        return made


class _IdleTrio(trio.abc.Instrument):
    """Waits for ``fd`` in trio's place, so that no task, timer or descriptor of trio is late by more than a round."""

    def __init__(self, fd: int) -> None:
        # pyproject.toml allows only releases that have these.
        require(f"trio {trio.__version__}", trio, *(f"_core._run.GLOBAL_RUN_CONTEXT.runner.{n}" for n in _OF_RUNNER))
        runner = trio._core._run.GLOBAL_RUN_CONTEXT.runner
        self._next_deadline = runner.deadlines.next_deadline
        self._now = trio.lowlevel.current_clock().current_time
        self._runnable: set[trio.lowlevel.Task] = set()  # trio's own queue lacks those of the present turn
        self._only_fd = [(fd, select.POLLIN)]
        self._both = select.poll()
        self._both.register(fd, select.POLLIN)
        self._both.register(runner.io_manager._epoll.fileno(), select.POLLIN)

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        self._runnable.add(task)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._runnable.discard(task)

    def wait(self) -> bool:
        """True: ``fd`` is readable, and trio has nothing to do."""
        if self._runnable or (left_s := self._next_deadline() - self._now()) <= 0:
            return False
        return self._both.poll(1000 * min(left_s, _LINGER_S_MAX)) == self._only_fd


class Trigger:
    """Calls ``callback`` after :meth:`fire`, and whenever ``fd`` is readable, while a task is in :meth:`run`."""

    def __init__(self, callback: Callable[[], None], fd: int = -1) -> None:
        self._callback = callback
        self._fd = fd
        self._reactor: Reactor | None = None  # while it runs
        self._is_fired = False
        self._failure: Exception | None = None
        self._owner = trio.lowlevel.ParkingLot()

    def fire(self) -> None:
        """Have it called once at the end of the present round; outside of one, in trio's next turn."""
        if self._is_fired:
            return
        self._is_fired = True
        if self._reactor is not None and self._reactor.is_busy:
            self._reactor.fired.append(self)
        else:
            self.wake()

    def call(self) -> None:
        """For the reactor, as is :meth:`wake`."""
        self._is_fired = False
        if self._failure is not None:
            return
        try:
            self._callback()
        except Exception as error:
            self._failure = error
            self.wake()

    def wake(self) -> None:
        self._owner.unpark()

    async def run(self) -> Never:
        """Raises what the callback raises."""
        reactor = current()
        if self._fd >= 0:
            reactor.poller.watch(self._fd, True)
            reactor.callbacks[self._fd] = lambda _: self.fire()
        self._reactor = reactor
        try:
            while True:
                if self._is_fired:
                    await trio.lowlevel.checkpoint()
                else:
                    await self._owner.park()
                if self._is_fired:
                    reactor.fired.append(self)
                    reactor.run_fired()
                if self._failure is not None:
                    raise self._failure
        except trio.Cancelled:
            if self._failure is not None:
                raise self._failure from self._failure.__cause__
            raise
        finally:
            self._reactor = None
            if self._fd >= 0:
                del reactor.callbacks[self._fd]
                reactor.poller.watch(self._fd, False)
