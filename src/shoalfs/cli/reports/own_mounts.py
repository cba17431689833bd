"""What concerns one user on the mounts of this machine, for `shoal status` and `shoal doctor`.

All of it comes through the mounts (`host/mount_attributes.py`), so it takes no operator's rights. A mount first answers
what it knows by itself; the cluster is asked only if the mount is not waiting for it.
"""

import errno
import os
import shlex
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from shoalfs.base.errors import UserError
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.host import joined, lost_changes, mount_attributes, mountinfo
from shoalfs.host.mount_attributes import OwnLimit, Uncommitted
from shoalfs.host.state_dir import StateDir
from shoalfs.mds.messages import Account, AccountKind, AccountStatus
from shoalfs.mds.messages.protection import Protection

ANSWER_S: Final = 6.0  # for each answer; a mount notices an outage sooner
HOME_AWAY: Final = "your home directory does not answer, so clusters of your own cannot be found: tell an operator"
_LOOK_S: Final = 0.02
_DEAD: Final = (errno.ENOTCONN, errno.ECONNABORTED)


@dataclass
class OwnMount:
    """What one mount has said about this user.

    ``trouble`` says why the rest is not known. Each of ``quotas`` has the path at which it was asked for.
    ``protection``: for each directory that was asked about, what protects it, or why that is not known.
    """

    point: str
    has_answered: bool = False
    trouble: str = ""
    held: Uncommitted = field(default_factory=Uncommitted)
    lost: int = 0
    fenced: tuple[str, ...] = ()
    free_bytes: int | None = None
    quotas: list[tuple[str, AccountStatus]] = field(default_factory=list)
    limits: Sequence[OwnLimit] = ()
    protection: dict[str, Protection | str] = field(default_factory=dict)
    asked_s: float = field(default_factory=time.monotonic)

    @property
    def state(self) -> str:
        """One of "well", "waiting", "unknown" and "failed"."""
        if not self.has_answered:
            return "failed"
        return "waiting" if self.held.waits else "unknown" if self.trouble else "well"

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield the mount's problems, each with what the user can do."""
        if not self.has_answered:
            yield self.trouble, "tell an operator"
        elif self.trouble:
            yield f"quotas and limits are not known: {self.trouble}", "try again; if that stays so, tell an operator"
        for wait in self.held.waits:
            yield f"the mount is waiting for {wait}", "calls pause and then go on; if that lasts, tell an operator"
        if self.held.waits and self.held:
            yield f"{self.held} are not committed yet", "they are kept as long as this machine and its mount run"
        if self.lost or self.fenced:
            command = f"shoal acknowledge {shlex.quote(self.point)}"
            what = f"{self.lost or 'some'} changes were lost"
            if self.fenced:
                what += f", so further ones of {', '.join(self.fenced)} get EIO"
            yield what, f"`{command} --list` names them; run `{command}`, and write them again"


def ask(mounts: Sequence[mountinfo.Mount], directories: Sequence[str] | None = None) -> list[OwnMount]:
    """All at once, so that one that hangs holds up no other. With ``directories`` also the quotas and limits, with the
    quotas and the protection of those directories."""
    found = [OwnMount(mount.point) for mount in mounts]
    threads = [threading.Thread(target=_fill, args=(one, directories), daemon=True) for one in found]
    for thread in threads:
        thread.start()
    for one, thread in zip(found, threads, strict=True):
        while thread.is_alive() and time.monotonic() < one.asked_s + ANSWER_S:
            thread.join(_LOOK_S)
        if thread.is_alive():  # its call cannot be cancelled, and ends with this process
            _give_up(one)
    return found


def is_home_away() -> bool:
    """Whether the places where commands look for this user's clusters hang, or are on a dead mount. They are in the
    home directory, which may be on the very mount that the user asks about."""
    has_answered = threading.Event()

    def look() -> None:
        try:
            joined.default_config(StateDir())
        except (UserError, OSError) as error:  # the command meets any other again
            if isinstance(error, OSError) and error.errno in _DEAD:
                return
        has_answered.set()

    (thread := threading.Thread(target=look, daemon=True)).start()
    thread.join(ANSWER_S)
    return not has_answered.is_set()


