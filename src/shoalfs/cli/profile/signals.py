"""Passes signals on to the job of `shoal profile`, so that it gets each one once.

Slurm and kill(1) signal only this process. A terminal, timeout(1) and Jupyter signal the process group, so the job has
that signal already, and a second SIGINT would interrupt the handler that saves its state. A signal does not say how it
was addressed. So a *witness* in the same group blocks the signals: those that are pending there went to the group.
"""

import os
import signal
import subprocess
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, suppress
from typing import Final

import trio

_NAMES: Final = ("INT", "QUIT", "TERM", "HUP", "USR1", "USR2", "ALRM", "XCPU", "URG")
_PASSED_ON: Final = tuple(signal.Signals[f"SIG{name}"] for name in _NAMES)
_SETTLE_S: Final = 0.05  # for a sender that signals the processes one by one


def receiver() -> AbstractContextManager[AsyncIterator[int]]:
    """Signals that are ignored, as under nohup(1), stay so."""
    return trio.open_signal_receiver(*(one for one in _PASSED_ON if signal.getsignal(one) is not signal.SIG_IGN))


class Witness:
    """Where its process cannot be started, it sees no signal, and all are passed on."""

    def __init__(self) -> None:
        self._process = _start_witness()
        self._seen: set[int] = set()

    def take(self, number: int) -> bool:
        """Whether the process group has got this signal since the last call for it."""
        if pending := self._pending():
            successor = _start_witness()  # a blocked signal stays pending for good
            self._seen |= pending | self._pending()
            self.close()
            self._process = successor
        was_seen = number in self._seen
        self._seen.discard(number)
        return was_seen

    def _pending(self) -> set[int]:
        if self._process is not None:
            with suppress(OSError), open(f"/proc/{self._process.pid}/status", "rb") as status:
                mask = next((int(line.split()[1], 16) for line in status if line.startswith(b"ShdPnd:")), 0)
                return {number for number in _PASSED_ON if mask >> (number - 1) & 1}
        return set()

    def close(self) -> None:
        if self._process is not None:
            with self._process:
                self._process.kill()


def _start_witness() -> subprocess.Popen[bytes] | None:
    """Start a process that shows whether a signal went to the whole process group.

    It reads a pipe, so it also ends if this process is killed.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _PASSED_ON)
    try:
        return subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, cwd="/")
    except OSError:
        return None
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


async def pass_on(received: AsyncIterator[int], witness: Witness, job: subprocess.Popen[bytes]) -> None:
    """Runs until cancelled."""
    async for number in received:
        await trio.sleep(_SETTLE_S)
        with suppress(ProcessLookupError, PermissionError):  # it has ended, or has become another user
            has_it = witness.take(number) and os.getpgid(job.pid) == os.getpgrp()
            if not has_it and job.returncode is None:
                os.kill(job.pid, number)
