"""Walk: the keys of a bucket in order, from any place on, one directory at a time."""

from bisect import bisect_left
from typing import Final, NamedTuple

from shoalfs.client.client import AsyncClient
from shoalfs.s3.operations.sorted_names import Directories, SortedNames

BEHIND: Final = b"\xff"  # added to a prefix: behind all keys that begin with it, since no UTF-8 has this byte


class _Level(NamedTuple):
    """A directory on the way down. ``key`` is that of the directory, with "/", or empty for the bucket."""

    key: bytes
    names: SortedNames


class Walk:
    """The keys that begin with ``prefix`` and come after ``after``, in the order of their UTF-8 bytes."""

    def __init__(
        self, directories: Directories, files: AsyncClient, bucket: bytes, prefix: bytes, after: bytes
    ) -> None:
        """``bucket`` is the path of its directory."""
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
        """Go on with what is in a directory. One that is gone, or that this user may not list, has nothing in it."""
        try:
            _, names = await self._directories.names(self._files, self._bucket + b"/" + key)
        except (FileNotFoundError, NotADirectoryError):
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
