"""What /proc says about a thread: whether it can run, how long it has run, and whether it is ending
(proc_pid_stat(5), proc_pid_status(5), proc_pid_io(5), proc_pid_syscall(5)).

**The event loop reads no file of another process there**, because that read may wait for this very mount:

* `status` and `stat` hold on to the program's memory. If the program exits meanwhile, their reader has to unmap its
  files, and waits until the mount has taken their dirty pages (fuse_vma_close() in Linux's fs/fuse/file.c).
* `io`, `syscall` and, on some kernels, `stat` wait for an execve(2), which may wait for the mount to close a file.

A ``thread`` is its id in this process's PID namespace.
"""

import enum
import os
import re
import signal
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from operator import itemgetter
from typing import Final

import trio

from shoalfs.fs.base.interfaces import ThreadState
from shoalfs.transport.rpc.threads import Threads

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
_KILL: Final = 1 << (signal.SIGKILL - 1)
_IO_URING: Final = (425, 426)  # its workers show the call that has started them
_CALL_S: Final = 1.0
_CAP_SYS_PTRACE: Final = 1 << 19
_INITIAL_NAMESPACES: Final = {"pid": 0xEFFFFFFC, "user": 0xEFFFFFFD}  # their inode numbers, in linux/proc_ns.h


class Fate(enum.Enum):
    RUNS = enum.auto()  # the thread runs, or its state is unknown, or it exits with 0, on which its parent will rely
    EXITS = enum.auto()  # the thread exits with a failure
    KILLED = enum.auto()  # a signal is ending it, or will as soon as its system call returns


class Call(enum.Enum):
    """What a system call does with the last name of its path, or with its file."""

    RENAMES = enum.auto()
    ADDS = enum.auto()  # mkdir, mknod, link, symlink and bind
    TRUNCATES = enum.auto()  # ftruncate
    WRITES = enum.auto()  # write, its variants, and io_submit
    OTHER = enum.auto()


# The numbers of system calls. The renames include those of programs with 32 bits.
_CALLS: Final = {
    "x86_64": dict.fromkeys((82, 264, 316, 38, 302, 353), Call.RENAMES)
    | dict.fromkeys((83, 258, 133, 259, 86, 265, 88, 266, 49), Call.ADDS)
    | dict.fromkeys((1, 18, 20, 296, 328, 209), Call.WRITES)
    | {77: Call.TRUNCATES},
    "aarch64": dict.fromkeys((38, 276, 329, 382), Call.RENAMES)
    | dict.fromkeys((34, 33, 37, 36, 200), Call.ADDS)
    | dict.fromkeys((64, 66, 68, 70, 287, 2), Call.WRITES)
    | {46: Call.TRUNCATES},
}.get(os.uname().machine)
_STATS: Final = {"x86_64": (4, 5, 6, 262, 332), "aarch64": (79, 80, 291)}.get(os.uname().machine)


async def off_loop[T](read: Callable[[], T]) -> T:
    """Call a function that reads /proc in another thread. It counts against no limit, because it must not use up the
    threads of the requests for which it may wait. Cancelled: that thread is left to end by itself."""
    return await Threads(1).run(read)


async def states_of(threads: Collection[int]) -> dict[int, ThreadState]:
    """The state of each thread. It is UNKNOWN if /proc hides the thread, or belongs to another PID namespace."""
    return await off_loop(lambda: {thread: _state(thread) for thread in threads})


def state_of_own(thread: int) -> ThreadState:
    """The state of a thread of this process, whose memory outlives the read."""
    return _state(thread)


async def reads_of(thread: int, states: str) -> tuple[ThreadState, int] | None:
    """The thread's state, and how many reads and page faults it has completed. None if it is in none of these states,
    or without the right to trace it."""
    return await off_loop(lambda: _reads(thread, states))


async def fates_of(threads: Collection[int]) -> dict[int, Fate]:
    return await off_loop(lambda: {thread: _fate(thread) for thread in threads})


