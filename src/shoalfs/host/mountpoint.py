"""The state of a mount point, and how to unmount it.

This works with any filesystem that is mounted there.
"""

import enum
import errno
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue
from typing import Final

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.host import mountinfo
from shoalfs.process import umask

ANSWER_S: Final = 10.0  # for a mount to begin listing its root; a failover of the cluster takes a few seconds
_POLL_S: Final = 0.05
IN_CONTAINER: Final = (
    "start a container with --device /dev/fuse --cap-add SYS_ADMIN, and under AppArmor with "
    "--security-opt apparmor=unconfined"
)
_UMOUNT_S: Final = 120.0  # umount(8) waits while the last dirty pages are written


class Condition(enum.Enum):
    MISSING = "missing"
    NOT_A_DIRECTORY = "not a directory"
    FREE = "free"
    NOT_EMPTY = "not empty"
    SHOAL = "shoalfs is mounted"
    OTHER = "another filesystem is mounted"
    DEAD = "mounted, but its process is gone"
    SILENT = "mounted, but it does not answer"


def absolute(path: str) -> str:
    """Return ``path`` as mountinfo has it. Its last component is not accessed: a dead mount does not respond."""
    parent, name = os.path.split(os.path.abspath(path))
    return os.path.join(os.path.realpath(parent), name)


def condition(point: str) -> Condition:
    """The state of ``point``, which must be absolute. Waits at most ANSWER_S for a filesystem that is mounted there."""
    mounted = mountinfo.mounted_at(point, mountinfo.mounts())
    if mounted is not None and mounted.is_on_demand:
        return Condition.FREE  # an access waits until something is mounted there
    if mounted is not None and mounted.is_placeholder:
        return Condition.FREE
    try:
        name = _first_name(point)
    except FileNotFoundError:
        return Condition.MISSING
    except NotADirectoryError:
        return Condition.NOT_A_DIRECTORY
    except TimeoutError:
        return Condition.SILENT
    except OSError as error:
        if error.errno == errno.ENOTCONN:  # "Transport endpoint is not connected"
            return Condition.DEAD
        if mounted is None:
            raise
        name = ""
    if mounted is not None:
        return Condition.SHOAL if mounted.is_shoal or mounted.cluster_of_all else Condition.OTHER
    return Condition.NOT_EMPTY if name else Condition.FREE


def _first_name(point: str) -> str:
    """Return any name in a directory; empty if it has none. Raises as :func:`answer_of`."""

    def read() -> str:
        with os.scandir(point) as entries:
            return next((entry.name for entry in entries), "")

    return answer_of(point, read)


def answer_of[T](point: str, access: Callable[[], T]) -> T:
    """The result of an access to the mount at ``point``. Raises OSError, and TimeoutError after ANSWER_S.

    The system call that waits cannot be cancelled: it is left in a thread, which ends with this process.
    """
    answer: SimpleQueue[T | OSError] = SimpleQueue()

    def ask() -> None:
        try:
            answer.put(access())
        except OSError as error:
            answer.put(error)

    thread = threading.Thread(target=ask, daemon=True)
    thread.start()
    try:
        answered = answer.get(timeout=ANSWER_S)
    except Empty:
        raise TimeoutError(errno.ETIMEDOUT, "does not answer", point) from None
    thread.join()
    if isinstance(answered, OSError):
        raise answered
    return answered


def make_ready(point: str, *, create: bool) -> bool:
    """Prepare ``point`` for a mount; a dead mount there is unmounted first. Returns whether the directory was created.

    Raises UserError, with the remedy, if nothing can be mounted there.
    """
    found = condition(point)
    if found is Condition.DEAD:
        unmount(point, lazy=True)
        found = condition(point)
    if found is Condition.MISSING and create:
        with umask.for_others():
            os.makedirs(point)
        return True
    remedy = {
        Condition.MISSING: "no such directory: create it, or add --mkdir",
        Condition.NOT_A_DIRECTORY: "not a directory: name an empty directory",
        Condition.NOT_EMPTY: "not empty: name an empty directory",
        Condition.SHOAL: f"shoalfs is mounted there already: shoal umount {point}",
        Condition.OTHER: f"another filesystem is mounted there: umount {point}, or name another directory",
        Condition.DEAD: f"a dead mount could not be unmounted: umount -l {point}",
        Condition.SILENT: f"a mount that does not answer: shoal umount -l {point}",
    }
    if found is not Condition.FREE:
        raise UserError(f"mount point: {point}: {remedy[found]}")
    return False


def unmount(point: str, *, lazy: bool) -> None:
    """Unmount ``point``. ``lazy``: detach it now, and clean up when it is no longer busy.

    Raises ShoalError if it is busy, or if the caller may not unmount it. Dead mounts that it has replaced go, too.
    """
    top = mountinfo.mounted_at(point, mounts := mountinfo.mounts())
    _unmount_top(point, lazy=lazy)
    if top is not None:
        remove_covered(point, mountinfo.covered_by(top.device, point, mounts))


def remove_covered(point: str, devices: Sequence[str]) -> None:
    """Unmount the dead mounts that an unmount has laid open, see :func:`mountinfo.covered_by`."""

    def is_on_top(device: str) -> bool:
        top = mountinfo.mounted_at(point, mountinfo.mounts())
        return top is not None and top.device == device

    for device in devices:
        if is_on_top(device) and condition(point) is Condition.DEAD:  # a new mount may have got that number
            try:
                _unmount_top(point, lazy=True)
            except ShoalError:
                if is_on_top(device):  # or else the mount's process and a command have both tried
                    raise


def _unmount_top(point: str, *, lazy: bool) -> None:
    if os.geteuid() == 0:
        # -i: the helper calls this function. -c: no stat(2) of the mount, which waits if its cluster is away.
        command = ["umount", "-i", "-c", *(["-l"] if lazy else []), point]
    else:
        tool = shutil.which("fusermount3")
        if tool is None:
            raise UserError("umount: fusermount3: not found: install the package fuse3")
        command = [tool, "-u", *(["-z"] if lazy else []), point]
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=_UMOUNT_S
        )
    except subprocess.TimeoutExpired:
        raise ShoalError(f"umount: {point}: not done after {_UMOUNT_S:g} s: shoal umount -l {point}") from None
    if done.returncode == 0:
        return
    stderr = " ".join(done.stderr.split())
    if "busy" in stderr:
        raise ShoalError(
            f"umount: {point}: busy: stop the programs that use it (fuser -vm {point}), or shoal umount -l {point}"
        )
    raise ShoalError(f"umount: {point}: {stderr or f'exit status {done.returncode}'}")


def wait_answers(point: str, timeout_s: float) -> None:
    """Wait until shoalfs lists its root at ``point``. Raises ShoalError if it does not in time."""
    deadline = time.monotonic() + timeout_s
    why = "nothing is mounted"
    while time.monotonic() < deadline:
        mounted = mountinfo.mounted_at(point, mountinfo.mounts())
        if mounted is not None and (mounted.is_shoal or mounted.cluster_of_all):
            try:
                _first_name(point)
            except OSError as error:
                why = error.strerror or str(error)
            else:
                return
        time.sleep(_POLL_S)
    raise ShoalError(f"mount: {point}: does not answer after {timeout_s:g} s ({why}): read its log")
