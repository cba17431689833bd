"""LoopThread: a trio loop in a thread of its own, in which one client is connected, for callers in other threads."""

import contextvars
import logging
import math
import os
import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from queue import SimpleQueue

import trio

log = logging.getLogger("shoal.client")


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

    def _run(self, started: SimpleQueue[BaseException | None]) -> None:
        is_started = False

        async def serve() -> None:
            nonlocal is_started
            async with self._connect() as self.client:
                self._token = trio.lowlevel.current_trio_token()
                is_started = True
                started.put(None)
                async for job in self._queued:
                    try:
                        await job()
                    except (OSError, ValueError) as error:
                        log.error("cannot write a file that the program did not close: %s", error)

        try:
            trio.run(serve)
        except BaseException as error:
            if is_started:
                raise  # the thread's exception hook prints it, and calls get ConnectionError from now on
            started.put(error)

    def call[**P, T](self, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run an async function in the loop, and return its result. Raises ConnectionError if the loop does not run in
        this process."""

        async def run() -> T:
            return await function(*args, **kwargs)

        if self.is_inherited:
            raise ConnectionError("this listing began in the parent process: begin it again after fork")
        if sys.is_finalizing():  # the loop's thread is frozen
            raise ClientClosed("the client is closed: the interpreter shuts down")
        try:
            return trio.from_thread.run(run, trio_token=self._token)
        except trio.RunFinishedError:
            raise ClientClosed("the client is closed") from None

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