def sees_all_calls() -> bool:
    """Whether this process may trace every program: it has the capability, in the machine's own namespaces."""
    try:
        status = _read(os.getpid(), "status")
        is_initial = all(os.stat(f"/proc/self/ns/{kind}").st_ino == ino for kind, ino in _INITIAL_NAMESPACES.items())
    except OSError:
        return False
    return is_initial and bool(int(status.partition(b"\nCapEff:")[2].split()[0], 16) & _CAP_SYS_PTRACE)


async def call_of(thread: int) -> Call | None:
    """The system call of a thread that awaits a reply. None: unknown, as without the right to trace it."""
    number = await _number_of(thread)
    return None if _CALLS is None or number is None else _CALLS.get(number, Call.OTHER)


async def is_in_stat(thread: int) -> bool | None:
    """Whether that call is stat(2) or one of its variants. None: unknown."""
    number = await _number_of(thread)
    return None if _STATS is None or number is None else number in _STATS


async def _number_of(thread: int) -> int | None:
    with trio.move_on_after(_CALL_S):
        return await off_loop(lambda: _call(thread)) if thread else None
    return None


def _call(thread: int) -> int | None:
    end_s = time.monotonic() + _CALL_S
    while time.monotonic() < end_s:
        try:
            call = _read(thread, "syscall").split()[0]
        except OSError:
            return None
        if call != b"running":  # it needs a processor to begin its wait, which a busy machine gives late
            number = int(call)  # 0 or less: a thread of the kernel
            return None if number <= 0 or number in _IO_URING else number
        time.sleep(0.001)
    return None


async def may_have_open(thread: int, ino: int) -> bool:
    """Whether the thread has a descriptor of an inode with this number, or /proc does not say (proc_pid_fdinfo(5))."""
    return not thread or await off_loop(lambda: _may_have_open(thread, ino))


def _may_have_open(thread: int, ino: int) -> bool:
    try:
        _read(thread, "comm")  # raises in another PID namespace
        for fd in os.listdir(f"/proc/{thread}/task/{thread}/fdinfo"):
            with suppress(FileNotFoundError):  # another thread has closed it
                if b"\nino:\t%d\n" % ino in _read(thread, f"fdinfo/{fd}"):
                    return True
    except OSError:
        return True
    return False


def _read(thread: int, name: str) -> bytes:
    """Read a thread's file in /proc. Raises OSError, also if /proc is of another PID namespace."""
    if os.readlink("/proc/self") != str(os.getpid()):
        raise FileNotFoundError
    with open(f"/proc/{thread}/task/{thread}/{name}", "rb", buffering=0) as file:
        return file.readall()


def _stat(thread: int) -> list[bytes]:
    """The fields behind the name."""
    return _read(thread, "stat").rpartition(b") ")[2].split()


def _state(thread: int) -> ThreadState:
    try:
        os.sched_getscheduler(thread)
        state = _read(thread, "status").partition(b"\nState:\t")[2][:1].decode()
    except ProcessLookupError:
        return ENDED
    except OSError:
        return UNKNOWN
    try:
        return ThreadState(state, int(_read(thread, "schedstat").split()[0]) // _TICK_NS)
    except OSError:  # the thread has just ended, or the kernel lacks CONFIG_SCHED_INFO
        return ThreadState(state, 0)


def _reads(thread: int, states: str) -> tuple[ThreadState, int] | None:
    if _state(thread).state not in states:
        return None
    try:
        fields = _stat(thread)
        count = int(_read(thread, "io").partition(b"syscr:")[2].split()[0]) + int(fields[7]) + int(fields[9])
    except OSError:
        return None
    return (seen, count) if (seen := _state(thread)).state in states else None


def _fate(thread: int) -> Fate:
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
    if b"\nTracerPid:\t0\n" not in status:
        survived = ~_KILL  # a debugger sees any other signal first, and may discard it (ptrace(2))
    if flags & _PF_SIGNALED or pending & ~survived:
        return Fate.KILLED
    return Fate.EXITS if flags & _PF_EXITING else Fate.RUNS
