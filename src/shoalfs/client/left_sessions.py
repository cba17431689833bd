"""Ends the sessions of clients on this machine that were killed, so that other clients do not wait for their leases.

Each client keeps a locked file with the nonce of its session (`host/previous_session.py`), in one directory for each
user and cluster. A file without a lock belongs to a process that has ended without closing its session. Every client
looks for such files, because the one that was killed may have no successor: a reader of a data set, for example.
"""

import hashlib
import logging
import os
import secrets
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.host.previous_session import SessionFile, session_file
from shoalfs.mds.client.session import MdsClient
from shoalfs.process import system

log = logging.getLogger("shoal.client.left_sessions")

_LOOK_S: Final = 1.0
_SUFFIX: Final = ".session"


def directory_of(nodes: tuple[str, ...]) -> str:
    """The directory for clients of this user to the cluster with these metadata nodes."""
    base = os.environ.get("XDG_RUNTIME_DIR") or os.path.join(tempfile.gettempdir(), f"shoalfs-{os.getuid()}")
    cluster = hashlib.blake2b("\n".join(sorted(nodes)).encode(), digest_size=8).hexdigest()
    return os.path.join(base, "shoalfs", cluster)


def own_file(directory: str) -> AbstractContextManager[SessionFile | None]:
    """The file of a new client."""
    return session_file(os.path.join(directory, secrets.token_hex(8) + _SUFFIX))


async def end_left(directory: str, session: MdsClient) -> None:
    """End sessions of killed clients until cancelled."""
    while True:
        for file in _left(directory):
            try:
                await session.end_left(file.nonce)
                file.remember(b"")
            except ShoalError as error:
                log.info("cannot end the session of a client that was killed, it will expire: %s", error)
            finally:
                file.close()
        await trio.sleep(_LOOK_S)


def _left(directory: str) -> Iterator[SessionFile]:
    """Lock and yield the files that have a nonce and are not locked."""
    try:
        names = os.listdir(directory)
    except OSError:
        return
    for name in names:
        path = os.path.join(directory, name)
        try:
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
        except OSError:
            continue  # it was removed meanwhile
        # A new client locks its file before it writes its nonce, so an empty one is left alone.
        if name.endswith(_SUFFIX) and SessionFile(path, fd).nonce and system.lock(fd):
            yield SessionFile(path, fd)
        else:
            os.close(fd)
