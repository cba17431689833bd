"""Runs requests: each begins within the event that brings it, and is resumed by the event that it waits for.

A request is a coroutine. :class:`Workers` runs it at once on a standing task, so it needs no task and no cancel scope
of its own. It waits with :func:`park`, or with what `transport/waiting.py` makes of that. Events are handled in
**rounds**, and a round ends by resuming all that it has woken, without a turn of trio's loop. Outside of a round, and
after a wait for something of trio's own, trio resumes the coroutine. That is slower, and otherwise the same.

The rule: only a parked coroutine is woken, once, and it never runs inside the call that wakes it. So rounds do not
nest, and code between two waits is atomic, as in trio. Assertions check this.

trio has no public way to step a task, or to wait in its place. All private names for that are in this module.
"""

import heapq
import itertools
import threading
import types
from collections import deque
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Any, Final, Literal, Never

import trio
from outcome import Error, Value
from trio.lowlevel import Abort, Task, enable_ki_protection

from shoalfs.base.private_names import require

type Parked = dict[Task, None]
"""Those that wait for one thing, oldest first."""

PASSES_MAX: Final = 64  # of a round: coroutines that keep waking each other then wait for a turn of trio

_IDLE_WORKERS_MAX: Final = 32
_IDLE_S_MAX: Final = 1.0
_TIMERS_MIN: Final = 64  # fewer are not searched for cancelled ones

# pyproject.toml allows only releases that have these.
_OF_CORE: Final = (
    "GLOBAL_RUN_CONTEXT", "WaitTaskRescheduled", "CancelShieldedCheckpoint", "Runner.task_exited",
    "Runner.runq", "Deadlines.next_deadline", "Deadlines._heap", "TheIOManager._epoll",
    "CancelStatus.effectively_cancelled",
    "Task._abort_func", "Task._next_send_fn", "Task._cancel_status", "Task._attempt_delivery_of_any_pending_cancel",
)  # fmt: skip


def check_trio() -> None:
    """Raise UserError unless trio has the private names that are used here."""
    require(f"trio {trio.__version__}", trio, *(f"_core._run.{name}" for name in _OF_CORE))


check_trio()
_core: Final[Any] = trio._core._run
_trio: Final = _core.GLOBAL_RUN_CONTEXT


class _Round(threading.local):
    def __init__(self) -> None:
        self.is_open = False
        self.stepped: Task | None = None  # runs in :func:`step`, and not in trio's loop
        self.woken: deque[Task] = deque()
        self.last: deque[Callable[[], None]] = deque()


_round: Final = _Round()


def is_cancelled() -> bool:
    """Whether the caller's next wait would raise trio.Cancelled."""
    return _trio.task._cancel_status.effectively_cancelled  # type: ignore[no-any-return]


# --- waiting and waking ----------------------------------------------------------------------------------------------


@types.coroutine
@enable_ki_protection
def park(parked: Parked, deadline: float = inf) -> Generator[Any, Any, Literal[True]]:
    """Wait in ``parked`` for :func:`wake`, at most until ``deadline``. Raises trio.Cancelled unless it was woken."""
    task = _trio.task
    parked[task] = None
    timer = None if deadline == inf else Timer(deadline, partial(_time_out, parked, task))
    abort = partial(_abort, parked, task)
    try:
        if (outcome := (yield abort if task is _round.stepped else _core.WaitTaskRescheduled(abort))) is not None:
            outcome.unwrap()
    finally:
        if timer is not None:
            timer.callback = None
    return True


def _abort(parked: Parked, task: Task, _: object) -> Abort:
    del parked[task]
    return Abort.SUCCEEDED


def _time_out(parked: Parked, task: Task) -> None:
    if task in parked:
        wake({task: parked.pop(task)})


@enable_ki_protection
def wake(parked: Parked, count: int | None = None) -> None:
    """Wake the oldest ``count``, or all."""
    for task in list(itertools.islice(parked, count)):
        del parked[task]
        assert task._abort_func is not None, f"{task} is woken, but does not wait"
        if _round.is_open:
            task._abort_func = None  # a cancellation now takes effect at its next wait
            _round.woken.append(task)
        else:
            _trio.runner.reschedule(task)


