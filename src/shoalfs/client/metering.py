"""Counts the calls of a Python client for the job of its process, and makes them wait under a limit."""

import functools
from collections.abc import Callable, Coroutine
from time import perf_counter
from typing import Any, cast


def metered[F: Callable[..., Coroutine[Any, Any, Any]]](*, changes: int = 0) -> Callable[[F], F]:
    """Decorate a method so that its calls are counted and limited. Its class must have a ``_meter``."""

    def decorate(method: F) -> F:
        @functools.wraps(method)
        async def call(self: Any, *arguments: Any, **options: Any) -> Any:
            meter, began_s = self._meter, perf_counter()
            try:
                if changes:
                    await meter.use(changes=changes)
                return await method(self, *arguments, **options)
            finally:
                meter.calls += 1
                meter.waited_s += perf_counter() - began_s

        return cast("F", call)

    return decorate
