"""A client whose root is a directory given by its inode, for calls like those relative to a descriptor of openat(2)."""

import copy
import dataclasses

from shoalfs.base.ids import InodeId
from shoalfs.client.client import AsyncClient


def rooted(files: AsyncClient, ino: int) -> AsyncClient:
    """The same client with this directory as its root: no symlink and no ".." leads out of it."""
    walker = copy.copy(files.shared.walker)
    walker.root = InodeId(ino)
    return AsyncClient(dataclasses.replace(files.shared, walker=walker), files.user, files.umask)
