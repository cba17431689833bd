"""WrittenFiles: the bytes of small new files that no program has opened since their close. Pure.

Programs often read what they have just written. Most such files are never opened again, though, and a FileData for each
would cost more than creating them does.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import Stored
from shoalfs.mds.messages import Inode


class WrittenFiles:
    """A cache: the oldest are dropped beyond either bound. ``kept`` is called with each change in the bytes held."""

    def __init__(self, files_max: int, bytes_max: int, kept: Callable[[int], None]) -> None:
        self._files_max = files_max
        self._bytes_max = bytes_max
        self._kept = kept
        self._files: OrderedDict[InodeId, tuple[int, bytes]] = OrderedDict()  # data version and bytes
        self.chunks = BoundedDict[InodeId, tuple[Inode, Stored]](self._files_max)  # the chunks outlast the bytes
        self._bytes = 0
        self.inodes = self._files.keys()
        self._unshared: set[InodeId] = set()  # the files that :meth:`take_unshared` has not returned
        self._shared: dict[InodeId, Callable[[InodeId], None]] = {}  # how to invalidate each shared file

    def add(self, inode: Inode, data: bytes, stored: Stored | None = None) -> None:
        """All bytes of a new file, and the chunk that has them."""
        if stored is not None:
            self.chunks[inode.ino] = inode, stored
        self._files[inode.ino] = inode.data_version, data
        self._unshared.add(inode.ino)
        self._count(len(data))
        while len(self._files) > self._files_max or self._bytes > self._bytes_max:
            self._drop_bytes(next(iter(self._files)))

    def get(self, inode: Inode) -> bytes | None:
        """Return a file's bytes, or None if they are not here or the file has changed."""
        version, data = self._files.get(inode.ino, (0, None))
        return data if version == inode.data_version else None

    def share(self, inode: Inode, invalidate: Callable[[InodeId], None]) -> bytes | None:
        """As :meth:`get`, for a caller that keeps the bytes until ``invalidate`` is called."""
        if (data := self.get(inode)) is not None:
            self._shared[inode.ino] = invalidate
        return data

    def unshare(self, inos: Iterable[InodeId]) -> None:
        """Have :meth:`take_unshared` return those of these files that are here, once more."""
        self._unshared.update(filter(self.inodes.__contains__, inos))

    def take_unshared(self, near: InodeId, count_max: int) -> list[InodeId]:
        """The files that were created at about the same time as ``near``, and that this has not returned yet."""
        first = near - near % count_max
        found = self._unshared.intersection(range(first, first + count_max))
        self._unshared -= found
        return sorted(found)

    def drop(self, ino: InodeId) -> None:
        self.chunks.pop(ino, None)
        if ino in self._files:
            self._drop_bytes(ino)

    def _drop_bytes(self, ino: InodeId) -> None:
        if (found := self._files.pop(ino, None)) is not None:
            self._count(-len(found[1]))
            self._unshared.discard(ino)
            if ino in self._shared:
                self._shared.pop(ino)(ino)

    def clear(self) -> None:
        self.chunks.clear()
        for ino in list(self._files):
            self.drop(ino)

    def _count(self, change_bytes: int) -> None:
        self._bytes += change_bytes
        self._kept(change_bytes)
