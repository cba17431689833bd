"""What /proc says about a thread: whether it can run, how long it has run, and whether it is ending
(proc_pid_stat(5), proc_pid_status(5))."""

import enum
import os
import re
import signal
from pathlib import Path
from typing import Final

from shoalfs.fs.base.interfaces import ThreadState

ENDED: Final = ThreadState("X", 0)
UNKNOWN: Final = ThreadState("?", 0)

_PF_EXITING, _PF_SIGNALED = 0x4, 0x400  # flags of a task, in linux/sched.h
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


def thread_state(thread: int) -> ThreadState:
    """``thread``: its id in this process's PID namespace. UNKNOWN if /proc hides it, or is of another namespace."""
    try:
        os.sched_getscheduler(thread)
        if Path("/proc/self").readlink().name != str(os.getpid()):
            return UNKNOWN
        fields = Path(f"/proc/{thread}/task/{thread}/stat").read_bytes().rpartition(b") ")[2].split()
    except ProcessLookupError:
        return ENDED
    except OSError:
        return UNKNOWN
    return ThreadState(fields[0].decode(), int(fields[11]) + int(fields[12]))


def fate_of(thread: int) -> Fate:
    """``thread``: as for :func:`thread_state`."""
    try:
        if Path("/proc/self").readlink().name != str(os.getpid()):
            return Fate.RUNS
        status = Path(f"/proc/{thread}/task/{thread}/status").read_bytes()
        fields = Path(f"/proc/{thread}/task/{thread}/stat").read_bytes().rpartition(b") ")[2].split()
    except OSError:
        return Fate.RUNS
    # An exit ends the other threads by a signal. Without the right to trace, wchan and the exit code are both 0.
    flags, has_wchan, code = int(fields[6]), int(fields[32]), int(fields[49])
    if flags & _PF_EXITING and not code and (has_wchan or not flags & _PF_SIGNALED):
        return Fate.RUNS
    masks = {name: int(digits, 16) for name, digits in _MASKS.findall(status)}
    pending = masks.get(b"SigPnd", 0) | masks.get(b"ShdPnd", 0)
    survived = masks.get(b"SigBlk", 0) | masks.get(b"SigIgn", 0) | masks.get(b"SigCgt", 0) | _HARMLESS
    if flags & _PF_SIGNALED or pending & ~survived:
        return Fate.KILLED
    return Fate.EXITS if flags & _PF_EXITING else Fate.RUNS
