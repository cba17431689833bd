"""What is mounted on this node, and whether it responds."""

import errno
import os
import threading
from concurrent.futures import Future
from typing import Final

from shoalfs.csi import volume_ids
from shoalfs.host import mountinfo

ANSWER_S: Final = 10.0  # a failover of the cluster takes a few seconds

_asking: Final[dict[str, Future[os.statvfs_result]]] = {}
_lock: Final = threading.Lock()


def at(point: str) -> mountinfo.Mount | None:
    return mountinfo.mounted_at(point, mountinfo.mounts())


def of_volume(volume_id: str, point: str) -> mountinfo.Mount | None:
    """The mount at ``point``, if it shows this volume or a part of it."""
    mount, (_, path) = at(point), volume_ids.split(volume_id)
    if mount is not None and mount.dataset is not None:
        return mount if mount.dataset[0] == path else None
    return mount if mount is not None and mount.is_shoal and (mount.subdir or "/") == path else None


def statistics(point: str) -> os.statvfs_result:
    """Return statvfs(2) of a mount.

    Raises OSError: TimeoutError after ANSWER_S, FileNotFoundError if the volume's directory was removed.

    A system call that waits cannot be cancelled. It is left in its thread, and later callers wait for the same one.
    """
    with _lock:
        answer = _asking.get(point)
        if answer is None:
            answer = _asking[point] = Future()
            threading.Thread(target=_ask, args=(point, answer), daemon=True).start()
    return answer.result(ANSWER_S)


def _ask(point: str, answer: Future[os.statvfs_result]) -> None:
    found: os.statvfs_result | OSError
    try:
        found = os.statvfs(point)
        if os.stat(point).st_nlink == 0:
            found = FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), point)
    except OSError as error:
        found = error
    with _lock:
        del _asking[point]
    if isinstance(found, OSError):
        answer.set_exception(found)
    else:
        answer.set_result(found)


def is_dead(point: str) -> bool:
    """Whether the mount has no process any more. One that is slow, or whose cluster is unreachable, is alive."""
    try:
        statistics(point)
    except OSError as error:
        return error.errno in (errno.ENOTCONN, errno.ECONNABORTED)
    return False
