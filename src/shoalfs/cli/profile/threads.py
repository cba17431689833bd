"""Samples what the threads of a job do, from /proc: run, wait for a mount, or neither.

A mount cannot know this. It does not see the time in the kernel's queue, nor whether a program waits for a READ or has
caused readahead. The kernel function in which a thread sleeps says so (``wchan``), to the thread's user too.
"""

import enum
import os
import re
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from heapq import nlargest
from operator import itemgetter
from typing import Final

from shoalfs.cli.profile.verdict import Waits
from shoalfs.fs.base.profile import FILES_KEPT
from shoalfs.host.mountinfo import Mount

_FOR_ANSWER: Final = re.compile(rb"request_wait_answer|_*fuse_(?!dev)|erofs_|d_alloc_parallel")
_FOR_PAGE: Final = re.compile(rb"folio|wait_on_page|lock_page|filemap_")
_SESSION_FILE: Final = re.compile(r"/shoalfs/[0-9a-f]{16}/[0-9a-f]{16}\.session$")  # client/left_sessions.py
_KNOWN_S: Final = 1.0  # for so long the command line and the mapped files of a process are remembered


class State(enum.Enum):
    RUNS = enum.auto()
    WAITS = enum.auto()  # for a mount
    SLEEPS = enum.auto()  # for a set time, as benchmarks do in place of an accelerator
    BLOCKED = enum.auto()  # by anything else, such as an empty queue
    HIDDEN = enum.auto()  # asleep, and the kernel does not say where


_AT_WORK: Final = (State.RUNS, State.SLEEPS)


class Sampler:
    """Watches the process ``job`` and its descendants. A moment is lost by the share of its active threads that wait.

    A loader that reads ahead may wait at no cost. So the wait of a further thread, or of a worker process, counts only
    while the main threads that it works for are blocked, too.
    """

    def __init__(self, job: int, mounts: Collection[Mount], now_s: float, *, shows_waits: bool) -> None:
        self._job = job
        self._shows_waits = shows_waits
        self._points = tuple(os.fsencode(mount.point.rstrip("/")) + b"/" for mount in mounts)
        self._began_s = self._last_s = self._known_s = now_s
        self._lost_s = self._any_s = self._all_s = self._idle_s = self._hidden_s = self._direct_s = 0.0
        self._asleep: dict[int, State] = {}  # how each thread was last seen asleep
        self._frozen = tuple(os.fsencode(mount.point) + b"/" for mount in mounts if mount.dataset)
        self._frozen_s = defaultdict[str, float](float)  # by path; their mount sees only the image
        self._read_seldom = cache(_read)
        self._has_client = cache(_has_client)

    def sample(self, now_s: float) -> None:
        """Count the present state for the time since the last sample."""
        if now_s > self._known_s + _KNOWN_S:
            self._read_seldom.cache_clear()
            self._has_client.cache_clear()
            self._known_s = now_s
        owners, processes = _threads_of(self._job)
        self._asleep = {thread: state for thread, state in self._asleep.items() if thread in owners}
        states = {thread: self._state(thread) for thread in owners}

        def stalled(wanted: State, among: Iterable[int]) -> Iterator[int]:
            for thread in among:
                if states[thread] is wanted and not any(
                    states[one] in _AT_WORK for one in self._served(thread, owners)
                ):
                    yield thread

        waiting = len(list(stalled(State.WAITS, owners)))
        passed_s, self._last_s = now_s - self._last_s, now_s
        for thread in (thread for thread, state in states.items() if self._frozen and state is State.WAITS):
            if (path := _file_of(thread, _read(thread, "syscall").split())).startswith(self._frozen):
                self._frozen_s[os.fsdecode(path)] += passed_s
        if len(self._frozen_s) >= 2 * FILES_KEPT:
            self._frozen_s = defaultdict(float, nlargest(FILES_KEPT, self._frozen_s.items(), key=itemgetter(1)))
        if waiting:
            self._lost_s += passed_s * waiting / (waiting + sum(state is State.RUNS for state in states.values()))
            self._any_s += passed_s
            self._all_s += passed_s * waiting
        elif any(stalled(State.HIDDEN, owners)):
            self._hidden_s += passed_s
        elif any(map(self._has_client, stalled(State.BLOCKED, processes))):
            self._direct_s += passed_s
        if not waiting and State.RUNS not in states.values():
            self._idle_s += passed_s

    def waits(self, now_s: float, read_bytes: int) -> Waits:
        threads = self._all_s / self._any_s if self._any_s else 0
        return Waits(
            now_s - self._began_s,
            self._lost_s,
            threads,
            read_bytes,
            self._frozen_s,
            self._idle_s,
            self._hidden_s,
            self._direct_s,
        )

    def _state(self, thread: int) -> State:
        place = _read(thread, "wchan")
        if place in (b"0", b""):  # also for a thread that has fallen asleep, and is still in a run queue
            letter = _read(thread, "stat").rpartition(b") ")[2][:1]
            if letter in (b"S", b"D"):
                is_shown = self._shows_waits and not _is_foreign(thread)
                return self._asleep.get(thread, State.BLOCKED) if is_shown else State.HIDDEN
            return State.RUNS if letter == b"R" else State.BLOCKED
        if _FOR_ANSWER.match(place) or (_FOR_PAGE.search(place) and self._is_ours(thread)):
            self._asleep[thread] = State.WAITS
        else:
            self._asleep[thread] = State.SLEEPS if b"nanosleep" in place else State.BLOCKED
        return self._asleep[thread]

    def _served(self, thread: int, owners: Mapping[int, int]) -> Iterator[int]:
        """The main threads that it works for. A worker runs the program of its parent, or Python's multiprocessing."""
        while (owner := owners[thread]) in owners:
            command = self._read_seldom(thread, "cmdline")
            if command != self._read_seldom(owner, "cmdline") and b"from multiprocessing." not in command:
                return
            yield (thread := owner)

    def _is_ours(self, thread: int) -> bool:
        """Whether the page for which the thread waits may be of one of the mounts, and not of a local disk."""
        call = _read(thread, "syscall").split()
        if len(call) < 2:  # it runs again, or Linux does not say
            return not call or self._asleep.get(thread, State.WAITS) is State.WAITS
        if path := _file_of(thread, call):
            return path.startswith(self._points)
        return any(b" " + point in self._read_seldom(thread, "maps") for point in self._points)


