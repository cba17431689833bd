"""The extended attribute by which a user searches, restores and purges the trash through a mount. For both ends.

A program sets the attribute of a directory to a request, and then reads it; reading carries the request out. The kernel
lets it set an attribute only in a directory that it has reached, on a mount that is not read-only. No request names a
user or a directory: the mount takes both from the kernel (`fs/vfs/trash_requests.py`). Values are msgpack.
"""

import errno
import os
import secrets
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Final

import msgspec

from shoalfs.base.limits import NAME_BYTES_MAX
from shoalfs.base.method import Message
from shoalfs.mds.messages import ListTrash, TrashListing

PREFIX: Final = b"system.shoal.trash."  # then any text, which keeps the programs of one user apart
ENTRIES_TOGETHER_MAX: Final = 128

RENEWAL: Final = b"shoal-renew".ljust(
    NAME_BYTES_MAX + 1, b"-"
)  # then a name: see :func:`renew`. No file has such a name

_TRIES: Final = 3

Inode = Annotated[int, msgspec.Meta(ge=1)]
Time = Annotated[int, msgspec.Meta(ge=0)]
Name = Annotated[bytes, msgspec.Meta(min_length=1, max_length=255)]


class Search(Message, frozen=True, tag=1):
    """The answer is a TrashListing, with paths from this directory."""

    query: ListTrash


class Restore(Message, frozen=True, tag=2):
    """Give these inodes these names here. This directory is the nearest above their old names that still exists. The
    answer has a Result for each. ``only_in_place``, and for each entry its ``deleted_ns``: as in RestoreOwn."""

    entries: Annotated[tuple[tuple[Inode, Name], ...], msgspec.Meta(min_length=1, max_length=ENTRIES_TOGETHER_MAX)]
    only_in_place: bool = False
    deleted_ns: Annotated[tuple[Time, ...], msgspec.Meta(max_length=ENTRIES_TOGETHER_MAX)] = ()


class Destination(Message, frozen=True, tag=3):
    """The Restore that was set before gives its names in this directory instead, and is read here."""


class Purge(Message, frozen=True, tag=4):
    """Purge the entries with these times and inodes. This directory and the answer are as for a Restore."""

    entries: Annotated[tuple[tuple[Time, Inode], ...], msgspec.Meta(min_length=1, max_length=ENTRIES_TOGETHER_MAX)]


Request = Search | Restore | Destination | Purge
Naming = tuple[int, bytes, int]
"""The inode of an entry, its new name, and the entry's time; 0: that of the inode's last name."""
Result = tuple[int, str]
"""An errno and its text; 0: it is done."""


def renew(directory: bytes) -> None:
    """Make a restored directory usable on the mount that has removed it. Raises OSError if it stays unusable.

    If a program still stands in it, Linux has kept its inode, marked as removed (S_DEAD), and finds that again by its
    number: the directory would seem empty, and take no names. A lookup with RENEWAL before its name is answered with
    another generation, for which the kernel discards that inode.
    """
    if _is_dead(directory):
        above, name = os.path.split(directory)
        os.lstat(os.path.join(above, RENEWAL + name))
        if _is_dead(directory):
            raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))


def _is_dead(directory: bytes) -> bool:
    """The kernel answers for such a directory before the mount can say that a name is too long."""
    with suppress(OSError):
        try:
            os.lstat(os.path.join(directory, b"-" * (NAME_BYTES_MAX + 1)))
        except FileNotFoundError:
            return os.path.isdir(directory)
    return False


class TrashAttribute:
    """Searches, restores and purges the trash through a mount. For one thread. All methods raise OSError."""

    def __init__(self) -> None:
        self._name = PREFIX + secrets.token_hex(16).encode()

    def search(self, directory: bytes, query: ListTrash) -> TrashListing:
        return self._ask([(directory, Search(query))], TrashListing)

    def restore(self, origin: bytes | None, directory: bytes, entries: Sequence[Naming]) -> list[Result]:
        """Restore entries that were removed from ``origin`` into ``directory``, and return a result for each.

        If ``origin`` is None, only entries that had these names in this very directory are restored.
        """
        request = Restore(tuple(one[:2] for one in entries), origin is None, tuple(one[2] for one in entries))
        if origin is None:
            return self._ask([(directory, request)], list[Result])
        return self._ask([(origin, request), (directory, Destination())], list[Result])

    def purge(self, origin: bytes, entries: tuple[tuple[int, int], ...]) -> list[Result]:
        return self._ask([(origin, Purge(entries))], list[Result])

    def _ask[T](self, requests: list[tuple[bytes, Request]], kind: type[T]) -> T:
        """A mount forgets requests when it has too many, or is handed over. All may be repeated."""
        left = _TRIES
        while True:
            try:
                for directory, request in requests:
                    os.setxattr(directory, self._name, msgspec.msgpack.encode(request))
                return msgspec.msgpack.decode(os.getxattr(requests[-1][0], self._name), type=kind)
            except OSError as error:
                left -= 1
                if error.errno != errno.ENODATA or not left:
                    raise
