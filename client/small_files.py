"""SmallFiles: the contents of files that were read without being opened. Pure.

An open file has a `FileData`, which takes longer to make than a small file takes to fetch. An entry here is of one data
version, so it is never wrong: the lease on the inode says which version is the present one.
"""

from collections import OrderedDict
from typing import Final, TypeAlias

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Extent, Inode

Content: TypeAlias = bytes | Extent
"""All bytes of a file, or the one extent that has them."""

ENTRY_BYTES: Final = 1024  # counted for each file besides its bytes: more than it takes


class SmallFiles:
    """Invariant: ``_size_bytes`` is the cost of all entries, at most ``limit_bytes``. Those that were put first go
    first: reading a file must not push out those that were fetched ahead after it."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._size_bytes = 0
        self._entries: OrderedDict[InodeId, tuple[int, Content, int]] = OrderedDict()  # data version, content, cost

    def get(self, inode: Inode) -> Content | None:
        entry = self._entries.get(inode.ino)
        return entry[1] if entry is not None and entry[0] == inode.data_version else None

    def put(self, inode: Inode, content: Content) -> None:
        self.drop(inode.ino)
        cost_bytes = ENTRY_BYTES + (len(content) if isinstance(content, bytes) else 0)
        self._entries[inode.ino] = inode.data_version, content, cost_bytes
        self._size_bytes += cost_bytes
        while self._size_bytes > self._limit_bytes:
            self.drop(next(iter(self._entries)))

    def drop(self, ino: InodeId) -> None:
        entry = self._entries.pop(ino, None)
        if entry is not None:
            self._size_bytes -= entry[2]
