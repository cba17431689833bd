"""Calls that name a directory or a file by its inode, as openat(2) and fchown(2) do.

A path can lead elsewhere at each use if others may write to a directory on it. An inode stays what was checked.
"""

import errno
import stat
from collections.abc import Callable
from typing import Final

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import os_errors
from shoalfs.client.file import AsyncFile
from shoalfs.client.permissions import Permissions
from shoalfs.client.status import FileStatus
from shoalfs.mds import messages as m
from shoalfs.mds.client import permission

_POOL: Final = b"trusted.shoal.pool"


async def resolve_directory(files: AsyncClient, path: str) -> tuple[m.Inode, set[int]]:
    """The directory at ``path``, and the owners of the symlinks that lead to it. Raises OSError."""
    links: list[m.Inode] = []
    with os_errors(path):
        found = (await files.shared.walker.find(files.user, path, followed=links)).inode
        if found is None or not found.is_dir:
            raise PosixError(errno.ENOENT if found is None else errno.ENOTDIR)
    return found, {link.uid for link in links}


async def permissions_at(files: AsyncClient, path: bytes) -> Permissions:
    """The permissions of what a path leads to, from the cache if that has it. Raises OSError."""
    with os_errors(path):
        found = await files.shared.walker.current(files.user, path, follow=True)
    return Permissions(found.mode, found.uid, found.gid, found.acl)


async def link(file: AsyncFile, directory: AsyncClient, name: bytes) -> None:
    """Give a file without uncommitted writes a name in the root of ``directory``. Raises OSError."""
    with os_errors(name):
        await directory.shared.vfs.link(directory.user, file.ino, directory.shared.walker.root, name)


async def move(directory: AsyncClient, name: bytes, files: AsyncClient, path: bytes, *, replace: bool) -> None:
    """Rename a file from the root of ``directory`` to a path of ``files``. Raises OSError."""
    with os_errors(path):
        new = await files.shared.walker.find(files.user, path, follow=False)
        if not new.name:
            raise PosixError(errno.EISDIR)
        permission.check(files.user, new.parent, permission.WRITE | permission.EXECUTE)
        flags = m.RenameFlags.NONE if replace else m.RenameFlags.NOREPLACE
        await files.shared.vfs.rename(files.user, directory.shared.walker.root, name, new.parent.ino, new.name, flags)


async def put_file(
    files: AsyncClient,
    path: bytes,
    data: bytes,
    xattr_of: Callable[[int], tuple[bytes, bytes]],
    mode: int,
    *,
    replace: bool,
) -> FileStatus | None:
    """Create a durable file with one command. ``xattr_of`` gets its inode number. None: the leader has refused it.
    Raises OSError."""
    vfs = files.shared.vfs
    with os_errors(path):
        await files.shared.watch.confirm()
        directory, _, name = path.rpartition(b"/")
        parent = await files.shared.walker.current(files.user, directory + b"/", follow=True)
        permission.check(files.user, parent, permission.WRITE | permission.EXECUTE)
        ino, umask = await vfs.whole_files.take_number(), files.effective_umask()
        request = m.PutFile(files.user, parent.ino, name, mode, not replace, umask, ino, data, xattrs=(xattr_of(ino),))
        made = await vfs.put_file(parent, request)
    return None if made is None else FileStatus.of(made)


async def inherit(files: AsyncClient, file: AsyncFile, directory: int) -> None:
    """Give a new, empty file the pool and the group that it would have in ``directory``. Raises OSError."""
    vfs, root = files.shared.vfs, m.ROOT_CREDENTIALS
    with os_errors(file.path):
        new, model = await vfs.attributes.getattr(file.ino), await vfs.attributes.getattr(InodeId(directory))
        if new.pool != model.pool:
            await vfs.xattrs.set(root, new.ino, _POOL, await vfs.xattrs.get(root, model.ino, _POOL))
        gid = model.gid if model.mode & stat.S_ISGID else files.user.gid
        if new.gid != gid:
            await vfs.attributes.setattr(m.SetAttr(root, new.ino, gid=gid))


async def upwards(files: AsyncClient, directory: int) -> list[int]:
    """The directory and those above it that are below the root of ``files``. Raises OSError."""
    found: list[int] = []
    with os_errors():
        while directory != files.shared.walker.root and directory not in found:
            found.append(directory)
            directory = (await files.shared.vfs.attributes.getattr(InodeId(directory))).parent
    return found


async def free_bytes(files: AsyncClient, directory: int) -> int:
    """The least that its pool, or a quota at or above the directory, has left. Raises OSError."""
    with os_errors():
        return (await files.shared.vfs.statfs(InodeId(directory))).free_bytes


async def usage(files: AsyncClient, directory: int) -> m.AccountStatus:
    """Usage and quota of the directory. Raises OSError."""
    request = m.GetUsage(m.ROOT_CREDENTIALS, m.Account(m.AccountKind.DIRECTORY, directory))
    with os_errors():
        return (await files.shared.metadata.read(m.GET_USAGE, request)).body
