"""RequestWaiter: waits for the next FUSE request at low cost.

pyfuse3's own loop takes a lock and registers the descriptor with the event loop for every request: about 14 of the 21
microseconds that a small request costs. Here one worker at a time is the **reader**. It calls ``poll(0)`` first, and
waits in the event loop only if there is no request. While its handler runs to the end without suspending, it stays the
reader, so a busy mount answers request after request without a task switch. When a handler suspends, a trio instrument
sees it, and a parked worker becomes the reader, or a new one. When that handler has ended, its worker takes requests
that come at once, and the reader sleeps on: so a program whose calls wait for servers, one after the other, keeps one
worker.

The native extension receives the requests (fs/native/core/serve.h). Those that it can answer itself
never get here. While trio is idle, the extension waits for the kernel and for trio's events in one system call, so such
an answer does not cost a turn of the event loop either. Nor does a request for Python, if no other task can run: then
the reader waits in the same way, without returning to the event loop. So does a task that waits for a server's reply.

:func:`install` uses private names of pyfuse3, which libraries.py checks; therefore pyproject.toml pins the exact
version. One rule: a worker for which ``wait`` returns True must receive exactly one request next.
"""

import os
import select
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

import trio

from shoalfs.fs.fuse.binding import pyfuse3
from shoalfs.fs.native.interface import Shim
from shoalfs.transport.rpc import reactor

_WORKERS_MAX: Final = 4096  # requests in progress; in an outage all wait, and others must pass them
_FAIRNESS: Final = 64  # requests after which other tasks get a turn even if more requests wait
_UNABLE: Final = -1  # results of the native extension's serve(), besides 0 and 1
_WAITING: Final = 1
_MORE: Final = 2
_TURNS_MAX: Final = 16  # of the event loop, after make_way(); a call to a server takes several
# A call to a server takes several turns, so a full batch of requests in each would add milliseconds to it.
_BETWEEN_TURNS: Final = 4  # requests that are answered while other tasks can run
_BUSY_TURNS: Final = 8  # of those tasks, after which a full batch is answered
_LINGER_S_MAX: Final = 1.0
_SLEEPS_MAX: Final = 16  # of callers in one turn: replies that are there at once would hide trio's other events


class Source(Protocol):
    """A source of requests."""

    def is_there(self) -> bool | None:
        """True: there is a request, which the caller must receive. None: other tasks should get a turn first."""
        ...

    def has_received(self) -> bool:
        """Whether a request was taken from the kernel already: a worker has to receive and answer it."""
        ...

    async def wait(self) -> None:
        """Returns when :meth:`is_there` should be called again. Raises trio.ClosedResourceError when the session has
        ended."""
        ...

    def rouse(self) -> None:
        """The session has ended: let :meth:`wait` return."""


class CompiledPart(trio.abc.Instrument):
    """The native extension, which answers what it can. Until it has seen the session begin, libfuse reads ``fd``."""

    def __init__(self, shim: Shim, fd: int) -> None:
        self._shim = shim
        self._fd = fd
        self._poll = select.poll()
        self._poll.register(fd, select.POLLIN)
        # Readable when there is a request for Python while trio sleeps.
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        # Private in trio; pyproject.toml allows only releases that have these here.
        runner = trio._core._run.GLOBAL_RUN_CONTEXT.runner
        self._events: int = runner.io_manager._epoll.fileno()
        self._next_deadline = runner.deadlines.next_deadline
        self._now_s = runner.clock.current_time
        self._runnable: set[trio.lowlevel.Task] = set()  # trio's own queue lacks those of the present turn
        self._able = False
        self._turns = 0
        self._busy_turns = 0  # in a row
        self._sleeps = 0

    def make_way(self) -> None:
        """Let other tasks run until all wait, before the next request."""
        self._turns = _TURNS_MAX

    def is_there(self) -> bool | None:
        if self._turns:
            self._turns = self._turns - 1 if self._runnable or self._turns == _TURNS_MAX else 0
            if self._turns:
                return None
        outcome = self._shim.serve(_BETWEEN_TURNS if self._runnable else _FAIRNESS)
        self._able = outcome != _UNABLE
        if not self._able:
            return bool(self._poll.poll(0))
        if outcome or self._runnable:
            return None if outcome == _MORE else bool(outcome)
        return self._shim.linger(self._events, min(self._next_deadline() - self._now_s(), _LINGER_S_MAX))

    def sleep(self) -> bool:
        """As :attr:`Reactor.sleep`. The extension answers what it can meanwhile."""
        if self._runnable or not self._able or self._sleeps == _SLEEPS_MAX:
            return False
        self._sleeps += 1
        left_s = self._next_deadline() - self._now_s()
        return left_s > 0 and not self._shim.linger(self._events, min(left_s, _LINGER_S_MAX))

    def has_received(self) -> bool:
        return self._able and self._shim.serve(0) == _WAITING

    async def wait(self) -> None:
        await trio.lowlevel.wait_readable(self._wake if self._able else self._fd)

    def rouse(self) -> None:
        os.eventfd_write(self._wake, 1)

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        self._runnable.add(task)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._runnable.discard(task)

    def before_io_wait(self, timeout: float) -> None:
        """Trio is about to sleep, or to begin another turn."""
        self._sleeps = 0
        self._busy_turns = self._busy_turns + 1 if timeout <= 0 else 0
        if self._able and self._busy_turns % _BUSY_TURNS == 0:
            self._shim.idle(self._events, self._wake, timeout)

    def after_run(self) -> None:
        os.close(self._wake)


