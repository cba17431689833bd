"""LeasedDirectories: the directories about which this client may ask readers (docs/internals/readers.md). Pure.

A reader may have any state from the lease's index on. So its answer is like a late reply to the request for the lease:
it counts only for what was not invalidated since that request was sent.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from shoalfs.base.ids import InodeId

INVALIDATED_MAX: Final = 32_768  # inodes; beyond, all leases are requested again
DIRECTORIES_MAX: Final = 131_072  # with more directories, all leases are requested again


@dataclass(eq=False, slots=True)
class DirectoryLease:
    """One request for some directories, and then its reply."""

    number: int
    index: int = 0  # 0: not granted, or not yet
    busy: frozenset[InodeId] = frozenset()


class LeasedDirectories:
    """The directories about which this client may ask readers.

    ``leases`` includes those that are being requested. fs/native/cache/known.c reads both tables.
    """

    def __init__(self) -> None:
        self.leases: Final[dict[InodeId, DirectoryLease]] = {}
        self._requests = 0
        self.invalidated: Final[dict[InodeId, int]] = {}  # each inode with the number of the last request before that

    def request(self, directories: Iterable[InodeId]) -> DirectoryLease:
        if not self.leases or len(self.leases) >= DIRECTORIES_MAX:
            self.clear()
        self._requests += 1
        lease = DirectoryLease(self._requests)
        self.leases.update(dict.fromkeys(directories, lease))
        return lease

    def withdraw(self, lease: DirectoryLease, directories: Iterable[InodeId]) -> None:
        for directory in directories:
            if self.leases.get(directory) is lease:
                del self.leases[directory]

    def covers(self, lease: DirectoryLease, ino: InodeId) -> bool:
        """Whether the lease covers this inode. The inode's directory must still have that lease."""
        return ino not in lease.busy and self.invalidated.get(ino, 0) < lease.number

    def invalidate(self, inodes: Iterable[InodeId], names: Iterable[tuple[InodeId, bytes | None]] = ()) -> None:
        if not self.leases:
            return
        for directory, _ in names:
            self.leases.pop(directory, None)
        for ino in inodes:
            self.invalidated[ino] = self._requests
        if len(self.invalidated) > INVALIDATED_MAX:
            self.clear()

    def clear(self) -> None:
        self.leases.clear()
        self.invalidated.clear()
