"""Processes that prepare by themselves, and begin their timed work at the same moment."""

import multiprocessing
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from multiprocessing.synchronize import Barrier
from typing import Any, Final

COUNTS: Final = {1: "1 process", 4: "4 processes"}
_PATIENCE_S: Final = 120

Timed = Callable[[], AbstractContextManager[None]]
Work = Callable[[Timed], Any]

_inherited: list[tuple[Work, Barrier]] = []  # by fork, so nothing of it has to be sent


def together(works: Sequence[Work], before: Callable[[], None] | None = None) -> tuple[float, list[Any]]:
    """Run each in a new process, where it enters ``with timed():`` once. ``before`` is called when all are ready.
    Returns the seconds from the first start to the last end, and their results."""
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(len(works), before, _PATIENCE_S)
    _inherited[:] = [(work, barrier) for work in works]
    with ProcessPoolExecutor(len(works), context) as pool:
        starts, ends, results = zip(*pool.map(_run, range(len(works))), strict=True)
    return max(ends) - min(starts), list(results)


def _run(number: int) -> tuple[float, float, Any]:
    work, barrier = _inherited[number]
    times = []

    @contextmanager
    def timed() -> Iterator[None]:
        barrier.wait()
        times.append(time.monotonic())
        yield
        times.append(time.monotonic())

    result = work(timed)
    return times[0], times[1], result
