"""Unmounts a mount of shoalfs, and waits until its process has committed what was written.

Linux sends neither SYNCFS nor DESTROY to this kind of FUSE filesystem, and umount(2) does not wait for its process. The
process commits after it has seen the connection end. So a command that unmounts has to wait for the process itself,
which holds the lock of its session file until it ends (`host/previous_session.py`).

The outcome is in a **note** beside the session file, which says what is lost if the process ends now
(`fs/fuse/loss_report.py`). So it also stays if the process is killed. The process writes it again whenever its last
commit makes progress, and the command waits for as long as that happens.
"""

import logging
import os
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from shoalfs.base.errors import ShoalError
from shoalfs.host import commit_check, mountinfo, mountpoint
from shoalfs.host.state_dir import StateDir
from shoalfs.process import system
from shoalfs.process.new_file import new_file
from shoalfs.process.progress import say

log = logging.getLogger("shoal.host.unmounting")

FLUSH_S: Final = 90.0  # without progress: longer than the process takes to give up
STUCK_S: Final = 10.0  # without progress; then a mount notes that it has uncommitted changes
MAY_BE_LOST: Final = "writes may be lost: the mount's process ended before it had committed them"
KILLED: Final = "the mount was dead: the last writes to files that were open may be lost"
STILL_COMMITS: Final = "the mount is dead, and its last changes are not committed yet"
REMEDY: Final = "fix what `shoal status` reports and try again"
_LOOK_S: Final = 0.1
_FORCED_S: Final = 3.0
_WRITE_BACK_S: Final = 6.0  # a mount that goes on commits what was written within five seconds
_LOSS_BYTES_MAX: Final = 1_000


class _ProcessHangs(ShoalError):
    """The mount is gone, and its process makes no progress."""


def unmount(mounted: mountinfo.Mount, state: StateDir, *, force: bool = False, force_by: str = "add --force") -> str:
    """Unmount, and return a line about what was lost; empty if nothing was.

    ``state``: the state directory that the mount was started with. ``force``: detach a mount that cannot commit;
    ``force_by`` says how the user asks for that. Raises ShoalError if it stays mounted, or if its process does not end.
    """
    point = mounted.point
    if mounted.cluster_of_all:
        return _unmount_each(point, state, force=force, force_by=force_by)
    if why := commit_check.obstacle(mounted, _FORCED_S if force else commit_check.TIMEOUT_S):
        if not force:
            raise ShoalError(f"umount: {point}: {why}: {REMEDY}, or {force_by} to give them up")
        mountpoint.unmount(point, lazy=True)
        return f"umount: {point}: unmounted, but writes may be lost: {why}: read its log"
    paths = session_files(mounted, state)
    if commit_check.is_dead(point):
        has_ended = _wait_for_dead(point, paths, _FORCED_S if force else commit_check.TIMEOUT_S)
        if has_ended is None and (new := mountinfo.mounted_at(point, mountinfo.mounts())) is not None:
            return unmount(new, state, force=force, force_by=force_by)
        if not (has_ended or force):
            raise ShoalError(f"umount: {point}: {STILL_COMMITS}: {REMEDY}, or {force_by} to give them up")
        mountpoint.unmount(point, lazy=True)
        say(f"{point}: {KILLED}")
        return outcome(point, paths) if has_ended else f"umount: {point}: unmounted, but {STILL_COMMITS}: read its log"
    try:
        if not _unmount_and_wait(mounted, paths):
            say(f"{point}: it is still mounted elsewhere, as in a container, so its process continues")
    except _ProcessHangs as error:
        if not force:
            raise
        return str(error)
    return outcome(point, paths)


def _wait_for_dead(point: str, paths: Sequence[str], timeout_s: float) -> bool | None:
    """Whether the processes of a dead mount end in this time. None: a new mount has replaced it."""
    give_up_s = time.monotonic() + timeout_s
    while not wait_ended(paths, _LOOK_S):
        mounted = mountinfo.mounted_at(point, mountinfo.mounts())
        if mounted is not None and mounted.is_shoal and not commit_check.is_dead(point):
            return None
        if time.monotonic() >= give_up_s:
            return False
    return True


def _unmount_each(top: str, state: StateDir, *, force: bool, force_by: str) -> str:
    """Unmount the filesystems of `shoal mount -o all`, and then their directory. If one refuses, the placeholders of
    those before it stay."""
    losses = []
    while below := [one for one in mountinfo.mounts_below(top, mountinfo.mounts()) if one.is_shoal]:
        losses.append(unmount(below[-1], state, force=force, force_by=force_by))
        if losses[-1] and len(below) > 1:
            say(losses[-1])  # a later one may refuse
    for other in (one for one in mountinfo.mounts_below(top, mountinfo.mounts()) if not one.is_placeholder):
        raise ShoalError(f"umount: {top}: {other.point} is mounted inside it: unmount that first")
    mountpoint.unmount(top, lazy=True)  # with the placeholders, at one moment
    return next(filter(None, reversed(losses)), "")