@enable_ki_protection
def run_round[T](event: Callable[..., T], *arguments: object) -> T:
    """Call ``event``, then resume all that it wakes, and all that these wake."""
    assert not _round.is_open, "rounds do not nest"
    woken, last, _round.is_open = _round.woken, _round.last, True
    try:
        result = event(*arguments)
        for _ in range(PASSES_MAX):
            if woken:
                for _ in range(len(woken)):
                    step(woken.popleft())
            elif last:
                last.popleft()()
            else:
                break
        return result
    finally:
        _round.is_open = False
        while woken:
            _trio.runner.reschedule(woken.popleft())
        while last:
            last.popleft()()


def resume_woken() -> None:
    """Resume the requests that have been woken.

    The event of a round calls this between two parts that should take effect in their order.
    """
    for _ in range(len(woken := _round.woken)):
        step(woken.popleft())


def call_last(callback: Callable[[], None]) -> bool:
    """Have it called when the round has no other work, which it can then take together. It must not raise. Returns
    False outside of a round."""
    if _round.is_open:
        _round.last.append(callback)
    return _round.is_open


@enable_ki_protection
def step(task: Any) -> None:
    """Run a task that was taken out of its ``Parked`` until it waits or ends, as trio's loop would."""
    assert task._next_send_fn is None, f"{task} is resumed twice"
    host, _trio.task, task._abort_func = _trio.task, task, None
    outer, _round.stepped = _round.stepped, task
    try:
        awaited = task.context.run(task.coro.send, None)
    except StopIteration as stop:
        _trio.runner.task_exited(task, Value(stop.value))
    except BaseException as error:
        _trio.runner.task_exited(task, Error(error))
    else:
        if awaited is _core.CancelShieldedCheckpoint:
            _trio.runner.reschedule(task)
        else:
            task._abort_func = awaited if type(awaited) is partial else awaited.abort_func
            if task._cancel_status.effectively_cancelled:
                task._attempt_delivery_of_any_pending_cancel()
    finally:
        _trio.task, _round.stepped = host, outer


# --- beginning -------------------------------------------------------------------------------------------------------


@enable_ki_protection
def start_now(nursery: trio.Nursery, function: Callable[..., Awaitable[object]], *arguments: object) -> None:
    """As ``nursery.start_soon``, but the task runs until its first wait within this call."""
    nursery.start_soon(function, *arguments)
    task = _trio.runner.runq.pop()
    task._next_send_fn = None
    if (idle := _idle.get(None)) is not None:
        idle.runnable.discard(task)
    step(task)


