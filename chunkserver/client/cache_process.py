"""Keeps a cache server running as long as a mount uses its directory.

The server holds one lock file, and the mounts share another. So each side sees the end of the other, however it came.
"""

import fcntl
import logging
import os
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.chunkserver.client.node_cache import CachePaths

if TYPE_CHECKING:
    import subprocess

log: Final = logging.getLogger("shoal.node_cache")

_FLOCK: Final = struct.Struct("hhqqi4x")  # struct flock of fcntl(2)
_LOOK_S: Final = 1.0
_RETRY_S_MAX: Final = 300.0


@contextmanager
def locked(path: str, *, shared: bool) -> Iterator[int]:
    """Lock a file for the length of the block. Raises BlockingIOError if another process is in the way."""
    with open(path, "a+b") as file:
        fcntl.fcntl(file, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_RDLCK if shared else fcntl.F_WRLCK, 0, 0, 0, 0))
        yield file.fileno()


def is_locked(path: str) -> bool:
    try:
        with open(path, "rb") as file:
            found = fcntl.fcntl(file, fcntl.F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0))
    except FileNotFoundError:
        return False
    return bool(_FLOCK.unpack(found)[0] != fcntl.F_UNLCK)


def keep_running(paths: CachePaths, start: Callable[[], subprocess.Popen[bytes]], tried: threading.Event) -> None:
    """Start the cache server whenever none runs.

    Call this in a thread that ends with its process: the disk may hang. ``start`` returns a server that is ready.
    ``tried`` is set when one runs, or could not be started.
    """
    pause_s, child = _LOOK_S, None
    while True:
        try:
            paths.prepare()
            with locked(paths.mounts_lock, shared=True) as lock:
                while os.fstat(lock).st_nlink:
                    if (child is None or child.poll() is not None) and not is_locked(paths.server_lock):
                        child = _started(paths, start)
                    tried.set()
                    time.sleep(pause_s := _LOOK_S)
        except (OSError, ShoalError, UserError) as error:
            log.warning("cache %s does not start, trying again in %g s: %s", paths.top, pause_s, error)
            tried.set()
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _RETRY_S_MAX)


def _started(paths: CachePaths, start: Callable[[], subprocess.Popen[bytes]]) -> subprocess.Popen[bytes] | None:
    """Start the cache server, and return its process; None if another mount was quicker."""
    try:
        return start()
    except ShoalError, UserError:
        if not is_locked(paths.server_lock):
            raise
        return None
