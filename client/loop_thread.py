"""LoopThread: a trio loop in a thread of its own, in which one client is connected, for callers in other threads."""

import contextvars
import threading
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from queue import SimpleQueue
from typing import Final, Generic, ParamSpec, TypeVar

import trio

P = ParamSpec("P")
T = TypeVar("T")
ClientT = TypeVar("ClientT")

_END_S: Final = 90.0  # what is written is committed for at most a minute, then the session is closed


class LoopThread(Generic[ClientT]):
    """``connect`` is entered in the loop, and left at the end. Raises what it raises."""

    def __init__(self, connect: Callable[[], AbstractAsyncContextManager[ClientT]]) -> None:
        self._connect = connect
        self._ended = trio.Event()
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

    def _run(self, started: "SimpleQueue[BaseException | None]") -> None:
        is_started = False

        async def serve() -> None:
            nonlocal is_started
            async with self._connect() as self.client:
                self._token = trio.lowlevel.current_trio_token()
                is_started = True
                started.put(None)
                await self._ended.wait()

        try:
            trio.run(serve)
        except BaseException as error:
            if is_started:
                raise  # the thread's exception hook tells it, and calls get ConnectionError from now on
            started.put(error)

    def call(self, function: "Callable[P, Awaitable[T]]", /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run an async function in the loop, and return its result. Raises ConnectionError if the loop has ended."""

        async def run() -> T:
            return await function(*args, **kwargs)

        try:
            return trio.from_thread.run(run, trio_token=self._token)
        except trio.RunFinishedError:
            raise ConnectionError("the client is closed") from None

    def end(self) -> None:
        """Leave the client's context, and wait for that."""
        try:
            self._token.run_sync_soon(self._ended.set)
        except trio.RunFinishedError:
            return
        self._thread.join(_END_S)
