"""Finds what a path was in snapshots, through ``.snapshots`` of the directories above it.

The highest directory comes first, so that a path means what it meant then. If that has no such path, a lower one may
have it under another: the history of a directory follows it when it is renamed. Last, for root, come the snapshots that
were taken of a directory on this path which has since been removed or renamed.
"""

import errno
import os
from contextlib import suppress
from typing import Final, NamedTuple

from shoalfs.base import snapshot_numbers as numbers
from shoalfs.base.ids import ROOT_INODE
from shoalfs.client.client import AsyncClient, rooted
from shoalfs.client.errors import try_each
from shoalfs.client.mounted.client import MountClient
from shoalfs.client.status import FileStatus
from shoalfs.mds.messages.history import recorded_path, user_name

_LIST: Final = os.fsdecode(numbers.SNAPSHOTS_NAME)
_ALL: Final = f"/{_LIST}/{os.fsdecode(numbers.ALL_NAME)}"
_NOT_THERE: Final = (FileNotFoundError, NotADirectoryError, PermissionError)


class Version(NamedTuple):
    """A file or directory as one snapshot has it.

    ``client`` reads it at ``path``, whose last ``depth`` names are in the snapshot. ``origin`` is the path of which it
    is a version.
    """

    snapshot: str
    client: AsyncClient
    path: str
    status: FileStatus
    depth: int = 0
    origin: str = ""

    @property
    def taken_ns(self) -> int:
        return self.status.atime_ns


class _Way(NamedTuple):
    """A way to a path through a snapshot: ``top`` is in a list of snapshots, and the names ``below`` lead on."""

    client: AsyncClient
    top: str
    below: list[str]

    async def version(self, origin: str) -> Version:
        path = "/".join((self.top, *self.below))
        for depth in range(1, len(self.below)):  # a symlink of that time would lead to another file, or to a live one
            if not (await self.client.stat(path.rsplit("/", depth)[0], follow_symlinks=False)).is_dir:
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        status = await self.client.stat(path, follow_symlinks=False)
        return Version(os.path.basename(self.top), self.client, path, status, len(self.below), origin)


def is_same(one: FileStatus, other: FileStatus) -> bool:
    """Whether these are one inode that has not changed in between."""
    return (numbers.original(one.ino), one.ctime_ns) == (numbers.original(other.ino), other.ctime_ns)


def _names(path: str) -> list[str]:
    return [name for name in path.split("/") if name]


async def _tops(client: AsyncClient, listing: str, snapshot: str) -> list[str]:
    """The snapshots in a list: all, or the one with this name."""
    with suppress(*_NOT_THERE):
        if numbers.is_list((await client.stat(listing, follow_symlinks=False)).ino):
            if not snapshot:
                return [f"{listing}/{entry.name}" for entry in await client.scandir(listing)]
            await client.stat(f"{listing}/{snapshot}")
            return [f"{listing}/{snapshot}"]
    return []


async def _ways(client: AsyncClient, path: str, snapshot: str = "") -> list[_Way]:
    names, ways = _names(path), []
    for depth in range(len(names) + 1):
        # The path itself may be a symlink, which is meant and not what it leads to.
        with suppress(*_NOT_THERE):
            if depth < len(names) or (await client.stat(path, follow_symlinks=False)).is_dir:
                tops = await _tops(client, "/".join(("", *names[:depth], _LIST)), snapshot)
                ways += [_Way(client, top, names[depth:]) for top in tops]
    return ways


async def _ways_by_old_path(client: AsyncClient, path: str, snapshot: str = "") -> list[_Way]:
    if client.user.uid:
        return []
    if not isinstance(client, MountClient) and client.shared.walker.root != ROOT_INODE:
        inner, client = client.shared.walker.root, rooted(client, ROOT_INODE)
        try:
            path = f"{os.fsdecode(await client.path_of(inner))}/{path}"
        except _NOT_THERE:  # a restricted client
            return []
    names, tops, ways = _names(path), await _tops(client, _ALL, snapshot), []
    depths = {recorded_path(os.fsencode("/" + "/".join(names[:depth]))): depth for depth in range(len(names) + 1)}
    attribute = os.fsdecode(numbers.DIRECTORY_XATTR)
    for top, taken_of in zip(tops, await try_each(lambda top: client.get_xattr(top, attribute), tops), strict=True):
        if not isinstance(taken_of, OSError):
            ways += [_Way(client, top, names[depths[taken_of] :])] if taken_of in depths else []
        elif taken_of.errno not in (
            errno.EOPNOTSUPP,
            errno.ENOENT,
            errno.ESTALE,
            errno.EACCES,
        ):  # as of an older leader
            raise taken_of
    return ways


async def versions(client: AsyncClient, path: str) -> list[Version]:
    """One for each snapshot that has the path and lets the user reach it, the oldest first. Raises OSError."""
    found: dict[str, Version] = {}
    for way in (*await _ways(client, path), *await _ways_by_old_path(client, path)):
        if (name := os.path.basename(way.top)) not in found:
            with suppress(*_NOT_THERE):
                found[name] = await way.version(path)
    return sorted(found.values(), key=lambda one: one.taken_ns)


async def _full_name(client: AsyncClient, path: str, name: str) -> str:
    """Users may leave out the end of their own snapshots' names. ``NAME~`` is always an operator's. Raises EINVAL."""
    own = user_name(name, client.user.uid)
    if "~" in name or not (f"/{_LIST}/{own}/" in f"{path}/" or await _ways(client, path, own)):
        return name.removesuffix("~")
    if await _ways(client, path, name):
        raise OSError(errno.EINVAL, f"two snapshots have this name: write {own} for yours, or {name}~", path)
    return own


async def version_in(client: AsyncClient, path: str, snapshot: str) -> Version:
    """Return what a path was in the named snapshot.

    ``path`` may also be one in that snapshot, as :func:`versions` gives it. Raises OSError.
    """
    numbers.check_name(snapshot)
    snapshot = await _full_name(client, path, snapshot)
    if any(f"/{listing}/{snapshot}/" in f"{path}/" for listing in (_LIST, _ALL[1:])):
        status = await client.stat(path, follow_symlinks=False)
        if numbers.is_shown(status.ino):
            return Version(snapshot, client, path, status)
    text = f"no snapshot {snapshot} is of this path or of a directory above it: see `shoal snapshot versions`"
    if client.user.uid and not await client.exists(path):
        text += "; if the snapshot's own directory was removed, ask an operator to restore it as root"
    refusal: OSError = FileNotFoundError(errno.ENOENT, text, path)
    for find in (_ways, _ways_by_old_path):
        for way in await find(client, path, snapshot):
            try:
                return await way.version(path)
            except PermissionError as error:
                refusal = error
            except _NOT_THERE:
                if not isinstance(refusal, PermissionError):
                    text = f"not in snapshot {snapshot}: see `shoal snapshot versions`"
                    refusal = FileNotFoundError(errno.ENOENT, text, path)
    raise refusal
