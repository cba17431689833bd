"""ContendedFiles: the files of which the leader grants no write lease for now, so that each write is committed."""

from collections.abc import Callable
from typing import Final

from shoalfs.base.ids import InodeId

_FILES_MAX: Final = 4_096

_Until = dict[InodeId, float]


class ContendedFiles:
    """Beyond the bound the oldest is forgotten: its lease is then requested again."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._until_s = _Until()

    def __contains__(self, ino: InodeId) -> bool:
        return self._clock() < self._until_s.get(ino, 0.0)

    def add(self, ino: InodeId, for_ms: int) -> None:
        self.discard(ino)
        self._until_s[ino] = self._clock() + for_ms / 1000
        if len(self._until_s) > _FILES_MAX:
            del self._until_s[next(iter(self._until_s))]

    def discard(self, ino: InodeId) -> None:
        self._until_s.pop(ino, None)

    def clear(self) -> None:
        self._until_s.clear()
