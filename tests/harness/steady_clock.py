"""Clocks for tests that run several services in one event loop, and that a busy machine must not disturb.

Such tests have real time limits in them: sessions of two seconds, elections, "a moment later it has happened". On a
machine that stalls for a second, all these run out at once, before the work that they wait for could be done. So a
steady clock leaves out the time in which the process was kept from working: it counts the processor time of the loop,
and the time in which all threads had nothing to do. So a call that blocks the loop takes no time, either.
"""

import math
import os
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import pytest
import trio

_LOOK_S = 0.01  # the loop sleeps no longer at a time, and a stall counts for no more than twice this
_BUSY_S_MAX = 10.0  # a thread that works for longer does not hold up the time


class SteadyClock(trio.abc.Clock, trio.abc.Instrument):
    """Clock and instrument of a ``trio.run`` in the thread that has made it. Any thread may read it."""

    def __init__(self) -> None:
        self._read = time.clock_gettime
        self._processor = time.pthread_getcpuclockid(threading.get_ident())
        self._offset_s = self._read(time.CLOCK_BOOTTIME) - self._read(self._processor)
        self._asleep = (0.0, 0.0)  # since when, by real time and by this clock
        self._idle_at_s = time.monotonic()
        self._idle_looks = 0

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._offset_s + self._read(self._processor)

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return min(deadline - self.current_time(), _LOOK_S)

    def before_io_wait(self, timeout: float) -> None:
        if timeout > 0:
            self._asleep = time.monotonic(), self.current_time()

    def after_io_wait(self, timeout: float) -> None:
        if timeout <= 0:
            return
        now_s = time.monotonic()
        slept_s = now_s - self._asleep[0]
        if slept_s >= timeout:
            if not _a_thread_is_busy():
                self._idle_at_s = now_s
                self._idle_looks += 1
            elif now_s - self._idle_at_s < _BUSY_S_MAX:
                self._idle_looks = 0
                return
        self._go_to(self._asleep[1] + min(slept_s, timeout + _LOOK_S))

    def jump(self, seconds: float) -> None:
        """For a test of what a stall does."""
        self._offset_s += seconds

    def _go_to(self, time_s: float) -> None:
        self._offset_s += max(0.0, time_s - self.current_time())


class JumpingClock(SteadyClock):
    """Jumps to the next deadline when neither a task nor a thread has anything to do. Trio's MockClock does not see
    threads, and would end a wait for one that is slow."""

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._idle_looks = 0

    def deadline_to_sleep_time(self, deadline: float) -> float:
        # After the first look, the result of a thread may still be on its way to the loop.
        if self._idle_looks >= 2 and deadline < math.inf:
            self._go_to(deadline)
        return super().deadline_to_sleep_time(deadline)


def _a_thread_is_busy() -> bool:
    """Whether another one runs, or waits for a processor or a disk. One that a test holds up does neither."""
    try:
        others = set(map(int, os.listdir("/proc/self/task"))) - {threading.get_native_id()}  # native ones, too
    except OSError:
        return False
    return any(_state(thread) in (b"R", b"D") for thread in others)


def _state(thread: int) -> bytes:
    """As in proc_pid_stat(5); empty if it has ended, or a test has taken all descriptors."""
    try:
        with open(f"/proc/self/task/{thread}/stat", "rb", buffering=0) as file:
            return file.read(128).rpartition(b") ")[2][:1]
    except OSError:
        return b""


def run_steadily(
    main: Callable[[], Awaitable[Any]],
    clock: trio.abc.Clock | None = None,
    instruments: Sequence[trio.abc.Instrument] = (),
) -> Any:
    """As ``trio.run``. Without ``clock`` it is a steady one, and so is CLOCK_BOOTTIME, for leases and Raft."""
    if clock is not None:
        return trio.run(main, clock=clock, instruments=instruments)
    steady, read = SteadyClock(), time.clock_gettime

    def clock_gettime(which: int) -> float:
        return steady.current_time() if which == time.CLOCK_BOOTTIME else read(which)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "clock_gettime", clock_gettime)
        return trio.run(main, clock=steady, instruments=[*instruments, steady])
