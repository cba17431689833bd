"""Finds the files that will expire soon: through a mount with the caller's rights, or from the leader."""

import errno
import os
from collections.abc import AsyncIterator, Callable
from typing import NamedTuple, Protocol

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX
from shoalfs.cli.commands.quotas.trees import Place
from shoalfs.host import mount_attributes
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.tree_walk import is_last
from shoalfs.process.progress import Meter


class Source(Protocol):
    """Reads what the leader has stored: a mount's cache lacks the latest uses. Methods raise OSError or ShoalError."""

    async def status(self, directory: Place) -> m.ScratchStatus: ...

    async def page(self, directory: Place, cookie: int) -> m.Listing: ...


class FromMount:
    async def status(self, directory: Place) -> m.ScratchStatus:
        return mount_attributes.read(directory.path, mount_attributes.SCRATCH, m.ScratchStatus)

    async def page(self, directory: Place, cookie: int) -> m.Listing:
        name = b"%s.%d" % (mount_attributes.ENTRIES, cookie)
        return msgspec.msgpack.decode(os.getxattr(directory.path, name), type=m.Listing)


class FromLeader:
    def __init__(self, leader: LeaderFinder) -> None:
        self._leader = leader

    async def status(self, directory: Place) -> m.ScratchStatus:
        return await self._leader.ask(m.GET_SCRATCH, m.GetScratch(InodeId(directory.ino)))

    async def page(self, directory: Place, cookie: int) -> m.Listing:
        request = m.ReadDir(m.ROOT_CREDENTIALS, InodeId(directory.ino), cookie, READDIR_ENTRIES_MAX, is_as_stored=True)
        return await self._leader.ask(m.READDIR, request)


class File(NamedTuple):
    """``status`` is that of its directory."""

    path: str
    inode: m.Inode
    status: m.ScratchStatus


async def files_below(
    source: Source, top: Place, on_unread: Callable[[str, str], None], *, enters_scratch: bool
) -> AsyncIterator[File]:
    """Yield the files below ``top`` that could expire. ``enters_scratch``: also those of other scratch directories.
    ``on_unread`` gets each directory that cannot be read, with the reason."""
    left: list[tuple[Place, int, m.ScratchStatus | None]] = [(top, 0, None)]
    with Meter(f"scratch {top.path}", "files") as meter:
        while left:
            directory, cookie, status = left.pop()
            try:
                status = status or await source.status(directory)
                page = await source.page(directory, cookie)
            except (OSError, PosixError) as error:
                if error.errno not in (errno.ENOENT, errno.ESTALE):  # otherwise it was removed meanwhile
                    on_unread(directory.path, getattr(error, "strerror", None) or str(error))
                continue
            if not is_last(page):
                left.append((directory, page.entries[-1].cookie, status))
            for entry in page.entries:
                path, inode = os.path.join(directory.path, os.fsdecode(entry.name)), entry.inode
                if inode.is_dir and inode.size_bytes and (enters_scratch or not inode.is_scratch):
                    left.append((Place(path, inode.ino), 0, None if inode.is_scratch else status.below(inode)))
                elif m.may_expire(inode) and not entry.damaged:
                    yield File(path, inode, status)
            meter.advance(len(page.entries))
