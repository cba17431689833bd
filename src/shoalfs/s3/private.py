"""The gateways' own directory, ``.shoal-s3`` in the served one.

It is checked to be root's alone and then held by its inode, so a rename in the served directory changes nothing. Root
acts only there. ``uploads/UID`` belongs to a user, who can reach it through a mount: whatever is done inside is done as
that user, with that directory as the root of all paths.
"""

import errno
import stat
from contextlib import suppress
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.client.client import AsyncClient, rooted
from shoalfs.client.status import FileStatus

KEYS: Final = "/keys"
UPLOADS: Final = "/uploads"  # has a directory for each user, by number
LOCKS: Final = "/locks"  # a file in which each object has a byte to be locked

_PATH: Final = "/.shoal-s3"
_SHARED: Final = stat.S_IWGRP | stat.S_IWOTH


def is_roots_alone(status: FileStatus) -> bool:
    """Whether only root can change it."""
    return status.uid == 0 and not status.mode & _SHARED


class PrivateDirectory:
    """The gateways' own directory. All methods raise OSError, and UserError if the directory is not root's alone."""

    def __init__(self, files: AsyncClient) -> None:
        """Use the private directory in the served one, which is the root of ``files``."""
        self._served = files.as_user(0, 0)
        self._held: AsyncClient | None = None

    async def prepare(self) -> None:
        """Make it if it is missing. Raises UserError also if users could rename it, which would end all keys."""
        mode = (await self._served.stat("/")).mode
        if mode & _SHARED and not mode & stat.S_ISVTX:
            raise UserError(
                "the served directory is writable by others and has no sticky bit, so they could replace the access "
                "keys: run `chmod +t` on it"
            )
        await self.open()

    async def find(self) -> AsyncClient | None:
        """Root's client whose root is the directory. None if there is none."""
        if self._held is not None and await _exists(self._held):
            return self._held
        try:
            found = await self._served.stat(_PATH, follow_symlinks=False)
        except FileNotFoundError:
            return None
        _check(_PATH, found)
        held = rooted(self._served, found.ino)
        for path, mode in ((KEYS, 0o700), (UPLOADS, 0o711)):
            with suppress(FileExistsError):
                await held.mkdir(path, mode)
            _check(_PATH + path, await held.stat(path, follow_symlinks=False))
        self._held = held
        return held

    async def open(self) -> AsyncClient:
        """As :meth:`find`; it is made if it is missing."""
        held = await self.find()
        if held is None:
            with suppress(FileExistsError):
                await self._served.mkdir(_PATH, 0o711)
            held = await self.find()
        if held is None:
            raise UserError(f"{_PATH}: removed while it was being created: try again")
        return held

    async def home(self, files: AsyncClient) -> AsyncClient:
        """The client of the same user whose root is that user's directory of uploads."""
        held, user = await self.open(), files.user
        path = f"{UPLOADS}/{user.uid}"
        with suppress(FileExistsError):
            await held.mkdir(path, 0o700)
        found = await held.stat(path, follow_symlinks=False)
        if found.uid != user.uid:
            await held.chown(path, user.uid, user.gid)
        return rooted(files, found.ino)


def _check(path: str, status: FileStatus) -> None:
    if not status.is_dir or not is_roots_alone(status):
        raise UserError(f"{path}: expected a directory that only root can write to: remove or rename it")


async def _exists(held: AsyncClient) -> bool:
    try:
        return (await held.stat("/")).nlink > 0
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ESTALE):
            raise
        return False
