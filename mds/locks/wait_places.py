"""WaitPlaces: bounds how many lock requests of one client wait at the leader. The others wait here, in order."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from weakref import WeakValueDictionary

from shoalfs.base.limits import LOCK_WAITS_PER_SESSION_MAX
from shoalfs.mds import messages as m
from shoalfs.transport.waiting import Lock

_PLACES_PER_RANGE: Final = 3 * LOCK_WAITS_PER_SESSION_MAX // 4  # a lock that all processes want leaves some to others


class _RangePlaces(Lock):
    """Lasts as long as a request holds one or waits for one."""


class WaitPlaces:
    def __init__(self) -> None:
        self._all = Lock(LOCK_WAITS_PER_SESSION_MAX)
        self._of_ranges = WeakValueDictionary[tuple[int, int, int], _RangePlaces]()

    def has_free(self, lock: m.Lock) -> bool:
        return bool(self._all.free and self._of_range(lock).free)

    @asynccontextmanager
    async def held(self, lock: m.Lock) -> AsyncIterator[None]:
        async with self._of_range(lock), self._all:
            yield

    def _of_range(self, lock: m.Lock) -> _RangePlaces:
        key = lock.ino, lock.start_bytes, lock.end_bytes
        return self._of_ranges.setdefault(key, _RangePlaces(_PLACES_PER_RANGE))
