"""SharedDirectories: the directories of which the leader has said that names in them may be claimed. Pure."""

from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Inode

_COUNT_MAX: Final = 4_096


class SharedDirectories:
    """That a directory is in here is only a hint: the leader decides each claim. What came with claims is current
    while the lease clock runs. Beyond the bound the oldest directory is forgotten."""

    def __init__(self) -> None:
        self._directories: dict[InodeId, Inode | None] = {}

    def __contains__(self, directory: InodeId) -> bool:
        return directory in self._directories

    def note(self, directory: InodeId, *, is_shared: bool) -> None:
        if not is_shared:
            self._directories.pop(directory, None)
        elif directory not in self._directories:
            self._directories[directory] = None
            if len(self._directories) > _COUNT_MAX:
                del self._directories[next(iter(self._directories))]

    def claimed_in(self, directory: Inode) -> None:
        if directory.ino in self._directories:
            self._directories[directory.ino] = directory

    def rights_of(self, directory: InodeId) -> Inode | None:
        """The directory as of this mount's last claim, unless that was recalled: for its owner, mode and access
        control lists."""
        return self._directories.get(directory)

    def recalled(self, directory: InodeId) -> None:
        if directory in self._directories:
            self._directories[directory] = None

    def clear(self) -> None:
        self._directories.clear()
