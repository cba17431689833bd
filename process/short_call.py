"""Runs a blocking call that is usually short in a worker thread, and lets the event loop wait a moment for it.

A result that comes back through the loop costs a wake-up, two rounds of the scheduler, and a contest for the
interpreter lock: more than a sync of a fast disk does. A loop that has nothing else to do saves that by standing still.
Unlike a call in the loop itself, this cannot stop it for long, even if the disk hangs.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

import outcome
import trio

T = TypeVar("T")


async def short_call(work: Callable[[], T], blocking_s: float) -> T:
    """Returns or raises what ``work`` does. For the first ``blocking_s`` no other task runs, and this is no checkpoint.
    If this is cancelled, the thread goes on."""
    token, woken, ended = trio.lowlevel.current_trio_token(), trio.Event(), threading.Lock()
    results: list[outcome.Outcome[T]] = []
    is_asleep = False

    # Each side writes its own variable before it reads the other's, so at least one of them sees both.
    def deliver(result: outcome.Outcome[T]) -> None:
        results.append(result)
        ended.release()
        if is_asleep:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(woken.set)

    ended.acquire()
    trio.lowlevel.start_thread_soon(work, deliver)
    ended.acquire(timeout=blocking_s)
    is_asleep = not results
    if not results:
        await woken.wait()
    return results[0].unwrap()
