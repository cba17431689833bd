"""A directory tree as `shoal du` reads it: through a mount with the caller's rights, or from the leader."""

import os
import stat
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Protocol

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.tree_walk import TreeWalk
from shoalfs.mds.messages.insight import LIST_USAGE, ListUsage


class Place(NamedTuple):
    """A file or directory. ``path`` begins as it was typed."""

    path: str
    ino: int


class Entry(NamedTuple):
    """One name in a tree. ``size_bytes`` is as quotas count it. ``is_linked``: it is a file with several names.
    ``used_ns``: the later of its access time and its mtime."""

    place: Place
    is_dir: bool
    uid: int
    gid: int
    size_bytes: int
    is_linked: bool
    is_regular: bool
    used_ns: int


class Tree(Protocol):
    """A directory tree whose usage can be read. Methods raise OSError or ShoalError."""

    async def usage(self, place: Place) -> m.Usage:
        """Read the counters of the place."""

    def subdirectories(self, directory: Place) -> AsyncIterator[Place]:
        """List them, without the attributes of files."""

    def entries(self, directory: Place) -> AsyncIterator[Entry]:
        """List all entries."""


def usage_in(attribute: bytes) -> m.Usage:
    """Decode the value of USAGE_XATTR."""
    fields = dict(field.split(b"=") for field in attribute.split())
    return m.Usage(int(fields[b"size_bytes"]), int(fields[b"files"]), int(fields[b"directories"]))


class MountedTree:
    """Follows no symlink below its top, and leaves out other mounts. Raises OSError."""

    def __init__(self, path: str) -> None:
        status = os.stat(path)
        self._device = status.st_dev
        self.top = _of_stat(path, status)

    async def usage(self, place: Place) -> m.Usage:
        return usage_in(os.getxattr(place.path, m.USAGE_XATTR))

    async def subdirectories(self, directory: Place) -> AsyncIterator[Place]:
        async for entry in self.entries(directory, only_directories=True):
            yield entry.place

    async def entries(self, directory: Place, *, only_directories: bool = False) -> AsyncIterator[Entry]:
        with os.scandir(directory.path) as listing:
            for one in listing:
                with suppress(FileNotFoundError):  # it was removed meanwhile
                    if only_directories and not one.is_dir(follow_symlinks=False):
                        continue
                    if (status := one.stat(follow_symlinks=False)).st_dev == self._device:
                        yield _of_stat(one.path, status)


def _of_stat(path: str, status: os.stat_result) -> Entry:
    """The size of a file with holes is rounded up to 512 bytes."""
    is_dir = stat.S_ISDIR(status.st_mode)
    size_bytes = min(status.st_size, 512 * status.st_blocks) if stat.S_ISREG(status.st_mode) else 0
    is_linked = status.st_nlink > 1 and not is_dir
    return Entry(
        Place(path, status.st_ino),
        is_dir,
        status.st_uid,
        status.st_gid,
        size_bytes,
        is_linked,
        stat.S_ISREG(status.st_mode),
        max(status.st_atime_ns, status.st_mtime_ns),
    )


class ClusterTree:
    """A tree that an operator reads from the leader."""

    def __init__(self, leader: LeaderFinder) -> None:
        self._leader = leader

    async def find(self, typed: str, path: str) -> Entry:
        """The entry at ``path`` from the root. Raises ShoalError."""
        return _of_inode(typed, (await self._leader.call(m.RESOLVE, m.ResolvePath(os.fsencode(path)))).body.inode)

    async def usage(self, place: Place) -> m.Usage:
        request = m.GetXattr(m.ROOT_CREDENTIALS, InodeId(place.ino), m.USAGE_XATTR)
        return usage_in((await self._leader.call(m.GETXATTR, request)).body.value)

    async def subdirectories(self, directory: Place) -> AsyncIterator[Place]:
        cookie = 0
        while True:
            page = (await self._leader.call(LIST_USAGE, ListUsage(InodeId(directory.ino), cookie))).body
            for entry in page.entries:
                if entry.is_dir:
                    yield Place(os.path.join(directory.path, os.fsdecode(entry.name)), entry.ino)
            if not (cookie := page.cookie) or not page.subdirectories:
                return

    async def entries(self, directory: Place) -> AsyncIterator[Entry]:
        first = m.ReadDir(m.ROOT_CREDENTIALS, InodeId(directory.ino), 0, READDIR_ENTRIES_MAX)
        for page in (walk := TreeWalk(partial(self._leader.ask, m.READDIR), first, directory)):
            for entry in (await walk.read(page)).entries:
                yield _of_inode(os.path.join(directory.path, os.fsdecode(entry.name)), entry.inode)


def _of_inode(path: str, inode: m.Inode) -> Entry:
    size_bytes, is_linked = (0, False) if inode.is_dir else (inode.counted_bytes, inode.nlink > 1)
    return Entry(
        Place(path, inode.ino),
        inode.is_dir,
        inode.uid,
        inode.gid,
        size_bytes,
        is_linked,
        inode.is_file,
        max(inode.atime_ns, inode.mtime_ns),
    )
