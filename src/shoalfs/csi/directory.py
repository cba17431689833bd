"""Directory: a directory of the cluster, held by its inode.

The controller works as root where pods and users can write. A path is resolved again at each use, so a user who
replaces one of its directories by a symlink would redirect the controller. Here each step names one entry of a known
inode, and follows no symlink.
"""

import errno
import os
from contextlib import suppress

from shoalfs.client.client import AsyncClient, rooted
from shoalfs.client.errors import do_each, os_errors
from shoalfs.client.status import FileStatus
from shoalfs.mds.messages import RenameFlags


class Directory:
    """A directory, reached through ``files``, a client whose root it is. All methods raise OSError."""

    def __init__(self, files: AsyncClient) -> None:
        self.files = files

    async def status(self) -> FileStatus:
        return await self.files.stat("/")

    async def child(self, name: str, *, create_mode: int | None = None) -> Directory:
        """Return a subdirectory.

        Raises NotADirectoryError also for a symlink. With ``create_mode`` a missing directory is created.
        """
        if create_mode is not None:
            with suppress(FileExistsError):
                await self.files.mkdir(f"/{name}", create_mode)
        status = await self.files.stat(f"/{name}", follow_symlinks=False)
        if not status.is_dir:
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), name)
        return Directory(rooted(self.files, status.ino))

    async def descend(self, path: str, *, create_mode: int | None = None) -> Directory:
        """As :meth:`child` for each component of ``path``."""
        directory = self
        for name in filter(None, path.split("/")):
            directory = await directory.child(name, create_mode=create_mode)
        return directory

    async def subdirectories(self) -> list[str]:
        return [entry.name async for entry in self.files.scan() if entry.status.is_dir]

    async def move(self, name: str, to: Directory, new_name: str) -> None:
        """Rename an entry into another directory. Raises FileExistsError if ``new_name`` is taken."""
        shared = self.files.shared
        old, new = (shared.walker.root, os.fsencode(name)), (to.files.shared.walker.root, os.fsencode(new_name))
        with os_errors(name, new_name):
            await shared.vfs.rename(self.files.user, *old, *new, RenameFlags.NOREPLACE)

    async def remove_tree(self, name: str) -> None:
        """Remove the subdirectory ``name`` with all its contents, at any depth."""
        unlisted, listed = [(self, name)], []
        while unlisted:
            parent, name = unlisted.pop()
            directory = await parent.child(name)
            entries = await directory.files.scandir("/")
            await do_each(directory.files.unlink, [f"/{entry.name}" for entry in entries if not entry.status.is_dir])
            unlisted += [(directory, entry.name) for entry in entries if entry.status.is_dir]
            listed.append((parent, name))
        for parent, name in reversed(listed):
            await parent.files.rmdir(f"/{name}")
