"""Saves the nonce of a mount's session, so that the next mount can close the session if this one is killed.

Until its TTL has expired, such a session keeps its write leases, locks and open files, and other clients wait for them.
The next mount at the same point can close it at once (:class:`~shoalfs.mds.client.session.PreviousSession`), if it
knows that the process has ended.

**The lock.** A mount holds a lock (flock(2)) on its file as long as its process lives, whatever happens to its mount
point, and independent of process ids in containers. The mount that gets the lock closes the previous session. If the
previous process still runs, because its mount was only detached (``umount -l``), the new mount closes no session and
saves no nonce.

**The file** has 32 hex digits and a newline, or nothing. The nonce is written before the session is opened: after a
crash in between, the next mount opens a session with it and closes that. The file is not synced: if a power failure
takes it, other clients wait for the TTL. Any other content counts as no nonce. The file is removed when the session was
closed in a clean shutdown.
"""

import logging
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from shoalfs.process import system

log = logging.getLogger("shoal.host.previous_session")

_TRIES: Final = 5  # attempts to lock the file before another mount removes it
_LINE: Final = re.compile(rb"[0-9a-f]{32}\n")
_MODE: Final = 0o600  # the nonce allows its reader to end the session
_NOT_WRITTEN: Final = (
    "%s: cannot write the session file (%s): if this mount is killed, other mounts wait until its session expires"
)


class SessionFile:
    """The file that keeps the nonce of a mount's session.

    ``nonce``: of the previous mount's session; empty if there is none to close.
    """

    def __init__(self, path: str, fd: int) -> None:
        self._path = path
        self._fd = fd
        line = os.pread(fd, 64, 0)
        self.nonce = bytes.fromhex(line.decode()) if _LINE.fullmatch(line) else b""

    def fileno(self) -> int:
        return self._fd

    def close(self) -> None:
        os.close(self._fd)

    def remember(self, nonce: bytes) -> None:
        """Save the nonce, see :class:`~shoalfs.mds.client.session.PreviousSession`. If that fails, other clients will
        wait for the TTL."""
        try:
            os.ftruncate(self._fd, 0)
            if nonce:
                os.pwrite(self._fd, f"{nonce.hex()}\n".encode(), 0)
            else:
                os.unlink(self._path)
        except OSError as error:
            log.warning(_NOT_WRITTEN, self._path, error.strerror)


@contextmanager
def session_file(path: str) -> Iterator[SessionFile | None]:
    """The saved session at ``path``, whose directory is created if it is missing, for as long as the block lasts. None:
    no session can be closed or saved, because the previous mount's process lives, or the file cannot be written."""
    file = locked_session_file(path)
    try:
        yield file
    finally:
        if file is not None:
            file.close()


def locked_session_file(path: str) -> SessionFile | None:
    """As :func:`session_file`, until it is closed."""
    fd = _locked(path)
    return None if fd is None else SessionFile(path, fd)


def _locked(path: str) -> int | None:
    """A descriptor of the file at ``path``, locked."""
    for _ in range(_TRIES):
        try:
            os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, _MODE)
        except OSError as error:
            log.info(_NOT_WRITTEN, path, error.strerror)
            return None
        try:
            if not system.lock(fd):
                log.info(
                    "%s: the process of the previous mount still runs. "
                    "If this one is killed, other mounts wait until its session expires",
                    path,
                )
                os.close(fd)
                return None
            if os.path.samestat(os.fstat(fd), os.stat(path)):
                return fd
        except FileNotFoundError:
            pass
        os.close(fd)  # it was removed between the two calls
    return None
