"""Processes: finds the process of a thread that removes a name (`fs/vfs/removals.py`), from /proc.

The result is cached for a second, as groups are. A process has the same number in all mounts of its machine, and after
a handover, because that is a hash of the boot, the pid and the start time.
"""

import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import xxhash

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.fs.base.thread_state import off_loop
from shoalfs.fs.vfs.removals import Process

_KEEP_S: Final = 1.0
_ENTRIES_MAX: Final = 1_024
_COMMANDS: Final = frozenset({b"rm", b"rmdir", b"unlink", b"find", b"mv"})  # they remove no working files of their own
_REPEATERS: Final = frozenset({b"find", b"xargs", b"parallel", b"fd", b"fdfind"})  # they run a command over a list
_TGID: Final = re.compile(rb"^Tgid:\s*(\d+)", re.MULTILINE)


class _Stat(NamedTuple):
    """Fields of proc_pid_stat(5)."""

    pid: int
    name: bytes
    parent: int
    start_ticks: int


def _stat(pid: int) -> _Stat:
    head, _, rest = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")
    fields = rest.split()
    return _Stat(pid, head.partition(b"(")[2], int(fields[1]), int(fields[19]))


def _number(*identity: object) -> int:
    boot = b""
    with suppress(OSError):  # a sandbox may hide it; then another machine can have the same number
        boot = Path("/proc/sys/kernel/random/boot_id").read_bytes()
    return xxhash.xxh32_intdigest(boot + repr(identity).encode()) or 1


def read_process(thread: int) -> Process:
    """All commands that one `find` or `xargs` runs count as one process. A thread that /proc does not show is a process
    of its own; so are all outside of the mount's PID namespace together, whose thread is 0."""
    try:
        found = _TGID.search(Path(f"/proc/{thread}/status").read_bytes())
        own = whole = _stat(int(found[1]) if found else thread)
        threads = {thread, *map(int, os.listdir(f"/proc/{own.pid}/task"))}
    except OSError:
        return Process(_number(thread, os.getpid()), b"?", is_command=False, threads=frozenset({thread}))
    if is_command := own.name in _COMMANDS:
        with suppress(OSError):  # the parent has ended, or is hidden
            if (parent := _stat(own.parent)).name in _REPEATERS:
                whole = parent
    number = _number(whole.pid, whole.start_ticks, whole.name)
    return Process(number, whole.name, is_command, frozenset({*threads, whole.pid}))


class Processes:
    """``clock`` returns seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._known = BoundedDict[int, tuple[float, Process]](_ENTRIES_MAX)

    def cached(self, thread: int) -> Process | None:
        """The process, if it is known without a wait. None: use :meth:`of`."""
        known = self._known.get(thread)
        return known[1] if known is not None and self._clock() - known[0] < _KEEP_S else None

    async def of(self, thread: int) -> Process:
        if (process := self.cached(thread)) is None:
            process = await off_loop(lambda: read_process(thread))
            self._known[thread] = self._clock(), process
        return process
