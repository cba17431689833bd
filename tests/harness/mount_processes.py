"""The two processes of a mount. The one that a test has started is its holder, which has forked the server."""

import os
import signal
from contextlib import suppress
from pathlib import Path

from shoalfs.host import processes


def _forks(pid: int) -> list[int]:
    """Its children with its own command line."""
    found = []
    with suppress(FileNotFoundError, ProcessLookupError):  # it has ended
        own = Path(f"/proc/{pid}/cmdline").read_bytes()
        for child in map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()):
            with suppress(FileNotFoundError, ProcessLookupError):
                found += [child] * (Path(f"/proc/{child}/cmdline").read_bytes() == own)
    return found


def server_of(pid: int) -> int:
    """The process that serves the mount which was started as ``pid``."""
    return next(iter(_forks(pid)), pid)


def kill_both(pid: int) -> None:
    """End the mount that was started as ``pid`` as the loss of its machine does: nothing more is committed, and its
    session stays. The caller waits for ``pid``."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGSTOP)  # it starts no successor
        servers = [*filter(None, map(processes.identity, _forks(pid)))]
        for server in servers:
            processes.send(server, signal.SIGKILL)
        os.kill(pid, signal.SIGKILL)
        for server in servers:
            processes.wait_end(server, 10.0)