def unmount_all(
    mounts: Sequence[mountinfo.Mount], state: StateDir, *, force: bool, force_by: str = "add --force"
) -> list[str]:
    """As :func:`unmount`, the last one first. Returns the points of those that have lost something. Each loss is
    printed at once, because a later mount may refuse."""
    lossy = []
    for mounted in reversed(mounts):
        loss = unmount(mounted, state, force=force, force_by=force_by)
        say(loss or f"unmounted {mounted.point}")
        if loss:
            lossy.append(mounted.point)
    return lossy


def fail_if_lost(points: Sequence[str]) -> None:
    """Fail if any of these mounts may have lost writes.

    A command calls this when it has done the rest of its work. Raises ShoalError.
    """
    if points:
        raise ShoalError(
            f"{', '.join(dict.fromkeys(points))}: writes may be lost: check the files that were written last"
        )


def outcome(point: str, paths: Iterable[str]) -> str:
    """A line about what the ended process with one of these session files has lost; empty: nothing, or it has been
    reported."""
    losses = [take_loss(path) for path in paths if not is_running(path)]
    return next((f"umount: {point}: unmounted, but {loss}: read its log" for loss in losses if loss), "")


def wait_ended(paths: Iterable[str], timeout_s: float) -> bool:
    """Wait until no process holds one of these session files. Returns False if that takes longer."""
    for path in paths:
        if (fd := _open_if_locked(path)) is not None:
            with open(fd, "rb"):
                if not system.lock_within(fd, timeout_s):
                    return False
    return True


def _unmount_and_wait(mounted: mountinfo.Mount, paths: list[str]) -> bool:
    """Unmount, and wait until the mount's process has committed. Returns False if the process goes on."""
    filesystem = _filesystem(mounted)
    sessions = {path: fd for path in paths if (fd := _open_if_locked(path)) is not None}
    try:
        mountpoint.unmount(mounted.point, lazy=False)
        if filesystem is not None and _filesystem(mounted) == filesystem:
            return all(system.lock_within(fd, _WRITE_BACK_S) for fd in sessions.values())
        for path, fd in sessions.items():
            _wait_committed(mounted.point, path, fd)
        return True
    finally:
        for fd in sessions.values():
            os.close(fd)


def _wait_committed(point: str, session_file: str, fd: int) -> None:
    """Wait until the mount's process ends. Raises ShoalError if it makes no progress."""
    while not system.lock_within(fd, FLUSH_S):
        if not is_committing(session_file):
            raise _ProcessHangs(
                f"umount: {point}: unmounted, but its process has neither ended nor committed anything for "
                f"{FLUSH_S:g} s: keep the cluster running, and read the mount's log"
            )
        say(f"{point}: unmounted, and still committing what was written")


def wait_detached(session_file: str) -> str:
    """Give a process whose mount is gone from here the time to commit, or to note that it cannot. Returns its note."""
    if (fd := _open_if_locked(session_file)) is not None:
        try:
            if not system.lock_within(fd, STUCK_S + 2):
                return noted_loss(session_file)
        finally:
            os.close(fd)
    return take_loss(session_file)


def is_committing(session_file: str) -> bool:
    """Whether the last commit of the mount's process has made progress within FLUSH_S."""
    with suppress(OSError):
        return abs(time.time() - _loss_file(session_file).lstat().st_mtime) < FLUSH_S
    return False


def is_running(session_file: str) -> bool:
    """Whether the process of a mount holds this file."""
    if (fd := _open_if_locked(session_file)) is not None:
        os.close(fd)
    return fd is not None


def note_loss(session_file: str, loss: str) -> None:
    """Write down what the mount would lose if its process ended now; empty: nothing. A failure is logged."""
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


def noted_loss(session_file: str) -> str:
    """The note; empty if there is none, or it is another user's."""
    try:
        with open(_loss_file(session_file), "rb", opener=without_following) as file:
            return file.read(_LOSS_BYTES_MAX).decode(errors="replace")
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return ""


def take_loss(session_file: str) -> str:
    """What the mount's process has lost, once it has ended; empty: nothing. The note is removed."""
    if loss := noted_loss(session_file):
        note_loss(session_file, "")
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
