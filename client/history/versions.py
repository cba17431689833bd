"""Finds what a path was in snapshots, through ``.snapshots`` of the directories above it.

The highest directory comes first, so that a path means what it meant then. If that has no such path, a lower one may
have it under another: the history of a directory follows it when it is renamed.
"""

import errno
import os
from contextlib import suppress
from typing import Final, NamedTuple

from shoalfs.base import snapshot_numbers as numbers
from shoalfs.client.client import AsyncClient
from shoalfs.client.status import FileStatus

_LIST: Final = os.fsdecode(numbers.SNAPSHOTS_NAME)
_NOT_THERE: Final = (FileNotFoundError, NotADirectoryError, PermissionError)


class Version(NamedTuple):
    """``path``: where the client reads it."""

    snapshot: str
    path: str
    status: FileStatus

    @property
    def taken_ns(self) -> int:
        return self.status.atime_ns


def is_same(one: FileStatus, other: FileStatus) -> bool:
    """Whether these are one inode that has not changed in between."""
    return (numbers.original(one.ino), one.ctime_ns) == (numbers.original(other.ino), other.ctime_ns)


async def _lists_above(client: AsyncClient, path: str) -> list[tuple[str, str]]:
    """Each directory that lists snapshots, and the way from a snapshot in it to the path."""
    names = [name for name in path.split("/") if name]
    lists = []
    for depth in range(len(names) + 1):
        listing = "/".join(("", *names[:depth], _LIST))
        try:
            # The path itself may be a symlink, which is meant and not what it leads to.
            if depth == len(names) and not (await client.stat(path, follow_symlinks=False)).is_dir:
                break
            found = await client.stat(listing, follow_symlinks=False)
        except _NOT_THERE:
            continue
        if numbers.is_list(found.ino):
            lists.append((listing, "".join(f"/{name}" for name in names[depth:])))
    return lists


async def versions(client: AsyncClient, path: str) -> list[Version]:
    """One for each snapshot that has the path and lets the user reach it, the oldest first. Raises OSError."""
    found: dict[str, Version] = {}
    for listing, below in await _lists_above(client, path):
        for entry in await client.scandir(listing):
            if entry.name not in found:
                with suppress(*_NOT_THERE):
                    old = f"{listing}/{entry.name}{below}"
                    found[entry.name] = Version(entry.name, old, await client.stat(old, follow_symlinks=False))
    return sorted(found.values(), key=lambda one: one.taken_ns)


async def version_in(client: AsyncClient, path: str, snapshot: str) -> Version:
    """Raises OSError."""
    numbers.check_name(snapshot)
    refusal: OSError = FileNotFoundError(
        errno.ENOENT, f"not in snapshot {snapshot}: see `shoal snapshot versions`", path
    )
    for listing, below in await _lists_above(client, path):
        old = f"{listing}/{snapshot}{below}"
        try:
            return Version(snapshot, old, await client.stat(old, follow_symlinks=False))
        except PermissionError as error:
            refusal = error
        except _NOT_THERE:
            continue
    raise refusal
