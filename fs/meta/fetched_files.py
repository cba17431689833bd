"""FetchedFiles: the inline bytes and the extents of files that were fetched in bulk, and not opened.

An open file has a `FileData`, which takes longer to make than a small file takes to fetch. An entry here is of one data
version, so it is never wrong: the lease on the inode says which version is the present one.
"""

from collections import OrderedDict
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.metadata_cache import FetchedFile
from shoalfs.mds.messages import Inode

ENTRY_BYTES: Final = 1024  # counted for each file besides its bytes and its first extent
_EXTENT_BYTES: Final = 256


class FetchedFiles:
    """A bounded cache of what was fetched for files that are not open yet.

    The oldest entries are evicted first, even if they were just read: reading a file must not push out the files that
    were fetched ahead after it. Invariant: ``_size_bytes`` is the cost of all entries, at most ``limit_bytes``.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._size_bytes = 0
        self._entries: OrderedDict[InodeId, FetchedFile] = OrderedDict()

    def get(self, inode: Inode) -> FetchedFile | None:
        file = self._entries.get(inode.ino)
        return file if file and file.inode and file.inode.data_version == inode.data_version else None

    def put(self, ino: InodeId, file: FetchedFile) -> None:
        self.drop(ino)
        self._entries[ino] = file
        self._size_bytes += cost_bytes(file)
        while self._size_bytes > self._limit_bytes:
            self.drop(next(iter(self._entries)))

    def drop(self, ino: InodeId) -> None:
        if (file := self._entries.pop(ino, None)) is not None:
            self._size_bytes -= cost_bytes(file)


def cost_bytes(file: FetchedFile) -> int:
    return ENTRY_BYTES + len(file.data) + _EXTENT_BYTES * len(file.extents[1:])
