"""Lists the files below a directory."""

import errno
import os
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import os_errors
from shoalfs.client.find_many import AT_A_TIME
from shoalfs.client.paths import ResolvedPath
from shoalfs.fs.base.gather import settle_all
from shoalfs.mds.client import permission
from shoalfs.mds.client.tree_walk import TreeWalk
from shoalfs.mds.messages import Inode, ReadDir

type FoundFile = tuple[bytes, Inode, Inode]
"""The path of a file, its inode, and the inode of its directory."""
_LINKS_TOGETHER: Final = 1024
_LEADS_NOWHERE: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ESTALE)


class SkippedLinks:
    """The symlinks that a walk did not follow."""

    def __init__(self) -> None:
        self.count = 0
        self.first = b""

    def add(self, path: bytes) -> None:
        self.count, self.first = self.count + 1, self.first or path


async def files_below(
    client: AsyncClient, path: bytes, on_link: Callable[[bytes], None], listed: set[InodeId] | None = None
) -> AsyncGenerator[FoundFile]:
    """All regular files below a directory, or the file itself. What is removed meanwhile is left out. ``on_link``
    gets the path of each symlink. Directories in ``listed`` are left out, and the others are added to it."""
    walker = client.shared.walker
    with os_errors(path):
        top = await walker.inode(client.user, path)
        if top.is_file:
            yield path, top, await walker.inode(client.user, os.path.dirname(path))
    if not top.is_dir:
        return
    walk = TreeWalk(client.shared.metadata.readdir, ReadDir(client.user, top.ino, 0, READDIR_ENTRIES_MAX), (path, top))
    for page in walk:
        above, directory = page.directory
        if listed is not None and not page.request.cookie:
            if directory.ino in listed:
                continue
            listed.add(directory.ino)
        try:
            with os_errors(above):
                permission.check(client.user, directory, permission.EXECUTE)
                listing = await walk.read(page)
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
            continue
        for entry in listing.entries:
            if entry.inode.is_dir:
                walk.add(entry.inode.ino, (os.path.join(above, entry.name), entry.inode))
            elif entry.inode.is_file:
                yield os.path.join(above, entry.name), entry.inode, directory
            elif entry.inode.is_symlink:
                on_link(os.path.join(above, entry.name))


class LinkedFiles:
    """The files below some paths, also through symlinks: data sets and model caches are often directories of symlinks.

    One instance is one walk. ``broken``: the symlinks that lead to no file of the cluster. Its memory grows
    with the directories and the symlinks, not with the other files."""

    def __init__(self, client: AsyncClient) -> None:
        self.broken: list[bytes] = []
        self._client = client
        self._directories: set[InodeId] = set()  # that were listed
        self._single: set[InodeId] = set()  # files that were found without listing their directory

    async def below(self, paths: Sequence[bytes]) -> AsyncGenerator[FoundFile]:
        """As :func:`files_below` for each path, and then for each symlink. A file comes once, however many symlinks
        lead to it. Raises OSError."""
        links: list[bytes] = []
        left = list(paths)
        while left:
            for top in left:
                async with aclosing(files_below(self._client, top, links.append, self._directories)) as files:
                    async for path, inode, directory in files:
                        if inode.ino not in self._single:
                            yield path, inode, directory
                        if path == top:
                            self._single.add(inode.ino)
            left = []
            while links:
                some, links[-_LINKS_TOGETHER:] = links[-_LINKS_TOGETHER:], []
                for path, target, directory in await self._follow(some):
                    if target.is_dir:
                        left.append(path)
                    elif target.is_file and directory.ino not in self._directories and target.ino not in self._single:
                        self._single.add(target.ino)
                        yield path, target, directory

    async def _follow(self, links: Sequence[bytes]) -> list[tuple[bytes, Inode, Inode]]:
        """Each symlink with its target, and the target's directory."""
        find = partial(self._client.shared.walker.find, self._client.user)
        places = await settle_all([partial(find, link) for link in links], AT_A_TIME)
        found = []
        for path, place in zip(links, places, strict=True):
            if not isinstance(place, ResolvedPath):
                if not isinstance(place, PosixError) or place.errno not in _LEADS_NOWHERE:
                    with os_errors(os.fsdecode(path)):
                        raise place
                self.broken.append(path)
            elif place.inode is None:
                self.broken.append(path)
            else:
                found.append((path, place.inode, place.parent))
        return found
