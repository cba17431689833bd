"""Ends the process of a mount that was unmounted here and still exists in another mount namespace.

A container with a hostPath volume above the kubelet's directory gets a private copy of every mount below it. The kernel
keeps the filesystem for that copy, so its process sees no unmount. SIGTERM makes it commit everything and exit.

The processes of a mount are those that hold the lock of its session file (`host/previous_session.py`).
"""

import os
import re
import signal
from contextlib import suppress
from pathlib import Path

from shoalfs.fs.holder import status
from shoalfs.host import processes


def server_of(session_file: str) -> processes.Identity | None:
    """The process that serves the mount, if SIGTERM would make it commit.

    None also while it is ending because of an earlier SIGTERM: it has removed its handler then, and a second signal
    would end it before it has committed. A holder is never chosen, for the same reason; it exits after its server.
    """
    owners = _lock_owners(os.path.realpath(session_file))
    held = status.read(status.path_of(session_file))
    if held is not None and owners.keys() & {held.holder, held.server}:
        server = owners.get(held.server) if held.serving else None
    else:
        server = next(iter(owners.values()), None)
    return server if server is not None and _handles_sigterm(server.pid) else None


def _lock_owners(path: str) -> dict[int, processes.Identity]:
    """Descriptors are compared by their links: stat(2) would wait for any mount that hangs."""
    owners = {}
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # it has ended, or is not ours
            process = processes.identity(pid)
            if process is not None and any(_is_lock(pid, number, path) for number in os.listdir(f"/proc/{pid}/fd")):
                owners[pid] = process
    return owners


def _is_lock(pid: int, number: str, path: str) -> bool:
    try:
        is_file = os.readlink(f"/proc/{pid}/fd/{number}") == path
        return is_file and b"\nlock:" in Path(f"/proc/{pid}/fdinfo/{number}").read_bytes()
    except FileNotFoundError:
        return False  # it was closed meanwhile


def _handles_sigterm(pid: int) -> bool:
    try:
        caught = re.search(rb"^SigCgt:\s*(\w+)", Path(f"/proc/{pid}/status").read_bytes(), re.MULTILINE)
    except (FileNotFoundError, ProcessLookupError):
        return False
    return caught is not None and bool(int(caught[1], 16) >> (signal.SIGTERM - 1) & 1)
