"""Processes that one command starts, and a later command finds and ends.

A process id alone does not identify a process, because ids are reused. So a process is identified by its id, its start
time (proc(5), field 22) and the boot in which it started. The main rule: open a pidfd, compare the identity, and only
then send a signal, through the pidfd. So no signal reaches another process.
"""

import ctypes
import os
import re
import select
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from shoalfs.base.errors import ShoalError
from shoalfs.base.libc import checked, libc
from shoalfs.process import system
from shoalfs.process.daemon import READY, READY_FD, WAITING
from shoalfs.process.progress import say

_LINE_BYTES_MAX: Final = 8192  # of the messages of a starting process
_KILL_TIMEOUT_S: Final = 10.0
# Pythons that were built with old headers, as conda's are, have no functions for these system calls. The numbers are
# the same on all architectures but Alpha and MIPS.
_PIDFD_SEND_SIGNAL: Final = 424
_PIDFD_OPEN: Final = 434


class Identity(msgspec.Struct, frozen=True):
    """Identifies one process permanently."""

    pid: int
    start_ticks: int
    boot_id: str


def parse_stat(text: str) -> tuple[str, int]:
    """The state letter and start time from /proc/PID/stat. The name of the command may contain spaces and
    parentheses. Records on disk have the start in ticks; psutil gives it only as a time of day, which moves when the
    clock is set."""
    fields = text.rpartition(")")[2].split()
    return fields[0], int(fields[19])


def identity(pid: int) -> Identity | None:
    """The process that has this id now, running or ended and not reaped yet; None if there is none."""
    seen = _read_stat(pid)
    return seen[1] if seen else None


def is_running(process: Identity) -> bool:
    seen = _read_stat(process.pid)
    return seen is not None and seen[1] == process and seen[0] not in "ZX"


def _read_stat(pid: int) -> tuple[str, Identity] | None:
    try:
        with open(f"/proc/{pid}/stat", encoding="utf-8", errors="replace") as file:
            state, start_ticks = parse_stat(file.read())
        return state, Identity(pid, start_ticks, system.boot_id())
    except FileNotFoundError, ProcessLookupError:
        return None


def stop(process: Identity, timeout_s: float) -> bool:
    """End ``process`` with SIGTERM, and after ``timeout_s`` with SIGKILL. False if it had already ended.

    Returns when it has ended. Raises ShoalError if not even SIGKILL ends it (it hangs in the kernel).
    """
    try:
        fd = _syscall(_PIDFD_OPEN, process.pid, 0)
    except ProcessLookupError:
        return False
    try:
        if not is_running(process):
            return False
        for number, seconds in ((signal.SIGTERM, timeout_s), (signal.SIGKILL, _KILL_TIMEOUT_S)):
            _syscall(_PIDFD_SEND_SIGNAL, fd, number, 0, 0)
            if _readable(fd, seconds):
                return True
    except ProcessLookupError:
        return True  # it ended between the check and the signal
    finally:
        os.close(fd)
    raise ShoalError(
        f"process {process.pid}: does not exit: it is blocked in the kernel: cat /proc/{process.pid}/stack"
    )


def send(process: Identity, number: signal.Signals) -> bool:
    """Send a signal. False if ``process`` has ended."""
    try:
        fd = _syscall(_PIDFD_OPEN, process.pid, 0)
        try:
            return is_running(process) and not _syscall(_PIDFD_SEND_SIGNAL, fd, number, 0, 0)
        finally:
            os.close(fd)
    except ProcessLookupError:
        return False


def handles(pid: int, number: signal.Signals) -> bool:
    """Whether the process has a handler for the signal."""
    try:
        caught = re.search(rb"^SigCgt:\s*(\w+)", Path(f"/proc/{pid}/status").read_bytes(), re.MULTILINE)
    except FileNotFoundError, ProcessLookupError:
        return False
    return caught is not None and bool(int(caught[1], 16) >> (number - 1) & 1)


def wait_end(process: Identity, timeout_s: float) -> bool:
    """Whether ``process`` has ended within ``timeout_s``."""
    try:
        fd = _syscall(_PIDFD_OPEN, process.pid, 0)
    except ProcessLookupError:
        return True
    try:
        return not is_running(process) or _readable(fd, timeout_s)
    finally:
        os.close(fd)


class Starting:
    """A shoal process that was started in the background and has not reported yet that it serves."""

    def __init__(self, what: str, arguments: Sequence[str], log_path: str, through: Sequence[str] = ()) -> None:
        """Start ``shoal`` with ``arguments``, its output appended to ``log_path``. It gets a session of its own when it
        is ready. ``through``: a command that executes its arguments in the same process."""
        self._what = what
        self._log_path = log_path
        self._pipe, writing = os.pipe()
        try:
            with open(log_path, "ab") as log_file:
                self.process = subprocess.Popen(
                    [*through, sys.executable, "-P", "-m", "shoalfs", *arguments],
                    stdin=subprocess.DEVNULL,
                    stdout=log_file,
                    stderr=log_file,
                    cwd="/",  # so that a server keeps no directory busy
                    env={**os.environ, READY_FD: str(writing)},
                    pass_fds=(writing,),
                )
        finally:
            os.close(writing)
        itself = identity(self.process.pid)
        assert itself is not None, "our own child is there until we reap it"
        self.identity = itself

    def wait_ready(self, timeout_s: float) -> None:
        """Wait until it serves, and print what it waits for.

        Otherwise raises ShoalError with its message, if it sent one. The process has then ended, so the next start does
        not find it running.
        """
        try:
            message = self._listen(timeout_s)
        finally:
            os.close(self._pipe)
        if message == READY:
            return
        if message is None:
            stop(self.identity, _KILL_TIMEOUT_S)
            raise ShoalError(f"{self._what}: not ready after {timeout_s:g} s, and was stopped: read {self._log_path}")
        line = message.decode(errors="replace").strip().removeprefix("shoal: ")
        try:
            status = self.process.wait(_KILL_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            stop(self.identity, _KILL_TIMEOUT_S)
            status = self.process.wait()
        if not line:
            line = f"ended with status {status} before it was ready"
        raise ShoalError(f"{self._what}: {line}: read {self._log_path}")

    def _listen(self, timeout_s: float) -> bytes | None:
        """The last line that it sends while it starts, cut short if it ends; None if time runs out."""
        deadline = time.monotonic() + timeout_s
        message = b""
        while len(message) < _LINE_BYTES_MAX:
            line, end, rest = message.partition(b"\n")
            if end and line.startswith(WAITING):
                say(f"{self._what}: {line.removeprefix(WAITING).decode(errors='replace')}")
                message = rest
                continue
            if end:
                break
            if not _readable(self._pipe, max(0.0, deadline - time.monotonic())):
                return None
            received = os.read(self._pipe, _LINE_BYTES_MAX)
            if not received:
                break
            message += received
        return message


def _syscall(*arguments: int) -> int:
    """As syscall(2). Raises OSError."""
    return checked(libc.syscall(*map(ctypes.c_long, arguments)))


def _readable(fd: int, timeout_s: float) -> bool:
    poll = select.poll()  # unlike select(2) it takes descriptors above 1023
    poll.register(fd, select.POLLIN)
    return bool(poll.poll(timeout_s * 1000))
