"""The names of directories in the order of keys, kept for the next page of a listing.

A directory's name counts with a "/" at its end, as in the keys below it: "a.txt" comes before "a/b". The names are
right as long as the directory has the data version with which they were read, which its lease tells without a request.
"""

import os
import stat
from array import array
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final, overload

from shoalfs.base.limits import MIB
from shoalfs.client.client import AsyncClient
from shoalfs.client.status import FileStatus
from shoalfs.s3.operations.locks import Locks
from shoalfs.s3.operations.names import is_spare, is_text

BYTES_MAX: Final = 256 * MIB  # about ten million names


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


class Directories:
    """The sorted names of the directories that were listed last."""

    def __init__(self, bytes_max: int = BYTES_MAX) -> None:
        self._kept: OrderedDict[int, tuple[int, SortedNames]] = OrderedDict()  # by inode, with the data version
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
                if (after.ino, after.data_version) == (status.ino, status.data_version):
                    self._keep(status, kept)
            return status, kept

    def _known(self, status: FileStatus) -> SortedNames | None:
        version, kept = self._kept.get(status.ino, (-1, None))
        if version != status.data_version:
            return None
        self._kept.move_to_end(status.ino)
        return kept

    def _keep(self, status: FileStatus, names: SortedNames) -> None:
        self._forget(status.ino)
        if names.size_bytes > self._bytes_max:
            return
        while self._kept_bytes + names.size_bytes > self._bytes_max:
            self._forget(next(iter(self._kept)))
        self._kept[status.ino] = (status.data_version, names)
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
