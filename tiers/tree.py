"""Lists the files below a directory."""

import errno
import os
from collections.abc import AsyncGenerator
from typing import TypeAlias

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import os_errors
from shoalfs.mds.client import permission
from shoalfs.mds.messages import Inode, ReadDir

FoundFile: TypeAlias = tuple[bytes, Inode, Inode]
"""The path of a file, its inode, and the inode of its directory."""


async def files_below(
    client: AsyncClient, path: bytes, links: list[bytes] | None = None, listed: set[InodeId] | None = None
) -> AsyncGenerator[FoundFile, None]:
    """All regular files below a directory, or the file itself. What is removed meanwhile is left out. The paths of
    symlinks are added to ``links``. Directories in ``listed`` are left out, and the others are added to it."""
    walker = client.shared.walker
    with os_errors(path):
        top = await walker.inode(client.user, path)
        if top.is_file:
            yield path, top, await walker.inode(client.user, os.path.dirname(path))
    left = [(path, top, 0)] if top.is_dir else []
    while left:
        above, directory, cookie = left.pop()
        if listed is not None and not cookie:
            if directory.ino in listed:
                continue
            listed.add(directory.ino)
        try:
            with os_errors(above):
                permission.check(client.user, directory, permission.EXECUTE)
                page = await client.shared.metadata.readdir(
                    ReadDir(client.user, directory.ino, cookie, READDIR_ENTRIES_MAX)
                )
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
            continue
        if not page.eof:
            left.append((above, directory, page.entries[-1].cookie))
        for entry in page.entries:
            if entry.inode.is_dir:
                left.append((os.path.join(above, entry.name), entry.inode, 0))
            elif entry.inode.is_file:
                yield os.path.join(above, entry.name), entry.inode, directory
            elif entry.inode.is_symlink and links is not None:
                links.append(os.path.join(above, entry.name))
