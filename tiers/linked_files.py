"""LinkedFiles: the files that a program can open below some paths, also through symlinks.

Data sets and caches of models are often directories of symlinks.
"""

import errno
import os
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Final

from shoalfs.base.errors import PosixError
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import os_errors
from shoalfs.client.find_many import AT_A_TIME
from shoalfs.client.paths import Place
from shoalfs.fs.base.gather import settle_all
from shoalfs.mds.messages import Inode
from shoalfs.tiers.tree import FoundFile, files_below

if TYPE_CHECKING:
    from shoalfs.base.ids import InodeId

_LINKS_TOGETHER: Final = 1024
_LEADS_NOWHERE: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ESTALE)


class LinkedFiles:
    """One walk. ``broken``: the symlinks that lead to no file of the cluster. Its memory grows with the directories
    and the symlinks, not with the other files."""

    def __init__(self, client: AsyncClient) -> None:
        self.broken: list[bytes] = []
        self._client = client
        self._directories: set[InodeId] = set()  # that were listed
        self._single: set[InodeId] = set()  # files that were found without listing their directory

    async def below(self, paths: Sequence[bytes]) -> AsyncGenerator[FoundFile, None]:
        """As :func:`files_below` for each path, and then for each symlink. A file comes once, however many symlinks
        lead to it. Raises OSError."""
        links: list[bytes] = []
        left = list(paths)
        while left:
            for top in left:
                async with aclosing(files_below(self._client, top, links, self._directories)) as files:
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
            if not isinstance(place, Place):
                if not isinstance(place, PosixError) or place.errno not in _LEADS_NOWHERE:
                    with os_errors(os.fsdecode(path)):
                        raise place
                self.broken.append(path)
            elif place.inode is None:
                self.broken.append(path)
            else:
                found.append((path, place.inode, place.parent))
        return found
