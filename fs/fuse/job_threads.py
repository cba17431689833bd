"""JobThreads: which requests come from the job that `shoal profile -- COMMAND` has started."""

import re
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from shoalfs.fs.base.profile import THREADS_KEPT, Origin
from shoalfs.fs.base.thread_state import off_loop

_DEPTH_MAX: Final = 64
_WAITING_MAX: Final = 65_536  # requests; further ones count as if their threads had ended
_SETTLE_S: Final = 1.0


class JobThreads:
    """The descendants of the process with this ``thread``. Unless the user ``is_owner`` of the mount, only those that
    run as that user. A thread that has ended, or is outside of the mount's container, counts if it is the user's.

    No request waits for /proc: those of a new thread are recorded once its parents are known."""

    def __init__(self, uid: int, thread: int, is_owner: bool) -> None:
        self._uid = uid
        self._is_owner = is_owner
        self._thread = thread
        self._command: int | None = None
        self._known: dict[int, bool | None] = {}
        self._waiting: list[tuple[Origin, Callable[[], None]]] = []
        self._reading = trio.Lock()

    def if_sent(self, origin: Origin, record: Callable[[], None]) -> None:
        """Call ``record`` if the job has sent the request, at the latest in :meth:`settle`."""
        if origin.uid != self._uid and not self._is_owner:
            return
        if origin.thread in self._known or len(self._waiting) >= _WAITING_MAX:
            self._decide(origin, record)
            return
        if not self._waiting:
            trio.lowlevel.spawn_system_task(self.settle)  # at once, because the thread may end soon
        self._waiting.append((origin, record))

    async def settle(self) -> None:
        """Decide on all requests so far. The first call must come while ``thread`` lives."""
        async with self._reading:
            waiting, self._waiting = self._waiting, []
            if len(self._known) >= THREADS_KEPT:
                self._known.clear()
            threads = {origin.thread for origin, _ in waiting} - self._known.keys()
            with trio.move_on_after(_SETTLE_S):
                self._command = self._command or await off_loop(partial(_status_field, self._thread, b"Tgid"))
                self._known |= await off_loop(lambda: {thread: self._descends(thread) for thread in threads})
            # Those that came meanwhile must not be overtaken by the next requests of their threads.
            waiting += [one for one in self._waiting if one[0].thread in self._known]
            self._waiting = [one for one in self._waiting if one[0].thread not in self._known]
            for one in waiting:
                self._decide(*one)

    def _decide(self, origin: Origin, record: Callable[[], None]) -> None:
        descends = self._known.get(origin.thread)
        if origin.uid in (self._uid, Origin().uid) if descends is None else descends:
            record()

    def _descends(self, thread: int) -> bool | None:
        for _ in range(_DEPTH_MAX):
            parent = _status_field(thread, b"PPid")
            if parent is None:
                return None
            if parent in (0, self._command):
                return bool(parent)
            thread = parent
        return None


def _status_field(thread: int, name: bytes) -> int | None:
    """Return a number from a thread's status in /proc, or None if there is no such thread."""
    try:
        with open(f"/proc/{thread}/status", "rb") as file:
            found = re.search(rb"^%s:\s*(\d+)" % name, file.read(), re.MULTILINE)
    except OSError:
        return None
    return int(found[1]) if found else None