def _give_up(one: OwnMount) -> None:
    if one.has_answered:
        one.held = Uncommitted(waits=(f"an answer of the cluster ({ANSWER_S:g} s so far)",))
    else:
        one.trouble = f"the mount has not answered for {ANSWER_S:g} s"


def _fill(one: OwnMount, directories: Sequence[str] | None) -> None:
    inside = (path for path in directories or () if path == one.point or any(_up_to(one.point, path)))
    one.protection = dict.fromkeys(inside, "the mount or its cluster does not answer")
    try:
        one.held = mount_attributes.read(one.point, mount_attributes.WAITS, Uncommitted)
        losses = lost_changes.first_page(one.point)
        one.lost, one.fenced, one.has_answered = losses.count, losses.fenced, True
        if directories is not None and not one.held.waits:
            _fill_from_cluster(one, directories)
    except UserError:
        one.trouble = "the mount runs an older release, and has to be upgraded"
    except OSError as error:
        one.trouble = "the process of the mount has ended" if error.errno in _DEAD else error.strerror or str(error)


def _fill_from_cluster(one: OwnMount, directories: Sequence[str]) -> None:
    def answer(call: Callable[[], Any]) -> Any:
        one.asked_s = time.monotonic()
        return call()

    def add_quota(path: str, attribute: bytes, *, also_without: bool = False) -> None:
        status = answer(partial(mount_attributes.read, path, attribute, AccountStatus))
        if also_without or status.quota is not None:
            one.quotas.append((path, status))

    own = mount_attributes.quota_of(Account(AccountKind.USER, os.geteuid()))
    with suppress(PermissionError):  # a grant may give this user no id of their own
        add_quota(one.point, own, also_without=True)
    for gid in sorted({os.getegid(), *os.getgroups()}):
        with suppress(PermissionError):
            add_quota(one.point, mount_attributes.quota_of(Account(AccountKind.GROUP, gid)))
    for directory in sorted({one.point, *(up for path in directories for up in _up_to(one.point, path))}):
        with suppress(PermissionError, FileNotFoundError, NotADirectoryError):
            if answer(partial(_is_directory_of, one.point, directory)):
                add_quota(directory, mount_attributes.QUOTA)
    one.limits = answer(partial(mount_attributes.read, one.point, mount_attributes.LIMITS, list[OwnLimit]))
    space = answer(partial(os.statvfs, one.point))
    one.free_bytes = space.f_bavail * space.f_frsize
    for path in one.protection:
        found = answer(partial(_protection, one.point, path))
        # A new dictionary, because after a timeout another thread reads the old one.
        one.protection = {key: value for key, value in (one.protection | {path: found}).items() if value is not None}


def _protection(point: str, path: str) -> Protection | str | None:
    """For a file, that of its directory. None in a snapshot, and if a link or another mount leads out of this one."""
    try:
        if not _is_live_in(point, path):
            return None
        directory = path if os.path.isdir(path) else os.path.dirname(os.path.realpath(path))
        return mount_attributes.read(directory, mount_attributes.PROTECTION, Protection)
    except UserError:
        return "the mount runs an older release"
    except OSError as error:
        return "the cluster runs an older release" if error.errno == errno.EPROTO else error.strerror or str(error)


def _up_to(point: str, path: str) -> Iterator[str]:
    """The path and those above it, as far as they are below the mount point."""
    while path.startswith(point.rstrip("/") + "/") and path != point:
        yield path
        path = os.path.dirname(path)


def _is_directory_of(point: str, path: str) -> bool:
    return os.path.isdir(path) and _is_live_in(point, path)


def _is_live_in(point: str, path: str) -> bool:
    """Whether it is on this mount, and in no snapshot."""
    status = os.stat(path)
    return status.st_dev == os.stat(point).st_dev and not is_shown(status.st_ino)
