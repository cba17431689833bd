"""Gives a copy the permissions that keep it as private as its sources. All functions raise OSError.

A new file or directory is closed to other users until it has them, because a descriptor outlasts a later chmod.
"""

import errno
import os
import stat
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from shoalfs.client.file import AsyncFile
from shoalfs.client.paths import Path
from shoalfs.client.permissions import Permissions
from shoalfs.client.status import FileStatus
from shoalfs.mds.messages import ACL_ACCESS, Credentials, acl

if TYPE_CHECKING:
    from shoalfs.client.client import AsyncClient

_LIST: Final = ACL_ACCESS.decode()
_NO_LIST: Final = (errno.ENODATA, errno.EOPNOTSUPP)


async def permissions_of(file: AsyncFile) -> Permissions:
    return await _with_list(await file.status(), file.get_xattr)


async def permissions_at(client: AsyncClient, path: Path) -> Permissions:
    return await _with_list(await client.stat(path), partial(client.get_xattr, path))


def local_permissions(path: str | os.PathLike[str]) -> Permissions:
    found = os.stat(path)
    try:
        return Permissions(found.st_mode, found.st_uid, found.st_gid, os.getxattr(path, _LIST))
    except OSError as error:
        if error.errno not in _NO_LIST:
            raise
    return Permissions(found.st_mode, found.st_uid, found.st_gid)


async def _with_list(status: FileStatus, get_xattr: Callable[[str], Awaitable[bytes]]) -> Permissions:
    try:
        return Permissions(status.mode, status.uid, status.gid, await get_xattr(_LIST))
    except OSError as error:
        if error.errno not in _NO_LIST:
            raise
    return Permissions(status.mode, status.uid, status.gid)


async def confine(file: AsyncFile, user: Credentials, sources: Sequence[Permissions], usual: int = 0) -> None:
    """Close an open file to the users whom one of ``sources`` shuts out. ``usual``: a mode that it may have."""
    if any(one.is_private for one in sources):
        present = await permissions_of(file)
        wanted = _wanted(present, usual, user, sources)
        await _change(present, wanted, file.chgrp, file.chmod, file.set_xattr)


async def open_copy(client: AsyncClient, path: Path, sources: Sequence[Permissions], mode: int = 0o666) -> AsyncFile:
    """Open or create the file that will get the bytes of ``sources``, for writing. It is not truncated."""
    is_closed = any(one.is_private for one in sources) and not await client.exists(path)
    file = await client.open(path, os.O_WRONLY | os.O_CREAT, mode & ~0o77 if is_closed else mode)
    usual = mode | (mode >> 6 & 0o5) * 0o11  # the group bits of a source's mode may be for another group
    try:
        await confine(file, client.user, sources, usual & ~client.effective_umask() if is_closed else 0)
    except BaseException:
        await file.aclose()
        raise
    return file


async def make_directory(client: AsyncClient, path: str, sources: Sequence[Permissions]) -> None:
    """Create the copy of a directory, and the directories above it. One that exists stays as it is."""
    if not any(one.is_private for one in sources) or await client.exists(path):
        await client.makedirs(path)
        return
    await client.makedirs(os.path.dirname(path))
    await client.mkdir(path, 0o700)
    present = await permissions_at(client, path)
    wanted = _wanted(present, ~client.effective_umask(), client.user, sources)
    chgrp, chmod = partial(client.chown, path, None), partial(client.chmod, path)
    await _change(present, wanted, chgrp, chmod, partial(client.set_xattr, path))


async def follow(client: AsyncClient, path: str, sources: Sequence[Permissions]) -> bool:
    """Let the users read a read-only copy who may read all ``sources`` now, and no others.

    It gets the owner of the first source if this user may give that, and their quota has room. Returns whether it
    has that owner. A copy of another user stays as it is, unless this is root.
    """
    present, user, first = await permissions_at(client, path), client.user, sources[0]
    if user.uid not in (0, present.uid):
        return present.uid == first.uid
    if present.uid != first.uid:
        try:
            await client.chown(path, first.uid)
            present = present._replace(uid=first.uid)
        except OSError as error:
            if error.errno not in (errno.EPERM, errno.EDQUOT):
                raise
    readable = present._replace(mode=stat.S_IFREG | 0o444, access_list=b"")
    chgrp, chmod = partial(client.chown, path, None), partial(client.chmod, path)
    await _change(present, _wanted(readable, 0, user, sources), chgrp, chmod, partial(client.set_xattr, path))
    return present.uid == first.uid


def _wanted(present: Permissions, usual: int, user: Credentials, sources: Sequence[Permissions]) -> Permissions:
    groups = (user.gid, *user.groups) if user.uid else None
    return present._replace(mode=present.mode | usual & 0o77).for_copy(sources, groups)


async def _change(
    present: Permissions,
    wanted: Permissions,
    chgrp: Callable[[int], Awaitable[None]],
    chmod: Callable[[int], Awaitable[None]],
    set_xattr: Callable[[str, bytes], Awaitable[None]],
) -> None:
    if wanted == present:
        return
    if wanted.gid is not None and wanted.gid != present.gid:
        await chgrp(wanted.gid)
    if present.access_list or wanted.access_list:
        await set_xattr(_LIST, acl.encode(wanted.entries))  # which sets the mode, too
    else:
        await chmod(stat.S_IMODE(wanted.mode))
