"""The status that a supervisor publishes in a file beside the session file of its mount."""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from shoalfs.host import processes, unmounting
from shoalfs.host.processes import Identity
from shoalfs.process.new_file import new_file

log = logging.getLogger("shoal.fs.holder")

# A variable in the environment of the program that a supervisor executes: what it hands over.
UPGRADE: Final = "SHOAL_HOLDER"
_OFFER: Final = ".next"


class Status(msgspec.Struct, frozen=True):
    """The state of a supervisor and of its serving process.

    ``holder`` and ``server`` are process ids. ``handovers``: how many were asked for and have ended; ``refusal``: why
    the last one did not take place.
    """

    holder: int
    server: int
    takeovers: int
    serving: bool
    identity: Identity  # the supervisor's process
    handovers: int = 0
    refusal: str = ""
    programs_go_on: bool = True  # the supervisor has /dev/fuse, so a successor can serve
    stopping: bool = False  # a further SIGTERM would make it give up
    release: str = ""  # the supervisor's; those before 0.11.0 leave it out


def is_upgrade() -> bool:
    """Whether a supervisor has started this program, for a mount that exists."""
    return UPGRADE in os.environ


def path_of(session_file_path: str) -> str:
    return f"{session_file_path}.holder"


def read(path: str) -> Status | None:
    """The status in this file; None if there is none, or another user has written it. Its supervisor may be dead."""
    try:
        return msgspec.json.decode(_read_own(path), type=Status)
    except FileNotFoundError, msgspec.DecodeError:
        return None


def _read_own(path: str) -> bytes:
    """Nothing if another user has written the file. Raises OSError."""
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK)) as file:
        return file.read() if os.fstat(file.fileno()).st_uid == os.geteuid() else b""


@contextmanager
def offering(path: str, python: str) -> Iterator[None]:
    """While the block runs, the supervisor with this status file hands over to that interpreter. Raises OSError."""
    place = Path(path + _OFFER)
    with new_file(place.parent, place.name) as new:
        new.file.write(os.fsencode(python))
        new.finish(place, durable=False)
    try:
        yield
    finally:
        place.unlink(missing_ok=True)


def take_offer(path: str) -> str:
    """The interpreter of :func:`offering`, once; empty if there is none."""
    with suppress(OSError):
        python = os.fsdecode(_read_own(path + _OFFER))
        os.unlink(path + _OFFER)
        return python
    return ""


def running_server(status: Status) -> Identity | None:
    """The server, while it runs under its supervisor. Without that, its process id may be another's."""
    server = processes.identity(status.server) if processes.is_running(status.identity) else None
    return server if server is not None and processes.is_running(server) else None


def wait_for_killed(session_file_path: str) -> None:
    """If a process of the previous mount was killed, give the other some time to commit. Only after its end can the
    next mount have the session file."""
    found = read(path_of(session_file_path))
    if found is not None and ((found.takeovers and not found.programs_go_on) or running_server(found) is None):
        unmounting.wait_ended([session_file_path], unmounting.STUCK_S)


def write(path: str, status: Status) -> None:
    """Write the status, unless a newer mount at the same point has the file.

    A failure is logged: the mount does not depend on it.
    """
    place = Path(path)
    try:
        other = (read(path) or status).identity
        if other.start_ticks > status.identity.start_ticks and processes.is_running(other):
            return
        place.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with new_file(place.parent, place.name) as new:
            new.file.write(msgspec.json.encode(status))
            new.finish(place, durable=False)
    except OSError as error:
        log.warning("%s: cannot be written, so commands will not find this mount's server: %s", path, error.strerror)


def remove(path: str, holder: int) -> None:
    """Remove the status file, unless it belongs to a newer mount at the same point."""
    with suppress(OSError):
        if (status := read(path)) is not None and status.holder == holder:
            os.unlink(path)
