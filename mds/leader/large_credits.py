"""LargeCredits: credits beyond QUOTA_CREDIT_BYTES, for files whose quotas have ample room. Pure.

The overdraft that the leader accepts covers only ordinary credits (`mds/model/quota.py`). So large ones are booked, and
recalled while their bytes still fit: when other writers have used much of the room, and before a quota is set.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from shoalfs.base.ids import SessionId
from shoalfs.base.limits import DIRTY_BYTES_USUAL_MAX, QUOTA_CREDIT_BYTES

_GRANTED_SHARE: Final = 8  # of an account's room, for all sessions together
_RECALLED_SHARE: Final = 2


class LargeCredits:
    """``rooms`` are the bytes left in each limited account of a file, by its key."""

    def __init__(self, is_open: Callable[[SessionId], bool]) -> None:
        self.pauses = 0
        self._is_open = is_open
        self._holders: set[SessionId] = set()
        # The largest credit of each session: the bytes of all its files count against each credit.
        self._booked: dict[bytes, dict[SessionId, int]] = {}

    def grant(self, session: SessionId, rooms: Mapping[bytes, int], sessions: int) -> int:
        """0: the file gets an ordinary credit."""
        size_bytes = min([DIRTY_BYTES_USUAL_MAX, *(room // _GRANTED_SHARE // sessions for room in rooms.values())])
        if self.pauses or size_bytes <= QUOTA_CREDIT_BYTES:
            return 0
        if len(self._holders) > 2 * sessions:
            self._forget({one for one in self._holders if not self._is_open(one)})
        self._holders.add(session)
        for key in rooms:
            booked = self._booked.setdefault(key, {})
            booked[session] = max(booked.get(session, 0), size_bytes)
        return size_bytes

    def take_excess(self, rooms: Mapping[bytes, int]) -> set[SessionId]:
        """The sessions whose credits the caller has to recall, because the room has shrunk."""
        excess = set[SessionId]()
        for key in rooms.keys() & self._booked.keys():
            if _RECALLED_SHARE * sum(self._booked[key].values()) > rooms[key]:
                excess.update(self._booked.pop(key))
        return excess

    @contextmanager
    def paused(self) -> Iterator[set[SessionId]]:
        """None is granted in this block. Yields the sessions that may have one."""
        self.pauses += 1
        try:
            yield self._holders.copy()
        finally:
            self.pauses -= 1

    def _forget(self, ended: set[SessionId]) -> None:
        self._holders -= ended
        left = {key: {one: booked[one] for one in booked.keys() - ended} for key, booked in self._booked.items()}
        self._booked = {key: booked for key, booked in left.items() if booked}
