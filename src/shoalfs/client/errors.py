"""Turns errors of the filesystem into those that Python programs know: OSError and its subclasses."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial

import trio

from shoalfs.base.errors import ShoalError, leaves
from shoalfs.client.paths import Path
from shoalfs.fs.base.gather import all_of


def as_os_error(error: ShoalError, path: Path | None = None, second: Path | None = None) -> OSError:
    """Return the fitting OSError, such as FileNotFoundError, with errno, text and the paths."""
    if path is None:
        return OSError(error.errno, str(error))
    return OSError(error.errno, str(error), path, None, second)


class os_errors:  # noqa: N801 - used like contextlib.suppress; as a generator it costs as much as a cached lookup
    """Raise ShoalErrors of the block as OSErrors."""

    __slots__ = ("_path", "_second")

    def __init__(self, path: Path | None = None, second: Path | None = None) -> None:
        self._path = path
        self._second = second

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, at: object) -> None:
        if isinstance(error, ShoalError):
            raise as_os_error(error, self._path, self._second) from error


async def try_each[A, T](
    call: Callable[[A], Awaitable[T]], items: Iterable[A], at_a_time: int = 32
) -> list[T | OSError]:
    """Call concurrently for all items. Returns the result or the error of each, in their order."""

    async def one(item: A) -> T | OSError:
        try:
            with os_errors():
                return await call(item)
        except OSError as error:
            return error

    return await all_of([partial(one, item) for item in items], at_a_time)


async def do_each[A, T](call: Callable[[A], Awaitable[T]], items: Iterable[A], at_a_time: int = 32) -> list[T]:
    """As :func:`try_each`, but raises the first error, once all calls have ended."""
    results: list[T] = []
    for result in await try_each(call, items, at_a_time):
        if isinstance(result, OSError):
            raise result
        results.append(result)
    return results


@asynccontextmanager
async def ungrouped[T](manager: AbstractAsyncContextManager[T]) -> AsyncIterator[T]:
    """Enter ``manager``, which has tasks of its own, in a task beside the block.

    Errors of the block, and a single one of the manager, are raised as they are, and not in exception groups. If the
    block is cancelled, the manager is left in order afterwards: its connections still work while it ends.
    """
    raised: BaseException | None = None
    ended = trio.Event()

    async def hold(task_status: trio.TaskStatus[T]) -> None:
        with trio.CancelScope() as scope:
            async with manager as value:
                scope.shield = True
                task_status.started(value)
                await ended.wait()

    try:
        async with trio.open_nursery() as nursery:
            value: T = await nursery.start(hold)
            try:
                yield value
            except BaseException as error:
                raised = error
            finally:
                ended.set()
    except BaseExceptionGroup as group:
        found = [leaf for leaf in leaves(group) if not isinstance(leaf, trio.Cancelled)]
        if len(found) != 1:
            raise
        raise found[0] from None
    if raised is not None:
        raise raised
