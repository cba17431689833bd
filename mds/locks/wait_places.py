"""WaitPlaces: bounds how many lock requests of one client wait at the leader. The others wait here, in order."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from weakref import WeakValueDictionary

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LOCK_WAITS_PER_SESSION_MAX
from shoalfs.transport.waiting import Lock

_PLACES_PER_FILE: Final = 3 * LOCK_WAITS_PER_SESSION_MAX // 4  # a file that all processes want leaves some to others


class _FilePlaces(Lock):
    """Lasts as long as a request holds one or waits for one."""


class WaitPlaces:
    def __init__(self) -> None:
        self._all = Lock(LOCK_WAITS_PER_SESSION_MAX)
        self._of_files = WeakValueDictionary[InodeId, _FilePlaces]()

    def has_free(self, ino: InodeId) -> bool:
        of_file = self._of_files.get(ino)
        return bool(self._all.free and (of_file is None or of_file.free))

    @asynccontextmanager
    async def held(self, ino: InodeId) -> AsyncIterator[None]:
        of_file = self._of_files.setdefault(ino, _FilePlaces(_PLACES_PER_FILE))
        async with of_file, self._all:
            yield
