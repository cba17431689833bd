"""Unmounts a mount of shoalfs, and waits until its process has committed what was written.

Linux sends neither SYNCFS nor DESTROY to this kind of FUSE filesystem, and umount(2) does not wait for its process. The
process commits after it has seen the connection end. So a command that unmounts has to wait for the process itself,
which holds the lock of its session file until it ends (`host/previous_session.py`).

The outcome is in a file beside the session file. The process writes it before its last commit and removes it if that
succeeded, so it also stays if the process is killed meanwhile. It writes the file again whenever the commit makes
progress, and the command waits for as long as that happens.
"""

import logging
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from shoalfs.base.errors import ShoalError
from shoalfs.host import mountinfo, mountpoint
from shoalfs.host.state_dir import StateDir
from shoalfs.process import system
from shoalfs.process.new_file import new_file
from shoalfs.process.progress import say

log = logging.getLogger("shoal.host.unmounting")

FLUSH_S: Final = 90.0  # without progress: longer than the process takes to give up
_WRITE_BACK_S: Final = 6.0  # a mount that goes on commits what was written within five seconds
_LOSS_BYTES_MAX: Final = 1_000


def unmount(mounted: mountinfo.Mount, state: StateDir) -> None:
    """``state``: the state directory that the mount was started with. Raises ShoalError if it stays mounted, and if
    writes were lost."""
    point, paths = mounted.point, session_files(mounted, state)
    filesystem = _filesystem(mounted)
    sessions = {path: fd for path in paths if (fd := _open_if_locked(path)) is not None}
    try:
        mountpoint.unmount(point, lazy=False)
        is_elsewhere = filesystem is not None and _filesystem(mounted) == filesystem
        for path, fd in sessions.items():
            if not is_elsewhere:
                _wait_committed(point, path, fd)
            elif not system.lock_within(fd, _WRITE_BACK_S):
                say(f"{point}: it is still mounted elsewhere, as in a container, so its process continues")
                return
            if loss := take_loss(path):
                raise ShoalError(f"umount: {point}: unmounted, but {loss}: read its log")
    finally:
        for fd in sessions.values():
            os.close(fd)


def _wait_committed(point: str, session_file: str, fd: int) -> None:
    """Wait until the mount's process ends. Raises ShoalError if it makes no progress."""
    while not system.lock_within(fd, FLUSH_S):
        if not is_committing(session_file):
            raise ShoalError(
                f"umount: {point}: unmounted, but its process has neither ended nor committed anything for "
                f"{FLUSH_S:g} s: keep the cluster running, and read the mount's log"
            )
        say(f"{point}: unmounted, and still committing what was written")


def is_committing(session_file: str) -> bool:
    """Whether the last commit of the mount's process has made progress within FLUSH_S."""
    with suppress(OSError):
        return abs(time.time() - _loss_file(session_file).lstat().st_mtime) < FLUSH_S
    return False


def unmount_or_detach(mounted: mountinfo.Mount, state: StateDir) -> None:
    """As :func:`unmount`. A mount that is dead or does not respond is detached: nothing in it can be saved any more."""
    if mountpoint.condition(mounted.point) is mountpoint.Condition.SHOAL:
        unmount(mounted, state)
    else:
        mountpoint.unmount(mounted.point, lazy=True)
    say(f"unmounted {mounted.point}")


def note_loss(session_file: str, loss: str) -> None:
    """For the mount's process: what would be lost if it ended now; empty: nothing. A failure is logged."""
    path = _loss_file(session_file)
    try:
        if not loss:
            path.unlink(missing_ok=True)
            return
        with new_file(path.parent, path.name) as new:
            new.file.write(loss.encode(errors="replace"))
            new.finish(path, durable=False)
    except OSError as error:
        log.info("%s: %s: only this log will report lost writes", path, error.strerror)


def _loss_file(session_file: str) -> Path:
    return Path(f"{session_file}.lost")


def take_loss(session_file: str) -> str:
    """What the mount's process could not commit, once it has ended; empty: nothing. The note is removed."""
    path = _loss_file(session_file)
    try:
        with open(path, "rb", opener=without_following) as file:
            loss = file.read(_LOSS_BYTES_MAX).decode(errors="replace")
    except FileNotFoundError:
        return ""
    path.unlink(missing_ok=True)
    return loss


def session_files(mounted: mountinfo.Mount, state: StateDir) -> list[str]:
    """The places where the mount may have it. The sockets of a cluster of `shoal up` show its state directory."""
    sockets = [Path(address.removeprefix("unix:")) for address in mounted.mds if address.startswith("unix:")]
    states = [state, StateDir(), *(StateDir(str(path.parent.parent)) for path in sockets if path.parent.name == "sock")]
    return list(dict.fromkeys(path for one in states for path in one.session_files(mounted.point)))


def _open_if_locked(path: str) -> int | None:
    """A descriptor of the session file, if a mount's process holds it."""
    try:
        fd = without_following(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:  # it is not there, or another user's
        return None
    if system.lock(fd):
        os.close(fd)
        return None
    return fd


def without_following(path: str | Path, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)


def _filesystem(mounted: mountinfo.Mount) -> int | None:
    """Identifies the filesystem as long as it is mounted anywhere, in any namespace; None afterwards, and without
    sysfs. Its device number alone would not do, because the next filesystem gets it."""
    with suppress(OSError):
        return os.stat(f"/sys/class/bdi/{mounted.device}").st_ino
    return None
