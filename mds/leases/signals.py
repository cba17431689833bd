"""Waiting without a task. A task costs the leader more than the recall for which it would wait.

:class:`Taskless` runs a coroutine from callbacks. Such a coroutine may await only a :class:`Signal`, or
:func:`in_task` for anything of trio. Both work in a task too, so each rule is written once.
"""

import threading
import types
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeAlias

import trio

from shoalfs.base.errors import DeadlineExceeded, ShoalError
from shoalfs.transport.rpc.reactor import Trigger

_CHECK_S: Final = 0.1

_Awaited: TypeAlias = "Signal | Callable[[], Awaitable[object]]"


class _Running(threading.local):
    is_taskless = False


_running: Final = _Running()


@types.coroutine
def _suspend(awaited: _Awaited) -> Generator[_Awaited, None, None]:
    yield awaited


class Signal:
    """As trio.Event. No waiter runs within :meth:`set`."""

    __slots__ = ("_is_set", "wakers")

    def __init__(self) -> None:
        self._is_set = False
        self.wakers: dict[object, Callable[[], None]] = {}

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        for wake in self.wakers.values():
            wake()
        self.wakers.clear()

    async def wait(self) -> None:
        if self._is_set:
            return
        if _running.is_taskless:
            await _suspend(self)
            return
        event = trio.Event()
        self.wakers[event] = event.set
        try:
            await event.wait()
        finally:
            self.wakers.pop(event, None)


async def in_task(function: Callable[[], Awaitable[object]]) -> None:
    await (_suspend(function) if _running.is_taskless else function())


@dataclass(slots=True, eq=False)
class _Request:
    coroutine: Coroutine[Any, Any, Any]
    done: Callable[[Any], None]
    is_wanted: Callable[[], bool]
    awaited: Signal | trio.CancelScope | None = None
    error: ShoalError | None = None


class Taskless:
    """:meth:`run` must be running."""

    def __init__(self) -> None:
        self._waiting: dict[_Request, None] = {}
        self._ready: deque[_Request] = deque()
        self._trigger = Trigger(self._resume)
        self._has_some = trio.Event()

    async def run(self) -> None:
        try:
            async with trio.open_nursery() as self._nursery:
                self._nursery.start_soon(self._trigger.run)
                while True:
                    await self._has_some.wait()
                    await trio.sleep(_CHECK_S)
                    for request in [one for one in self._waiting if not one.is_wanted()]:
                        self._cancel(request)
                    if not self._waiting:
                        self._has_some = trio.Event()
        finally:
            for request in self._waiting:
                request.coroutine.close()

    def start(
        self, coroutine: Coroutine[Any, Any, Any], done: Callable[[Any], None], is_wanted: Callable[[], bool]
    ) -> None:
        """``done`` gets its result or its ShoalError. Once ``is_wanted`` is False, it is closed where it waits."""
        self._step(_Request(coroutine, done, is_wanted))

    def _step(self, request: _Request) -> None:
        error, request.error, result = request.error, None, None
        _running.is_taskless, awaited = True, None
        try:
            awaited = request.coroutine.send(None) if error is None else request.coroutine.throw(error)
        except StopIteration as stop:
            result = stop.value
        except ShoalError as raised:
            result = raised
        finally:
            _running.is_taskless = False
        if awaited is None:
            self._waiting.pop(request, None)
            request.done(result)
            return
        self._waiting[request] = None
        self._has_some.set()
        if isinstance(awaited, Signal):
            awaited.wakers[request] = partial(self._wake, request)
            request.awaited = awaited
        else:
            request.awaited = scope = trio.CancelScope()
            self._nursery.start_soon(self._await, request, awaited, scope)

    async def _await(
        self, request: _Request, function: Callable[[], Awaitable[object]], scope: trio.CancelScope
    ) -> None:
        with scope:
            try:
                await function()
            except ShoalError as error:
                request.error = error
            self._go_on(request)

    def _wake(self, request: _Request) -> None:
        self._ready.append(request)
        self._trigger.fire()

    def _resume(self) -> None:
        for _ in range(len(self._ready)):
            self._go_on(self._ready.popleft())

    def _go_on(self, request: _Request) -> None:
        if request in self._waiting:
            (self._step if request.is_wanted() else self._cancel)(request)

    def _cancel(self, request: _Request) -> None:
        del self._waiting[request]
        if isinstance(request.awaited, Signal):
            request.awaited.wakers.pop(request, None)
        elif request.awaited is not None:
            request.awaited.cancel()
        request.coroutine.close()
        request.done(DeadlineExceeded("the request has waited too long for another client"))
