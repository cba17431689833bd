"""Walks paths as the kernel does for a mount: symlinks, ``..`` and search permission.

The root of the client is the root of every path, as after chroot(2). So it is of absolute symlinks, except for those
that lead into one of this machine's mounts of the cluster: they lead to the file that programs find there.
"""

import errno
import os
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import NAME_BYTES_MAX, PATH_BYTES_MAX
from shoalfs.client.mount_paths import MountPaths
from shoalfs.client.session_watch import SessionWatch
from shoalfs.fs.meta.core import Core
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.mds.client import permission
from shoalfs.mds.messages import Credentials, Inode

type Path = str | bytes | os.PathLike[str] | os.PathLike[bytes]

_SYMLINKS_MAX: Final = 40  # MAXSYMLINKS of Linux


class ResolvedPath(NamedTuple):
    """Where a path leads. ``name`` in ``parent`` is its last component, empty for the root and for paths that end in
    ``..``. ``inode`` None: there is no such name."""

    parent: Inode
    name: bytes
    inode: Inode | None


def split(path: Path) -> list[bytes]:
    """The components of a path. Raises ValueError for one with a NUL, PosixError(ENAMETOOLONG)."""
    raw = os.fsencode(path)
    if b"\0" in raw:
        raise ValueError("a path cannot contain a NUL")
    if len(raw) > PATH_BYTES_MAX:
        raise PosixError(errno.ENAMETOOLONG)
    names = [name for name in raw.split(b"/") if name and name != b"."]
    if raw.endswith((b"/", b"/.")) and names:
        names.append(b".")  # it must be a directory
    return names


class Walker:
    """Resolves the paths of one client.

    ``root``: the directory in which every path begins. ``confines``: a path stays beneath the directory that its first
    component names, as with RESOLVE_BENEATH of openat2(2): a ``..`` that leaves it, and any absolute symlink in it, is
    EACCES.
    """

    def __init__(
        self,
        vfs: Vfs,
        core: Core,
        watch: SessionWatch,
        root: InodeId,
        mounts: MountPaths,
        *,
        confines: bool = False,
    ) -> None:
        self._vfs = vfs
        self._core = core
        self._confines = confines
        self._watch = watch
        self._mounts = mounts
        self.root = root

    def confined(self) -> Walker:
        return Walker(self._vfs, self._core, self._watch, self.root, self._mounts, confines=True)

    async def current(self, who: Credentials, path: Path, *, follow: bool) -> Inode:
        """As :meth:`inode`, with present attributes. A cached path does not confirm the session."""
        ino = self._leased(who, path) or (await self.inode(who, path, follow=follow)).ino
        return await self._vfs.attributes.getattr(ino)

    def _leased(self, who: Credentials, path: Path) -> InodeId | None:
        """What the path leads to, if it has no symlink and no ``..``, and all of it is cached. None: call
        :meth:`inode`. Raises as that. Only kinds and permissions count, so sizes and times are not updated."""
        cache, shown = self._core.cache, self._core.metadata.shown
        inode = cache.inode(self.root) if self._core.metadata.left_s() else None
        for name in split(path):
            if inode is None or not inode.is_dir or name == b".." or len(name) > NAME_BYTES_MAX:
                return None
            permission.check(who, shown(inode), permission.EXECUTE)
            ino = inode.ino if name == b"." else cache.name(inode.ino, name)
            if ino is None:
                raise PosixError(errno.ENOENT)
            inode = cache.inode(ino) if isinstance(ino, int) else None
        return None if inode is None or inode.is_symlink else inode.ino

    async def find(
        self, who: Credentials, path: Path, *, follow: bool = True, followed: list[Inode] | None = None
    ) -> ResolvedPath:
        """Resolve a path to its directory, its last name, and its inode if there is one.

        With ``follow`` a symlink in the last component is followed, too. Each symlink on the way is appended to
        ``followed``. Raises PosixError: ENOENT if a directory of the path does not exist, ENOTDIR, EACCES, ELOOP,
        ENAMETOOLONG.
        """
        left = deque(split(path))
        await self._watch.confirm()  # every change of a path begins here
        above = [await self._vfs.attributes.getattr(self.root)]  # the directories from the root to the present one
        place = ResolvedPath(above[0], b"", above[0])
        links = [] if followed is None else followed
        after_first = len(left) - 1
        floor = 0  # so many directories of ``above`` cannot be left
        while left:
            if self._confines and not floor and len(left) == after_first:
                floor = len(above)
            name = left.popleft()
            directory = above[-1]
            if not directory.is_dir:
                raise PosixError(errno.ENOTDIR)
            permission.check(who, directory, permission.EXECUTE)
            if name == b".":
                continue
            if name == b"..":
                if len(above) == floor:
                    raise PosixError(errno.EACCES)
                if len(above) > 1:
                    above.pop()
                place = ResolvedPath(above[-1], b"", above[-1])
                continue
            if len(name) > NAME_BYTES_MAX:
                raise PosixError(errno.ENAMETOOLONG)
            inode = await self._vfs.lookup_or_none(who, directory.ino, name)
            if inode is not None and inode.is_symlink and (left or follow):
                links.append(inode)
                if len(links) > _SYMLINKS_MAX:
                    raise PosixError(errno.ELOOP)
                target = await self._vfs.readlink(inode.ino)
                if target.startswith(b"/"):
                    if floor:
                        raise PosixError(errno.EACCES)
                    del above[1:]
                    target = self._mounts.to_client(target) or target
                left.extendleft(reversed(split(target)))
                place = ResolvedPath(above[-1], b"", above[-1])
                continue
            place = ResolvedPath(directory, name, inode)
            if left:
                if inode is None:
                    if list(left) == [b"."]:
                        return place  # mkdir("new/")
                    raise PosixError(errno.ENOENT)
                above.append(inode)
        return place

    async def inode(self, who: Credentials, path: Path, *, follow: bool = True) -> Inode:
        """What the path leads to. Raises PosixError, ENOENT too."""
        found = (await self.find(who, path, follow=follow)).inode
        if found is None:
            raise PosixError(errno.ENOENT)
        return found


def ancestors(path: bytes) -> Iterator[bytes]:
    """The directories above, the nearest first, without the top."""
    while path := path.rpartition(b"/")[0]:
        yield path
