"""Compares two states of a tree by inode numbers and times. It reads every directory, and no file."""

from collections.abc import AsyncIterator
from typing import Literal, NamedTuple

from shoalfs.base.snapshot_numbers import original
from shoalfs.client.client import AsyncClient
from shoalfs.client.history.versions import is_same
from shoalfs.client.status import FileStatus


class Difference(NamedTuple):
    """``path``: relative; that of a directory ends with a slash. One that is added or removed stands for its tree."""

    change: Literal["added", "removed", "modified", "unreadable"]
    path: str


def _is_modified(old: FileStatus, new: FileStatus) -> bool:
    """Other entries do not count for a directory."""
    if not old.is_dir:
        return not is_same(old, new)
    has_other_entries = old.mtime_ns != new.mtime_ns or original(old.ino) != original(new.ino)
    has_other_rights = (old.mode, old.uid, old.gid) != (new.mode, new.uid, new.gid)
    return has_other_rights or not (has_other_entries or is_same(old, new))


def _shown(path: str, status: FileStatus) -> str:
    return f"{path}/" if status.is_dir else path


async def differences(client: AsyncClient, old_top: str, new_top: str) -> AsyncIterator[Difference]:
    """Directory by directory, each in the order of its names. Raises OSError."""
    left = [""]
    while left:
        directory = left.pop()
        try:
            olds, news = [
                {entry.name: entry.status for entry in await client.scandir(f"{top}/{directory}")}
                for top in (old_top, new_top)
            ]
        except PermissionError:
            if not directory:
                raise
            yield Difference("unreadable", directory)
            continue
        below = []
        for name in sorted(olds.keys() | news.keys()):
            path, old, new = directory + name, olds.get(name), news.get(name)
            if old is not None and new is not None and old.is_dir == new.is_dir:
                if _is_modified(old, new):
                    yield Difference("modified", _shown(path, new))
                if new.is_dir:
                    below.append(f"{path}/")
                continue
            if old is not None:
                yield Difference("removed", _shown(path, old))
            if new is not None:
                yield Difference("added", _shown(path, new))
        left += reversed(below)
