"""MountedTree: opens the paths of a client in the mounts of this machine.

It keeps no descriptor between calls. So a client does not make a mount busy, needs nothing after fork, and continues
when the filesystem is mounted again.
"""

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from fcntl import ioctl
from typing import NamedTuple

from shoalfs.base.errors import PosixError
from shoalfs.client.mounted import system_calls as system
from shoalfs.client.paths import Path, split
from shoalfs.fs.base import fetch_ioctl
from shoalfs.host import mountinfo


class Branch(NamedTuple):
    """The paths that begin with the names ``prefix`` are below ``directory``, which is in ``mount``."""

    prefix: tuple[bytes, ...]
    directory: str
    mount: mountinfo.Mount


class MountedTree:
    """A path belongs to the first branch that has it. Without a prefix, symlinks and ``..`` stay in the branch as after
    chroot(2); with one, those that would leave it give EACCES. No path leads into another filesystem.

    All methods block, and raise OSError, or PosixError for a path that is too long."""

    def __init__(self, branches: Sequence[Branch]) -> None:
        self.branches = tuple(branches)

    @classmethod
    def below(cls, directory: str, mount: mountinfo.Mount) -> MountedTree:
        """A directory of a mount is the root."""
        return cls([Branch((), directory, mount)])

    @classmethod
    def of_cluster(cls, mounts: Sequence[mountinfo.Mount]) -> MountedTree:
        """Paths are those of the cluster, so that they mean the same files to every user."""
        branches = [Branch(tuple(split(mountinfo.path_inside(one.point, one))), one.point, one) for one in mounts]
        return cls(sorted(branches, key=lambda branch: (branch.mount.is_read_only, len(branch.prefix))))

    def rooted(self, root: str) -> MountedTree:
        """The tree whose root is this directory."""
        with system.closed_after(self.open(root, os.O_PATH | os.O_DIRECTORY)) as directory:
            return self.below(os.readlink(system.path_of(directory)), self._branch(split(root))[0].mount)

    def open(self, path: Path, flags: int, mode: int = 0) -> int:
        """As open(2)."""
        return self._open(split(path), flags, mode)

    @contextmanager
    def found(self, path: Path, *, follow: bool = True) -> Iterator[int]:
        """A descriptor that only names the file (O_PATH)."""
        with system.closed_after(self.open(path, os.O_PATH | (0 if follow else os.O_NOFOLLOW))) as descriptor:
            yield descriptor

    @contextmanager
    def parent(self, path: Path) -> Iterator[tuple[int, bytes]]:
        """The directory of the last name, and that name; "." if the path ends in no name that could be changed."""
        names = split(path)
        slash = b""
        if names[-1:] == [b"."]:
            names, slash = names[:-1], b"/"
        below = self._branch(names)[1]
        name = names.pop() + slash if below and below[-1] != b".." else b"."
        with system.closed_after(self._open(names, os.O_PATH | os.O_DIRECTORY, 0)) as directory:
            yield directory, name

    def local_path(self, path: Path) -> str:
        branch, below = self._branch(split(path))
        return os.path.join(branch.directory, *map(os.fsdecode, below))

    def announce(self, paths: Sequence[Path]) -> None:
        """Have the mounts fetch the small ones of these files together. Errors are left to the reads that follow."""
        by_branch: dict[Branch, list[bytes]] = {}
        for path in paths:
            with suppress(OSError, PosixError):
                branch, below = self._branch(split(path))
                by_branch.setdefault(branch, []).append(b"/".join(below))
        for branch, files in by_branch.items():
            with suppress(OSError), system.closed_after(_enter(branch, os.O_RDONLY)) as top:
                for number, argument in fetch_ioctl.calls(files):
                    ioctl(top, number, argument)

    def _branch(self, names: list[bytes]) -> tuple[Branch, list[bytes]]:
        for branch in self.branches:
            if tuple(names[: len(branch.prefix)]) == branch.prefix:
                return branch, names[len(branch.prefix) :]
        mounted = sorted({os.fsdecode(b"/" + b"/".join(branch.prefix)) for branch in self.branches})
        raise PermissionError(errno.EACCES, f"this machine mounts only {', '.join(mounted)} of the cluster")

    def _open(self, names: list[bytes], flags: int, mode: int) -> int:
        branch, below = self._branch(names)
        resolve = system.RESOLVE_NO_XDEV | (system.RESOLVE_BENEATH if branch.prefix else system.RESOLVE_IN_ROOT)
        with system.closed_after(_enter(branch, os.O_PATH)) as top:
            try:
                try:
                    return system.openat2(top, b"/".join(below) or b".", flags, mode, resolve)
                except OSError as error:
                    if error.errno not in (errno.ENOENT, errno.EXDEV) or not (real := _resolved(branch, below, flags)):
                        raise
                    return system.openat2(top, real, flags, mode, resolve)
            except OSError as error:
                if error.errno == errno.EXDEV:
                    raise PermissionError(errno.EACCES, f"leads out of the mount at {branch.mount.point}") from None
                raise


def _resolved(branch: Branch, names: list[bytes], flags: int) -> bytes | None:
    """The path below the branch without symlinks, if the path has some and they lead back into the branch, as absolute
    ones do that were made in the mount."""
    if b".." in names:
        return None
    is_last_kept = flags & (os.O_NOFOLLOW | os.O_EXCL) or names[-1:] == [b"."]
    followed, kept = (names[:-1], names[-1:]) if is_last_kept else (names, [])
    top = os.fsencode(branch.directory)
    named = os.path.join(top, *followed)
    real = os.path.realpath(named)
    if real == named or os.path.commonpath((top, real)) != top:
        return None
    return os.path.join(os.path.relpath(real, top), *kept)


def _enter(branch: Branch, flags: int) -> int:
    """Open the top directory. Raises ConnectionError if the mount has ended: the empty directory that it leaves must
    not be taken for the cluster."""
    try:
        top = os.open(branch.directory, flags | os.O_DIRECTORY | os.O_CLOEXEC)
    except FileNotFoundError:
        _check_mounted(branch)
        raise
    try:
        device = os.fstat(top).st_dev
        if f"{os.major(device)}:{os.minor(device)}" != branch.mount.device:
            _check_mounted(branch)
    except BaseException:
        os.close(top)
        raise
    return top


def _check_mounted(branch: Branch) -> None:
    before, now = branch.mount, mountinfo.mount_of(branch.directory, mountinfo.mounts())
    is_same_cluster = now is not None and now.is_shoal and not set(now.mds).isdisjoint(before.mds)
    if now is None or not is_same_cluster or (now.subdir, now.root) != (before.subdir, before.root):
        raise ConnectionError(f"{before.point} is no longer mounted, and this client works through it: mount it again")