def is_supported() -> bool:
    return all(os.path.exists(f"/proc/thread-self/{name}") for name in ("wchan", "children"))


def shows_waits() -> bool:
    """Some kernels, such as Debian's 5.10, have ``wchan`` and always give 0. So look at a thread that sleeps."""
    is_over = threading.Event()
    sleeper = threading.Thread(target=is_over.wait)
    sleeper.start()
    assert sleeper.native_id is not None
    try:
        for _ in range(100):
            if _read(sleeper.native_id, "wchan") not in (b"0", b""):
                return True
            time.sleep(0.01)
        return False
    finally:
        is_over.set()
        sleeper.join()


def _is_foreign(thread: int) -> bool:
    """Whether it runs with other rights, as under sudo(8). ``exe`` needs the same permission as ``wchan``."""
    try:
        os.readlink(f"/proc/{thread}/exe")
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


def _has_client(pid: int) -> bool:
    """Whether the process has a Python client with a session of its own, whose requests reach no mount.

    psutil's ``open_files`` would call stat(2) on the job's files, and so add requests to the profile.
    """
    with suppress(OSError):
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):
                if _SESSION_FILE.search(os.readlink(f"/proc/{pid}/fd/{descriptor}")):
                    return True
    return False


def read_bytes() -> int:
    """What this process, and the children that it has reaped, have got from read(2) and its like."""
    with suppress(FileNotFoundError, PermissionError), open("/proc/self/io", "rb") as file:
        return int(file.readline().removeprefix(b"rchar:"))
    return 0


def _file_of(thread: int, call: list[bytes]) -> bytes:
    """Calls that read or write begin with a descriptor. Empty for others, and for a page fault."""
    if len(call) > 1 and call[0] != b"-1":
        with suppress(OSError):
            return os.readlink(b"/proc/%d/fd/%d" % (thread, int(call[1], 16)))
    return b""


def _threads_of(root: int) -> tuple[dict[int, int], list[int]]:
    """Find the threads of a process and its descendants.

    Returns the owner of each thread, and all main threads. The owner is the main thread of the thread's process, and
    for a main thread that of its parent. psutil's ``children`` would open a file for each process of the machine (221
    for 217), at each sample.
    """
    owners: dict[int, int] = {}
    processes = [(root, 0)]
    for pid, parent in processes:
        with suppress(OSError):
            for thread in map(int, os.listdir(f"/proc/{pid}/task")):
                processes += [(int(child), pid) for child in _read(thread, "children").split()]
                owners[thread] = parent if thread == pid else pid
    return owners, [pid for pid, _ in processes if pid in owners]


def _read(thread: int, name: str) -> bytes:
    """Read a thread's file in /proc; empty if the thread has ended, or has become another user."""
    with suppress(OSError), open(f"/proc/{thread}/task/{thread}/{name}", "rb", buffering=0) as file:
        return file.read()
    return b""
