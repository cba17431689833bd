"""Run several calls concurrently, and collect their results and errors when all have ended."""

from collections.abc import Awaitable, Callable, Sequence

import trio

from shoalfs.base.errors import ShoalError


async def settle_all[T](calls: Sequence[Callable[[], Awaitable[T]]], at_a_time: int = 0) -> list[T | ShoalError]:
    """Run all ``calls`` concurrently. Returns the result of each, or the ShoalError it raised, in their order.

    An error of one call does not affect the others. ``at_a_time`` bounds how many run at once; without it the caller
    has to bound the number of calls. Cancelling this cancels all calls.
    """
    if len(calls) <= 1:
        return [await _settled(calls[0])] if calls else []
    results: dict[int, T | ShoalError] = {}
    left = iter(range(len(calls)))

    async def work() -> None:
        for index in left:
            await run(index)

    async def run(index: int) -> None:
        results[index] = await _settled(calls[index])

    async with trio.open_nursery() as nursery:
        if 0 < at_a_time < len(calls):
            for _ in range(at_a_time):
                nursery.start_soon(work)
        else:
            for index in left:
                nursery.start_soon(run, index)
    return [results[index] for index in range(len(calls))]


async def _settled[T](call: Callable[[], Awaitable[T]]) -> T | ShoalError:
    try:
        return await call()
    except ShoalError as error:
        return error


async def all_of[T](calls: Sequence[Callable[[], Awaitable[T]]], at_a_time: int = 0) -> list[T]:
    """As :func:`settle_all`, but raise the first error, in the order of ``calls``, once all have ended."""
    if len(calls) == 1:
        return [await calls[0]()]
    results: list[T] = []
    for result in await settle_all(calls, at_a_time):
        if isinstance(result, ShoalError):
            raise result
        results.append(result)
    return results