class _HandOver(trio.abc.Instrument):
    """Makes the next worker the reader when the reader's handler suspends or ends."""

    def __init__(self, waiter: "RequestWaiter") -> None:
        self._waiter = waiter

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if task is self._waiter.reader and self._waiter.handling:
            self._waiter.give_way()

    def task_exited(self, task: trio.lowlevel.Task) -> None:
        self._waiter.exited(task)


class RequestWaiter:
    """Decides which worker reads the next request. ``start_worker`` starts another one in the nursery of the first."""

    def __init__(self, source: Source, start_worker: Callable[[trio.Nursery], None]) -> None:
        self._source = source
        self._start_worker = start_worker
        self._nursery: trio.Nursery | None = None  # of the workers
        self._startable = _WORKERS_MAX - 1
        self._parked: list[trio.lowlevel.Task] = []  # the last one goes first: its memory is in the processor's cache
        self._served = 0
        self._closed = False
        self.ended = trio.Event()  # the session has ended; handlers may still run
        # The worker that reads. Invariant: at most one; None only between a hand-over and the next worker's turn.
        self.reader: trio.lowlevel.Task | None = None
        # True while the reader is in a handler, False while it waits for a request.
        self.handling = False
        self._handler: Callable[[], Awaitable[None]] | None = None

    def make_way(self) -> None:
        """Many requests were answered in one step of the reader."""
        if isinstance(self._source, CompiledPart):
            self._source.make_way()

    def run_next(self, handler: Callable[[], Awaitable[None]]) -> None:
        """The worker that has just received a request which pyfuse3 does not handle runs this before it waits again."""
        assert self._handler is None
        self._handler = handler

    async def wait(self) -> bool:
        """Called by each worker before it receives. Returns True if there is a request for it, False if it has to stop.

        Cancelled: another worker becomes the reader. But a request that was received already is handled first, in a
        handler that is cancelled too, and answers with an error.
        """
        if (handler := self._handler) is not None:
            self._handler = None
            await handler()
        me = trio.lowlevel.current_task()
        has_suspended = self.reader is not me
        if has_suspended:
            if self.reader is not None and await self._takes_another():
                return True
            while self.reader is not None and not self._closed:
                await self._park(me)
            self.reader, self._nursery = me, me.parent_nursery
        self.handling = False
        try:
            if has_suspended:
                await trio.lowlevel.checkpoint_if_cancelled()
            ready = await self._readable()
        except BaseException as error:
            if not isinstance(error, trio.Cancelled) or not self._source.has_received():
                self._startable = 0
                self.give_way()
                raise
            ready = True
        if not ready:
            self._closed = True
            self._wake_all()
            return False
        self.handling = True
        return True

    async def _takes_another(self) -> bool:
        """Whether there is a request for a worker that is not the reader."""
        await trio.lowlevel.checkpoint_if_cancelled()
        self._served += 1
        return self._served % _FAIRNESS != 0 and not self._closed and bool(self._source.is_there())

    async def _readable(self) -> bool:
        self._served += 1
        if self._served % _FAIRNESS == 0:
            await trio.lowlevel.checkpoint()
        while not self._closed:
            there = self._source.is_there()
            if there:
                return True
            if there is None:
                await trio.lowlevel.checkpoint()
                continue
            try:
                await self._source.wait()
            except trio.ClosedResourceError:  # pyfuse3.terminate()
                return False
        return False

    def give_way(self) -> None:
        """The reader cannot read now: another worker takes over."""
        self.reader, self.handling = None, False
        if self._parked:
            trio.lowlevel.reschedule(self._parked.pop())
        elif self._startable and self._nursery is not None:
            self._startable -= 1
            self._start_worker(self._nursery)

    def exited(self, task: trio.lowlevel.Task) -> None:
        """Workers end only with the session, and then all have to."""
        if self._nursery is not None and task.parent_nursery is self._nursery:
            self._startable = 0
            self._source.rouse()
            self.ended.set()

    def _wake_all(self) -> None:
        self.reader = None
        while self._parked:
            trio.lowlevel.reschedule(self._parked.pop())

    async def _park(self, me: trio.lowlevel.Task) -> None:
        self._parked.append(me)

        def abort(_: object) -> trio.lowlevel.Abort:
            self._parked.remove(me)
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)


def install(fd: int, shim: Shim) -> RequestWaiter:
    """Replace the function with which pyfuse3 waits. Call this inside trio, after ``pyfuse3.init``, with the session's
    descriptor; then ``pyfuse3.main(max_tasks=1)``, because further workers are started here."""
    work = vars(pyfuse3)["_session_loop"]
    source = CompiledPart(shim, fd)
    trio.lowlevel.add_instrument(source)
    reactor.current().sleep = source.sleep
    waiter = RequestWaiter(source, lambda nursery: nursery.start_soon(work, nursery, 1, 0))
    trio.lowlevel.add_instrument(_HandOver(waiter))
    vars(pyfuse3)["_wait_fuse_readable"] = waiter.wait
    return waiter
