"""Server: the process that serves a mount, as its supervisor sees it."""

import json
import os
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from shoalfs.host import processes
from shoalfs.process.service_manager import ServiceManager

GIVE_WAY: Final = signal.SIGUSR2  # the server ends at once, but not inside a system call
GAVE_WAY: Final = 75  # the server's exit code after GIVE_WAY
NOTICE: Final = b"notice: "  # the rest of the message is for the service manager, as JSON
_MESSAGE_BYTES_MAX: Final = 8_192


class ViaSupervisor(ServiceManager):
    """The service manager as a server sees it: that listens only to the supervisor."""

    def __init__(self, channel: socket.socket, watchdog_s: float) -> None:
        super().__init__(watchdog_s=watchdog_s)
        self._channel = channel

    def notify(self, **values: object) -> None:
        short = {name: str(value)[: _MESSAGE_BYTES_MAX // 8] for name, value in values.items()}
        with suppress(OSError):  # the supervisor has ended, or is stopped
            self._channel.send(NOTICE + json.dumps(short).encode(), socket.MSG_DONTWAIT)


class Server:
    """A child of the supervisor. Over ``channel`` it sends /dev/fuse, and the lines of a
    :class:`~shoalfs.process.daemon.Readiness`."""

    def __init__(self, pid: int, channel: socket.socket, *, is_serving: bool = False) -> None:
        self.pid = pid
        self.channel = channel
        self.is_serving = is_serving
        self.is_last = False  # the server has ended the mount
        self.heard_s = time.monotonic()  # its last message for the watchdog
        self.started_s = self.asked_s = time.monotonic()
        self.has_waited = False  # it has said that it waits for the cluster
        self.streams: bytes | None = None  # its last answer about them before a handover; None: it was not asked
        self.failure = ""  # the server's last line
        self.exit_code: int | None = None  # set once the server is reaped; negative: the signal
        # In the /proc of an outer PID namespace, its number is another process's.
        self._identity = processes.identity(pid) if os.readlink("/proc/self") == str(os.getpid()) else None
        channel.setblocking(False)

    def messages(self) -> Iterator[tuple[bytes, list[int]]]:
        """What it has sent since the last call, with descriptors."""
        with suppress(BlockingIOError):
            while (received := socket.recv_fds(self.channel, _MESSAGE_BYTES_MAX, 1))[0]:
                for fd in received[1]:
                    os.set_inheritable(fd, False)
                yield received[0], received[1]

    def ask(self, message: bytes) -> None:
        self.streams, self.asked_s = b"", time.monotonic()
        with suppress(OSError):  # it has ended
            self.channel.send(message)

    def send(self, number: signal.Signals) -> None:
        if self.exit_code is None:
            os.kill(self.pid, number)

    def is_reaped(self) -> bool:
        if self.exit_code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            self.exit_code = os.waitstatus_to_exitcode(status) if pid else None
        return self.exit_code is not None

    def has_main_thread(self) -> bool:
        """Whether the server's main thread still runs.

        Only that thread answers requests and writes records. Another one may outlast it, even SIGKILL, while it waits
        for a page whose READ has no answer: then the process can be reaped only after its successor serves.
        """
        return self._identity is None or processes.is_running(self._identity)

    @property
    def end(self) -> str:
        """How it has ended, for people."""
        if self.exit_code is None:
            return "was killed"
        if self.exit_code < 0:
            return f"was ended by signal {-self.exit_code}"
        return f"ended with status {self.exit_code}"
