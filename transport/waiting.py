"""What requests wait for. A bell or a lock resumes its waiter within the round (`transport/runner.py`).

These work in any task, and can be cancelled like trio's. Unlike trio's they are no checkpoints: if there is nothing to
wait for, the caller goes on, even if it was cancelled. So an endless loop needs a wait that really happens.
"""

from collections import OrderedDict
from math import inf

import trio

from shoalfs.transport.runner import Parked, call_last, park, wake


async def wait_for(event: trio.Event, deadline: float = inf) -> bool:
    """Wait for an event until the deadline.

    Returns whether the event is set. A caller that was cancelled after it was woken does not go on: a request whose
    connection was replaced must not.
    """
    if not event.is_set():
        with trio.move_on_at(deadline):
            await event.wait()
        await trio.lowlevel.checkpoint_if_cancelled()
    return event.is_set()


class Bell:
    """Wakes one loop when it has work. The loop runs last in the round, so it finds all the work of that round."""

    __slots__ = ("_has_rung", "_parked")

    def __init__(self) -> None:
        self._has_rung = False
        self._parked: Parked = {}

    def ring(self) -> None:
        if not self._has_rung:
            self._has_rung = True
            if self._parked and not call_last(self._wake):
                self._wake()

    def _wake(self) -> None:
        if self._has_rung:
            wake(self._parked)

    async def wait(self, deadline: float = inf) -> bool:
        """Wait for the bell until the deadline. Returns whether it has rung since the last return."""
        if not self._has_rung:
            await park(self._parked, deadline)
        has_rung, self._has_rung = self._has_rung, False
        return has_rung


class Lock:
    """Has at most ``places`` holders, in the order of their arrival. Any task may release it."""

    __slots__ = ("free", "places", "waiting")

    def __init__(self, places: int = 1) -> None:
        self.free = self.places = places
        self.waiting: Parked = OrderedDict()

    def locked(self) -> bool:
        return not self.free

    async def acquire(self) -> None:
        if self.free:
            self.free -= 1
        else:
            await park(self.waiting)

    def acquire_nowait(self) -> None:
        assert self.free
        self.free -= 1

    def release(self) -> None:
        if self.waiting:
            wake(self.waiting, 1)
        else:
            assert self.free < self.places
            self.free += 1

    __aenter__ = acquire

    async def __aexit__(self, *_: object) -> None:
        self.release()
