"""What /proc says about a thread: whether it can run, how long it has run, and whether it is ending
(proc_pid_stat(5), proc_pid_status(5), proc_pid_io(5)).

The files `io` and, on some kernels, `stat` wait for an execve(2), which may wait for this mount to close a file (until
Linux's commit e780259b54e6). So the event loop does not read them of a thread that could make that call.
"""

import enum
import os
import re
import signal
from operator import itemgetter
from typing import Final

import trio

from shoalfs.fs.base.interfaces import ThreadState

ENDED: Final = ThreadState("X", 0)
UNKNOWN: Final = ThreadState("?", 0)

_PF_EXITING, _PF_SIGNALED = 0x4, 0x400  # flags of a task, in linux/sched.h
_TICK_NS: Final = 10_000_000
_MASKS: Final = re.compile(rb"^(SigPnd|ShdPnd|SigBlk|SigIgn|SigCgt):\s+([0-9a-f]+)$", re.MULTILINE)
_HARMLESS: Final = sum(
    1 << (getattr(signal, f"SIG{name}") - 1)
    for name in ("CHLD", "CONT", "URG", "WINCH", "STOP", "TSTP", "TTIN", "TTOU")
)
"""Signals whose default action does not end a process (signal(7))."""


class Fate(enum.Enum):
    RUNS = enum.auto()  # or that is unknown; or it exits with 0, on which its parent will rely
    EXITS = enum.auto()  # with a failure
    KILLED = enum.auto()  # a signal is ending it, or will as soon as its system call returns


def _read(thread: int, name: str) -> bytes:
    """Raises OSError, also if /proc is of another PID namespace."""
    if os.readlink("/proc/self") != str(os.getpid()):
        raise FileNotFoundError
    with open(f"/proc/{thread}/task/{thread}/{name}", "rb", buffering=0) as file:
        return file.readall()


def _stat(thread: int) -> list[bytes]:
    """The fields behind the name."""
    return _read(thread, "stat").rpartition(b") ")[2].split()


def thread_state(thread: int) -> ThreadState:
    """``thread``: its id in this process's PID namespace. UNKNOWN if /proc hides it, or is of another namespace."""
    try:
        os.sched_getscheduler(thread)
        state = _read(thread, "status").partition(b"\nState:\t")[2][:1].decode()
    except ProcessLookupError:
        return ENDED
    except OSError:
        return UNKNOWN
    try:
        return ThreadState(state, int(_read(thread, "schedstat").split()[0]) // _TICK_NS)
    except OSError:  # it has just ended, or the kernel lacks CONFIG_SCHED_INFO
        return ThreadState(state, 0)


async def reads_of(thread: int) -> int | None:
    """How many reads and page faults the thread has completed. None without the right to trace it."""

    def count() -> int:
        fields = _stat(thread)
        return int(_read(thread, "io").partition(b"syscr:")[2].split()[0]) + int(fields[7]) + int(fields[9])

    try:
        # A limiter of its own: it must not take the thread that the close in an execve(2) needs.
        return await trio.to_thread.run_sync(count, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1))
    except OSError:
        return None


def fate_of(thread: int) -> Fate:
    """``thread``: as for :func:`thread_state`."""
    try:
        status = _read(thread, "status")
        is_ending = b"\nVmSize:" not in status or b"\nCoreDumping:\t1" in status  # its memory goes before its files
        flags, has_wchan, code = map(int, itemgetter(6, 32, 49)(_stat(thread))) if is_ending else (0, 0, 0)
    except OSError:
        return Fate.RUNS
    # An exit ends the other threads by a signal. Without the right to trace, wchan and the exit code are both 0.
    if flags & _PF_EXITING and not code and (has_wchan or not flags & _PF_SIGNALED):
        return Fate.RUNS
    masks = {name: int(digits, 16) for name, digits in _MASKS.findall(status)}
    pending = masks.get(b"SigPnd", 0) | masks.get(b"ShdPnd", 0)
    survived = masks.get(b"SigBlk", 0) | masks.get(b"SigIgn", 0) | masks.get(b"SigCgt", 0) | _HARMLESS
    if flags & _PF_SIGNALED or pending & ~survived:
        return Fate.KILLED
    return Fate.EXITS if flags & _PF_EXITING else Fate.RUNS
