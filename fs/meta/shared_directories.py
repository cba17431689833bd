"""SharedDirectories: the directories of which the leader has said that names in them may be claimed. Pure."""

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Inode

_COUNT_MAX: Final = 4_096
_NAMES_MAX: Final = 4_096  # in one directory


class Unused(NamedTuple):
    """The claim on a name that no file has yet. It is for creating the file ``ino``, or for renaming it."""

    ino: InodeId
    is_for_rename: bool = False


@dataclass(slots=True)
class _Claimed:
    directory: Inode
    unused: dict[bytes, Unused] = field(default_factory=dict)


class SharedDirectories:
    """That a directory is in here is only a hint: the leader decides each claim. What came with claims is current
    while the lease clock runs. Beyond the bounds the oldest directory or name is forgotten."""

    def __init__(self) -> None:
        self._directories: dict[InodeId, _Claimed | None] = {}

    def __contains__(self, directory: InodeId) -> bool:
        return directory in self._directories

    def note(self, directory: InodeId, *, is_shared: bool) -> None:
        if not is_shared:
            self._directories.pop(directory, None)
        elif directory not in self._directories:
            self._directories[directory] = None
            if len(self._directories) > _COUNT_MAX:
                del self._directories[next(iter(self._directories))]

    def claimed_in(self, directory: Inode, unused: dict[bytes, Unused]) -> None:
        if directory.ino not in self._directories:
            return
        claimed = self._directories[directory.ino] = self._directories[directory.ino] or _Claimed(directory)
        claimed.directory = directory
        claimed.unused |= unused
        while len(claimed.unused) > _NAMES_MAX:
            del claimed.unused[next(iter(claimed.unused))]

    def rights_of(self, directory: InodeId) -> Inode | None:
        """The directory as of this mount's last claim, unless that was recalled: for its owner, mode and access
        control lists."""
        claimed = self._directories.get(directory)
        return claimed.directory if claimed else None

    def unused(self, directory: InodeId, name: bytes) -> Unused | None:
        claimed = self._directories.get(directory)
        return claimed.unused.get(name) if claimed else None

    def use(self, directory: InodeId, name: bytes) -> None:
        """The name is taken, or may be."""
        if claimed := self._directories.get(directory):
            claimed.unused.pop(name, None)

    def recalled(self, directory: InodeId) -> None:
        if directory in self._directories:
            self._directories[directory] = None

    def clear(self) -> None:
        self._directories.clear()
