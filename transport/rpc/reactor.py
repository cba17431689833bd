"""Runs the callbacks of all sockets and triggers of one trio run, without a task for each.

In one round (`transport/runner.py`) the native poller receives from all sockets, their connections act on the frames,
woken requests and fired triggers run, and the poller sends all output. One system task starts the rounds. Callbacks
must not wait; what one raises goes to the task that owns it.
"""

import os
import select
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from typing import Final, Never

import trio

from shoalfs.base.machine_processors import processors
from shoalfs.transport.native import payloads
from shoalfs.transport.native.sockets import Poller
from shoalfs.transport.runner import IdleTrio, Parked, call_last, park, run_round, wake
from shoalfs.transport.waiting import Bell

PROCESSORS_PER_CREW_THREAD: Final = 4

_FLUSH_S: Final = 0.002  # in a long round, replies wait no longer for the requests of other connections


class Mailbox:
    """Brings the results of other threads into a round. It lasts as long as one of them has it."""

    def __init__(self) -> None:
        self.fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._posted: deque[tuple[Callable[..., None], tuple[object, ...]]] = deque()
        weakref.finalize(self, os.close, self.fd).atexit = False

    def post(self, callback: Callable[..., None], *arguments: object) -> None:
        """Have the loop call ``callback``, which must not raise. Any thread may call this."""
        self._posted.append((callback, arguments))
        os.eventfd_write(self.fd, 1)

    def deliver(self, _news: int) -> None:
        os.eventfd_read(self.fd)
        for _ in range(len(self._posted)):
            callback, arguments = self._posted.popleft()
            callback(*arguments)


class Reactor:
    """Runs the callbacks of all sockets and triggers of one trio run.

    ``callbacks``, by descriptor, get the poller's news. They must not raise.
    """

    def __init__(self) -> None:
        self.callbacks: dict[int, Callable[[int], None]] = {}
        self._idle: IdleTrio | None = None

    @cached_property
    def poller(self) -> Poller:
        """Simulations never need one. Raises OSError."""
        poller = payloads.extension().Poller(payloads.JOBS_MAX, processors() // PROCESSORS_PER_CREW_THREAD)
        trio.lowlevel.spawn_system_task(self._run, poller)
        return poller

    @cached_property
    def mailbox(self) -> Mailbox:
        """Make a mailbox by which threads reach this loop. Raises OSError."""
        self.poller.watch((mailbox := Mailbox()).fd, True)
        self.callbacks[mailbox.fd] = mailbox.deliver
        return mailbox

    @property
    def fd(self) -> int:
        """Readable when a round has work."""
        return self.poller.fd

    def linger(self) -> None:
        """Wait for each next round without returning to trio, until that has something to do.

        This needs the real clock.
        """
        self._idle = IdleTrio.current()

    def run_round(self) -> bool:
        """Run the callbacks of all sockets with news, without waiting. Returns whether there were any.

        Callbacks must not call this.
        """
        poller = self.poller
        try:
            if all_news := poller.begin_round():
                run_round(self._deliver, all_news)
        finally:
            poller.end_round()
        return bool(all_news)

    def _deliver(self, all_news: list[tuple[int, int]]) -> None:
        flush_at = time.monotonic() + _FLUSH_S
        for fd, news in all_news:
            if time.monotonic() > flush_at:
                self.poller.flush()
                flush_at = time.monotonic() + _FLUSH_S
            self.callbacks[fd](news)

    async def _run(self, poller: Poller) -> Never:
        try:
            while self._idle is None:
                await trio.lowlevel.wait_readable(poller.fd)
                self.run_round()
            with self._idle.keeping_time():
                await self._linger(self._idle)
        finally:
            poller.close()

    async def _linger(self, idle: IdleTrio) -> Never:
        both = select.poll()
        both.register(*(for_round := (self.fd, select.POLLIN)))
        both.register(*(for_trio := (idle.fd, select.POLLIN)))
        while True:
            ready = both.poll(1000 * (left_s := idle.left_s()))
            if for_round in ready:
                self.run_round()
            if for_trio in ready or not left_s or idle.runnable:
                await trio.lowlevel.checkpoint()


_current: Final = trio.lowlevel.RunVar[Reactor]("reactor")


def current() -> Reactor:
    """Return the reactor of this trio run."""
    try:
        return _current.get()
    except LookupError:
        _current.set(made := Reactor())
        return made


@contextmanager
def event_bell() -> Iterator[tuple[int, Bell]]:
    """An eventfd for native code, and the bell that a write to it rings. Raises OSError."""
    reactor, bell, fd = current(), Bell(), os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def written(_news: int) -> None:
        os.eventfd_read(fd)
        bell.ring()

    with ExitStack() as stack:
        stack.callback(os.close, fd)
        reactor.poller.watch(fd, True)
        stack.callback(reactor.poller.watch, fd, False)
        reactor.callbacks[fd] = written
        stack.callback(reactor.callbacks.pop, fd)
        yield fd, bell


class Trigger:
    """Calls ``callback`` after :meth:`fire`, and whenever ``fd`` is readable, while a task is in :meth:`run`."""

    def __init__(self, callback: Callable[[], None], fd: int = -1) -> None:
        self._callback = callback
        self._fd = fd
        self._is_running = False
        self._is_fired = False
        self._failure: Exception | None = None
        self._owner: Parked = {}

    def fire(self, _news: int = 0) -> None:
        """Have it called once at the end of the present round; outside of one, in trio's next turn."""
        if self._is_fired:
            return
        self._is_fired = True
        if self._is_running and not call_last(self._call):
            wake(self._owner)

    def _call(self) -> None:
        self._is_fired = False
        if self._failure is not None:
            return
        try:
            self._callback()
        except Exception as error:
            self._failure = error
            wake(self._owner)

    async def run(self) -> Never:
        """Call the callback whenever the trigger has fired. Raises what the callback raises."""
        reactor = current()
        if self._fd >= 0:
            reactor.poller.watch(self._fd, True)
            reactor.callbacks[self._fd] = self.fire
        self._is_running = True
        try:
            while True:
                if self._is_fired:
                    await trio.lowlevel.checkpoint()
                else:
                    await park(self._owner)
                if self._is_fired and self._failure is None:
                    run_round(self._call)
                if self._failure is not None:
                    raise self._failure
        except trio.Cancelled:
            if self._failure is not None:
                raise self._failure from self._failure.__cause__
            raise
        finally:
            self._is_running = False
            if self._fd >= 0:
                del reactor.callbacks[self._fd]
                reactor.poller.watch(self._fd, False)
