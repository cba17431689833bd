"""The names of directories in the order of keys, cached for the next page of a listing, and the walk over them.

A directory's name counts with a "/" at its end, as in the keys below it: "a.txt" comes before "a/b". The names are
right as long as the directory has the data version with which they were read, which its lease confirms without a
request.
"""

import os
import stat
from array import array
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final, NamedTuple, overload

from shoalfs.base.limits import MIB
from shoalfs.client.client import AsyncClient
from shoalfs.client.status import FileStatus
from shoalfs.s3.operations.locks import Locks
from shoalfs.s3.operations.names import is_spare, is_text

BYTES_MAX: Final = 256 * MIB  # about ten million names
BEHIND: Final = b"\xff"  # added to a prefix: behind all keys that begin with it, since no UTF-8 has this byte


class SortedNames(Sequence[bytes]):
    """Names in one piece of memory: a Python object for each would take three times as much."""

    def __init__(self, names: Iterable[bytes]) -> None:
        ordered = sorted(names)
        self._text = b"".join(ordered)
        self._ends = array("Q", [0, *accumulate(map(len, ordered))])

    def __len__(self) -> int:
        return len(self._ends) - 1

    @overload
    def __getitem__(self, index: int) -> bytes: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[bytes]: ...
    def __getitem__(self, index: int | slice) -> bytes | Sequence[bytes]:
        if isinstance(index, slice):
            return [self[at] for at in range(*index.indices(len(self)))]
        if not 0 <= index < len(self):
            raise IndexError(index)
        return self._text[self._ends[index] : self._ends[index + 1]]

    @property
    def size_bytes(self) -> int:
        return len(self._text) + 8 * len(self._ends)


_Stamp = tuple[int, int, int, int]


def _stamp(directory: FileStatus) -> _Stamp:
    """Files that a mount has yet to commit show in the size and the ctime, but not in the version."""
    return directory.ino, directory.data_version, directory.size_bytes, directory.ctime_ns


class Directories:
    """The sorted names of the directories that were listed last."""

    def __init__(self, bytes_max: int = BYTES_MAX) -> None:
        self._kept: OrderedDict[int, tuple[_Stamp, SortedNames]] = OrderedDict()  # by inode
        self._kept_bytes = 0
        self._bytes_max = bytes_max
        self._reading = Locks()  # several requests for the same directory read it once

    async def names(self, files: AsyncClient, path: bytes) -> tuple[FileStatus, SortedNames]:
        """The directory and its names. Raises OSError, also if the user may not list it."""
        status = await files.check_access(path, os.R_OK | os.X_OK)
        kept = self._known(status)
        if kept is not None:
            return status, kept
        async with self._reading.hold(status.ino):
            status = await files.check_access(path, os.R_OK | os.X_OK)
            kept = self._known(status)
            if kept is None:
                kept = await _read(files, path)
                after = await files.stat(path)
                if _stamp(after) == _stamp(status):
                    self._keep(status, kept)
            return status, kept

    def _known(self, status: FileStatus) -> SortedNames | None:
        stamp, kept = self._kept.get(status.ino, (None, None))
        if stamp != _stamp(status):
            return None
        self._kept.move_to_end(status.ino)
        return kept

    def _keep(self, status: FileStatus, names: SortedNames) -> None:
        self._forget(status.ino)
        if names.size_bytes > self._bytes_max:
            return
        while self._kept_bytes + names.size_bytes > self._bytes_max:
            self._forget(next(iter(self._kept)))
        self._kept[status.ino] = (_stamp(status), names)
        self._kept_bytes += names.size_bytes

    def _forget(self, ino: int) -> None:
        _, names = self._kept.pop(ino, (0, None))
        self._kept_bytes -= 0 if names is None else names.size_bytes


async def _read(files: AsyncClient, path: bytes) -> SortedNames:
    found: list[bytes] = []
    async for page in files.scan_names(path):
        for name, mode in page:
            if stat.S_ISDIR(mode):
                found.append(name + b"/")
            elif (stat.S_ISREG(mode) and not is_spare(name)) or stat.S_ISLNK(mode):
                found.append(name)
    if not is_text(b"\0".join(found)):
        found = [name for name in found if is_text(name)]
    return SortedNames(found)


class _Level(NamedTuple):
    """A directory on the way down. ``key`` is that of the directory, with "/", or empty for the bucket."""

    key: bytes
    names: SortedNames


class Walk:
    """The keys that begin with ``prefix`` and come after ``after``, in the order of their UTF-8 bytes."""

    def __init__(
        self, directories: Directories, files: AsyncClient, bucket: bytes, prefix: bytes, after: bytes
    ) -> None:
        """Begin a walk of the keys with ``prefix`` that follow ``after``. ``bucket`` is the path of its directory."""
        self._directories = directories
        self._files = files
        self._bucket = bucket
        self._prefix = prefix
        self._after = after
        self._levels: list[_Level] = []
        self._next: list[int] = []  # for each level, the index of the next name
        self._entered: bytes | None = None  # the directory that was returned last: what is in it comes next
        self._is_begun = False

    async def next(self) -> bytes | None:
        """The next key, with "/" at its end for a directory, which may be an object or not. None at the end. What is in
        the directory follows, unless :meth:`skip` is called."""
        if not self._is_begun:
            self._is_begun = True
            base = self._prefix[: self._prefix.rfind(b"/") + 1]
            await self._enter(base, is_base=True)
            if base and base == self._prefix and base > self._after and self._levels:
                return base
        if self._entered is not None:
            entered, self._entered = self._entered, None
            await self._enter(entered)
        while self._levels:
            level, index = self._levels[-1], self._next[-1]
            if index == len(level.names):
                self._leave()
                continue
            self._next[-1] += 1
            key = level.key + level.names[index]
            if not key.startswith(self._prefix):
                if key > self._prefix:
                    self._leave()
            elif key > self._after:
                self._entered = key if key.endswith(b"/") else None
                return key
            elif key.endswith(b"/") and key + BEHIND != self._after:
                await self._enter(key)  # some of what is in it comes after
        return None

    def skip(self, prefix: bytes) -> None:
        """Leave out all further keys that begin with ``prefix``, which the last one does."""
        self._entered = None
        while self._levels and self._levels[-1].key.startswith(prefix):
            self._leave()
        if self._levels:
            level = self._levels[-1]
            behind = prefix[len(level.key) :] + BEHIND
            self._next[-1] = bisect_left(level.names, behind, self._next[-1])

    async def _enter(self, key: bytes, *, is_base: bool = False) -> None:
        """Continue with what is in a directory. One that is gone, or that this user may not list, has nothing in it."""
        try:
            _, names = await self._directories.names(self._files, self._bucket + b"/" + key)
        except FileNotFoundError, NotADirectoryError:
            return
        except PermissionError:
            if is_base:
                raise
            return
        self._levels.append(_Level(key, names))
        self._next.append(_first(names, key, max(self._after, self._prefix if is_base else b"")))

    def _leave(self) -> None:
        self._levels.pop()
        self._next.pop()


def _first(names: SortedNames, key: bytes, after: bytes) -> int:
    """The index of the first name that is, or leads to, a key after ``after``, or is that one."""
    if not after.startswith(key):
        return 0 if after < key else len(names)
    name, slash, _ = after[len(key) :].partition(b"/")
    return bisect_left(names, name + slash)
