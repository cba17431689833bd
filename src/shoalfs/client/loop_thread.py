"""LoopThread: a trio loop in a thread of its own, in which one client is connected, for callers in other threads."""

import contextvars
import logging
import math
import os
import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from queue import SimpleQueue
from typing import Final

import trio
from outcome import Error, Outcome, acapture

from shoalfs.transport.runner import Workers, is_cancelled

log = logging.getLogger("shoal.client")

_CLOSED: Final = "the client is closed"


class ClientClosed(ConnectionError):
    """The loop has ended, or cannot run any more."""


class LoopThread[ClientT]:
    """Runs a client in a trio loop of its own, and carries out calls from other threads.

    ``connect`` is entered in the loop, and left at the end. The constructor raises what that raises.
    """

    def __init__(self, connect: Callable[[], AbstractAsyncContextManager[ClientT]]) -> None:
        if sys.is_finalizing():  # a new thread would never run
            raise ConnectionError("cannot connect while the interpreter shuts down")
        self._connect = connect
        self._pid = os.getpid()
        # Bounded by the files that the garbage collector closes.
        self._jobs, self._queued = trio.open_memory_channel[Callable[[], Awaitable[object]]](math.inf)
        self._token: trio.lowlevel.TrioToken
        self._workers: Workers
        self._is_running = self._is_ending = False
        self.client: ClientT
        started: SimpleQueue[BaseException | None] = SimpleQueue()
        # An empty context: the caller's context variables are not those of the loop.
        self._thread = threading.Thread(
            target=contextvars.Context().run, args=(self._run, started), name="shoalfs", daemon=True
        )
        self._thread.start()
        error = started.get()
        if error is not None:
            raise error

    @property
    def is_inherited(self) -> bool:
        """Whether the loop runs in a process from which this one was forked."""
        return self._pid != os.getpid()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in the loop's thread, as finalizers do when that thread collects garbage."""
        return threading.current_thread() is self._thread

    @property
    def can_wait(self) -> bool:
        """Whether the loop goes on while the caller waits."""
        return self._is_running and not (self.is_current or sys.is_finalizing())

    def _run(self, started: SimpleQueue[BaseException | None]) -> None:
        is_started = False

        async def keep_workers(has_workers: trio.Event) -> None:
            async with trio.open_nursery() as nursery:
                self._workers = Workers(nursery)
                has_workers.set()
                await trio.sleep_forever()

        async def serve() -> None:
            nonlocal is_started
            trio.lowlevel.spawn_system_task(keep_workers, has_workers := trio.Event())  # calls outlast the client
            await has_workers.wait()
            try:
                async with self._connect() as self.client:
                    self._token = trio.lowlevel.current_trio_token()
                    is_started = self._is_running = True
                    started.put(None)
                    async for job in self._queued:
                        try:
                            await job()
                        except (OSError, ValueError) as error:
                            log.error("cannot write a file that the program did not close: %s", error)
                    self._is_ending = True
            finally:
                self._is_running = False

        try:
            trio.run(serve)
        except BaseException as error:
            if is_started:
                raise  # the thread's exception hook prints it, and calls get ConnectionError from now on
            started.put(error)

    def call[**P, T](self, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run an async function in the loop, and return its result. Raises ConnectionError if the loop does not run in
        this process."""
        if self.is_current:
            raise RuntimeError("the client's own thread cannot wait for the client")
        results: SimpleQueue[Outcome[T]] = SimpleQueue()
        self._hand_over(partial(function, *args, **kwargs), results.put)
        return results.get().unwrap()

    def begin(self, function: Callable[[], Awaitable[object]]) -> None:
        """As :meth:`call`, but do not wait. Later calls begin after it, and its failure is logged."""
        self._hand_over(function, _log_failure)

    def _hand_over[T](self, function: Callable[[], Awaitable[T]], on_end: Callable[[Outcome[T]], None]) -> None:
        """A call that need not wait takes one turn of the loop, and unlike with trio.from_thread no new task."""
        if self.is_inherited:
            raise ConnectionError("this listing began in the parent process: begin it again after fork")
        if sys.is_finalizing():  # the loop's thread is frozen
            raise ClientClosed("the client is closed: the interpreter shuts down")
        try:
            self._token.run_sync_soon(self._start, function, on_end)
        except trio.RunFinishedError:
            raise ClientClosed(_CLOSED) from None

    def _start[T](self, function: Callable[[], Awaitable[T]], on_end: Callable[[Outcome[T]], None]) -> None:
        if self._is_running:
            self._workers.start(self._run_call(function, on_end))
        else:
            on_end(Error(ClientClosed(_CLOSED)))

    async def _run_call[T](self, function: Callable[[], Awaitable[T]], on_end: Callable[[Outcome[T]], None]) -> None:
        """While the client ends, a call may meet a part of it that has ended, such as a nursery."""
        result = await acapture(function)
        if isinstance(result, Error) and (
            is_cancelled() or (self._is_ending and not isinstance(result.error, OSError | ValueError))
        ):
            result = Error(ClientClosed(_CLOSED))
        on_end(result)

    def call_or_cancel[T](self, function: Callable[[], Awaitable[T]]) -> T:
        """As :meth:`call`, for a function that writes to the caller's memory. If a signal's handler raises, as for
        Ctrl-C, that memory may be freed next. So the function is cancelled, and the exception waits for its end."""
        scope, running, results = trio.CancelScope(), threading.RLock(), []

        async def run() -> None:
            if running.acquire(blocking=False):
                try:
                    with scope:
                        results.append(await function())
                finally:
                    running.release()

        try:
            self.call(run)
        except BaseException:
            while not running.acquire(blocking=False):
                with suppress(BaseException):  # of further signals
                    self._token.run_sync_soon(scope.cancel)
                    running.acquire()
            raise
        return results[0]

    def call_later(self, job: Callable[[], Awaitable[object]]) -> None:
        """Run ``job`` in the loop, after earlier jobs and before the end. Its failure is logged."""

        def enqueue() -> None:
            try:
                self._jobs.send_nowait(job)
            except trio.ClosedResourceError:
                log.error("cannot write a file that the program did not close: the client is closed")

        self._token.run_sync_soon(enqueue)

    def end(self) -> None:
        """Leave the client's context, and wait for that: its last commit ends only when it makes no progress."""
        if self.is_inherited:
            return
        try:
            self._token.run_sync_soon(self._jobs.close)
        except trio.RunFinishedError:
            return
        if not self.is_current and not sys.is_finalizing():
            self._thread.join()


def _log_failure(result: Outcome[object]) -> None:
    if isinstance(result, Error) and not isinstance(result.error, ClientClosed):
        log.error("a call that the program does not wait for has failed: %r", result.error)
