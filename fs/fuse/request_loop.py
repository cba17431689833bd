"""RequestLoop: the mount's main loop, which waits for the kernel, for servers and for trio in one system call.

The native extension receives the requests (fs/native/core/serve.h), and answers those that it can. Each of the others
begins a round (`transport/runner.py`) on a standing worker of pyfuse3, and so does each reply of a server. trio gets a
turn when it has work, and at intervals. pyfuse3's own loop would take a lock and a turn of trio for every request.

:func:`install` uses private names of pyfuse3, which libraries.py checks; therefore pyproject.toml pins the exact
version. A worker that is resumed receives exactly one request.
"""

import itertools
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio

from shoalfs.fs.fuse.binding import pyfuse3
from shoalfs.fs.native.interface import Shim
from shoalfs.transport.rpc import reactor
from shoalfs.transport.runner import IdleTrio, Parked, park, run_round, start_now, step, wake

_WORKERS_MAX: Final = 4096  # requests in progress; in an outage all wait, and others must pass them
_ALL_BUSY_S: Final = 0.005
_FAIRNESS: Final = 64  # rounds, or native answers, after which trio gets a turn even if more requests wait
_UNABLE: Final = -1  # results of the native extension's serve()
_EMPTY: Final = 0
_WAITING: Final = 1
_TURNS_MAX: Final = 16  # of trio, after make_way()
# Background work takes several turns, so a full batch of requests in each would add milliseconds to it.
_BETWEEN_TURNS: Final = 4  # requests that the extension answers while tasks can run
_FULL_BATCH_TURNS: Final = 8  # in one of so many turns it answers a full batch all the same

_session_loop: Final = vars(pyfuse3).get("_session_loop")


class RequestLoop:
    """Hands the kernel's requests to workers, and runs trio's tasks in between.

    ``work`` is a worker: it calls ``wait`` before each request, and returns when the session has ended. Until the
    extension has seen the session begin, libfuse reads ``fd``.
    """

    def __init__(self, shim: Shim, fd: int, work: Callable[[trio.Nursery], Awaitable[None]]) -> None:
        self._shim = shim
        self._fd = fd
        self._work = work
        self._trio = IdleTrio.current()
        self._reactor = reactor.current()
        self._idle: Parked = {}
        self._workers = 0
        self._owed_turns = 0
        self.wait = partial(park, self._idle)
        self.ended = trio.Event()  # the session has ended; handlers may still run

    def make_way(self) -> None:
        """Many requests were answered in one round: let tasks run until all wait, before the next request."""
        self._owed_turns = _TURNS_MAX

    async def run(self, nursery: trio.Nursery) -> None:
        """Serve the kernel's requests until the session ends. The workers run in ``nursery``."""
        try:
            while not self.ended.is_set():
                if self._shim.serve(0) == _UNABLE:
                    await trio.lowlevel.wait_readable(self._fd)
                    self._begin_request(nursery)
                else:
                    with self._trio.keeping_time():
                        await self._serve(nursery)
                while not self._idle and not self.ended.is_set() and self._workers == _WORKERS_MAX:  # noqa: ASYNC110 - rare
                    await trio.sleep(_ALL_BUSY_S)
        except trio.Cancelled:
            if self._shim.serve(0) == _WAITING:  # its handler is cancelled too, and answers with an error
                self._begin_request(nursery)
            raise
        wake(self._idle)

    async def _serve(self, nursery: trio.Nursery) -> None:
        """Serve requests for as long as the extension receives them, and a worker is available."""
        for turn in itertools.count():
            await trio.lowlevel.checkpoint()
            self._trio.ring()
            if self._owed_turns:
                self._owed_turns = self._owed_turns - 1 if self._trio.runnable else 0
            elif not self._run_rounds(nursery, _BETWEEN_TURNS if turn % _FULL_BATCH_TURNS else _FAIRNESS):
                return

    def _run_rounds(self, nursery: trio.Nursery, busy_batch: int) -> bool:
        """Serve requests and sockets until trio needs a turn. Returns whether to go on after that."""
        shim, idle_trio = self._shim, self._trio
        for _ in range(_FAIRNESS):
            outcome = shim.serve(busy_batch if idle_trio.runnable else _FAIRNESS)
            if outcome == _EMPTY and not idle_trio.runnable and (left_s := idle_trio.left_s()):
                if shim.linger(idle_trio.fd, left_s):
                    outcome = _WAITING
                elif self._reactor.run_round() or idle_trio.ring():
                    continue
            if outcome != _WAITING:
                break
            if self._idle:
                run_round(step, self._idle.popitem()[0])  # the newest: its memory is in the processor's cache
            elif self._workers < _WORKERS_MAX and not self.ended.is_set():
                self._begin_request(nursery)
            else:
                return False
            if self._owed_turns:
                break
        return outcome != _UNABLE and not self.ended.is_set()

    def _begin_request(self, nursery: trio.Nursery) -> None:
        until_received = trio.CancelScope(shield=True)
        if not self._idle:
            self._workers += 1
            start_now(nursery, self._run_worker, nursery, until_received)
        if self._idle:  # unless the session has ended
            run_round(step, self._idle.popitem()[0])
        until_received.shield = False

    async def _run_worker(self, nursery: trio.Nursery, scope: trio.CancelScope) -> None:
        try:
            with scope:
                await self._work(nursery)
        finally:
            self.ended.set()


def install(fd: int, shim: Shim) -> RequestLoop:
    """Replace the loop of pyfuse3. Call this inside trio, after ``pyfuse3.init``, with the session's descriptor; then
    ``pyfuse3.main(max_tasks=1)``."""
    assert _session_loop is not None
    loop = RequestLoop(shim, fd, lambda nursery: _session_loop.__wrapped__(nursery, 1, 0))
    vars(pyfuse3).update(_wait_fuse_readable=loop.wait, _session_loop=lambda nursery, *_: loop.run(nursery))
    return loop
