"""ContendedFiles: the files of which the leader grants no write lease for now, so that each write is committed."""

from collections.abc import Callable
from typing import Final

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CONTENDED_CHANGES_MAX

_FILES_MAX: Final = 4_096


class ContendedFiles:
    """Beyond the bound the oldest is forgotten: its lease is then requested again."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._until = BoundedDict[InodeId, tuple[float, int]](_FILES_MAX)  # a time, and a number of writes

    def __contains__(self, ino: InodeId) -> bool:
        return ino in self._until and self._clock() < self._until[ino][0]

    def skips_request(self, ino: InodeId) -> bool:
        """Whether a write without a lease should not request one.

        After some writes it does, because the leader may have found that this mount is the only writer.
        """
        if ino not in self:
            return False
        until_s, writes = self._until[ino]
        self._until[ino] = until_s, writes - 1
        return writes > 0

    def add(self, ino: InodeId, for_ms: int) -> None:
        self.discard(ino)
        self._until[ino] = self._clock() + for_ms / 1000, CONTENDED_CHANGES_MAX

    def discard(self, ino: InodeId) -> None:
        self._until.pop(ino, None)

    def clear(self) -> None:
        self._until.clear()