class Workers:
    """Standing tasks in ``nursery``, which therefore ends only if it is cancelled. It gets what a request raises."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._context = copy_context()  # a worker must not inherit the variables of the request that caused it
        self._idle: Parked = {}
        self._next: list[tuple[Awaitable[object], list[trio.CancelScope]]] = []

    def start(self, request: Awaitable[object]) -> trio.CancelScope | None:
        """Run ``request`` until it waits. Returns None if it has ended; otherwise the scope that cancels it, which
        must not be used after its end."""
        running: list[trio.CancelScope] = []
        self._next.append((request, running))
        if self._idle:
            step(self._idle.popitem()[0])
        else:
            self._context.copy().run(start_now, self._nursery, self._work)
        return running[0] if running else None

    async def _work(self) -> None:
        with trio.CancelScope() as scope:
            while True:
                request, running = self._next.pop()
                running.append(scope)
                await request
                running.clear()
                if len(self._idle) >= _IDLE_WORKERS_MAX:
                    return
                await park(self._idle)


# --- time ------------------------------------------------------------------------------------------------------------


class Timer:
    """Calls ``callback`` in a round at ``deadline``, unless that attribute was set to None. It must not raise."""

    __slots__ = ("callback",)

    def __init__(self, deadline: float, callback: Callable[[], object]) -> None:
        self.callback: Callable[[], object] | None = callback
        (_timers.get(None) or _Timers()).add(deadline, self)


class SharedTimer:
    """One timer for many deadlines, of which most never come. Its owner sets it only for one before ``deadline``;
    ``callback`` finds those that are due, and sets the next."""

    def __init__(self, callback: Callable[[], object]) -> None:
        self.deadline = inf
        self._callback = callback
        self._timer: Timer | None = None

    def set(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.callback = None
        self.deadline, self._timer = deadline, Timer(deadline, self._callback) if deadline < inf else None


class _Timers:
    """The timers of one trio run. They share a cancel scope, which rests during :meth:`IdleTrio.keeping_time`."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Timer]] = []
        self._numbers = itertools.count()
        self._count_max = _TIMERS_MIN
        self._scope = trio.CancelScope()
        self._is_watched = False
        self.next = inf  # none is due earlier
        _timers.set(self)
        trio.lowlevel.spawn_system_task(self._run)

    def add(self, deadline: float, timer: Timer) -> None:
        if len(self._heap) > self._count_max:
            self._heap = sorted([entry for entry in self._heap if entry[2].callback is not None])
            self._count_max = 2 * len(self._heap) + _TIMERS_MIN
        heapq.heappush(self._heap, (deadline, next(self._numbers), timer))
        if deadline < self.next:
            self.next = deadline
            if not self._is_watched:
                self._scope.deadline = deadline

    def watch(self, is_watched: bool) -> None:
        """Say who rings the timers: the caller, who will :meth:`ring` on time, if ``is_watched``; else trio."""
        self._is_watched, self._scope.deadline = is_watched, inf if is_watched else self.next

    def ring(self) -> None:
        now_s, due = trio.current_time(), []
        while self._heap and (self._heap[0][0] <= now_s or self._heap[0][2].callback is None):
            due.append(heapq.heappop(self._heap)[2])
        self.next = self._heap[0][0] if self._heap else inf
        for timer in due:
            if (callback := timer.callback) is not None:
                timer.callback = None
                callback()

    async def _run(self) -> Never:
        while True:
            with self._scope:
                await park({})
            run_round(self.ring)
            self._scope = trio.CancelScope(deadline=inf if self._is_watched else self.next)


class IdleTrio(trio.abc.Instrument):
    """Lets a task wait for events in trio's place, which saves a turn of trio's loop for each.

    The task must return to trio when ``fd`` is readable, and after :meth:`left_s`. This needs the real clock.
    """

    def __init__(self) -> None:
        self.fd: int = _trio.runner.io_manager._epoll.fileno()
        self.runnable: set[Task] = set()  # trio's own queue lacks those of the present turn
        vars(self).update(task_scheduled=self.runnable.add, before_task_step=self.runnable.discard)
        self._deadlines = _trio.runner.deadlines
        self._timers = _timers.get(None) or _Timers()

    @staticmethod
    def current() -> IdleTrio:
        if (idle := _idle.get(None)) is None:
            _idle.set(idle := IdleTrio())
            trio.lowlevel.add_instrument(idle)
        return idle

    @contextmanager
    def keeping_time(self) -> Iterator[None]:
        """Leave the timers to the task within this block. It has to ring them at least once in each turn of trio."""
        self._timers.watch(True)
        try:
            yield
        finally:
            self._timers.watch(False)

    def left_s(self) -> float:
        """Run the timers that are due. Returns for how long the caller may sleep; 0: trio needs a turn."""
        assert not _round.is_open, "a round must not sleep"
        if trio.current_time() >= self._timers.next:
            self.ring()
        if self.runnable:
            return 0.0
        due_s, scopes = self._timers.next, self._deadlines._heap
        if scopes and scopes[0][0] < due_s:  # that cancel scope may have ended
            due_s = min(due_s, self._deadlines.next_deadline())
        return max(0.0, min(due_s - trio.current_time(), _IDLE_S_MAX))

    def ring(self) -> bool:
        """Run the timers that are due. Returns whether there were any."""
        if is_due := trio.current_time() >= self._timers.next:
            run_round(self._timers.ring)
        return is_due


_timers: Final = trio.lowlevel.RunVar[_Timers | None]("timers")
_idle: Final = trio.lowlevel.RunVar[IdleTrio | None]("idle")
