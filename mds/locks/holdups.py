"""Which session has waited for which, for a lock or a lease. Pure: the caller passes the clock."""

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from itertools import islice
from typing import Final

from msgspec import Struct

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds.messages.insight import HOLDUPS_KEPT_MS, Holdup

PAIRS_MAX: Final = 100  # that are remembered, the latest; and waits in progress that are reported, the oldest

_Key = tuple[SessionId, SessionId, str]


class Waiting(Struct, eq=False):
    """One request's wait for other sessions.

    ``holders`` are those that it still waits for; the caller may remove some.
    """

    waiter: SessionId
    holders: Collection[SessionId]
    cause: str
    ino: InodeId
    began_ms: int

    def added_to(self, before: Holdup | None, holder: SessionId, now_ms: int, *, is_waiting: bool) -> Holdup:
        waits, total_ms = (before.waits, before.total_ms) if before else (0, 0)
        total_ms += now_ms - self.began_ms
        return Holdup(self.waiter, holder, self.cause, self.ino, waits + 1, total_ms, is_waiting)


class _Ending(Struct):
    holdups: Holdups
    wait: Waiting
    holder: SessionId

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.holdups.end(self.wait, self.holder)


class Holdups:
    """A pair's sums begin again after HOLDUPS_KEPT_MS without a wait. ``on_end`` gets the inode and the milliseconds
    of each wait."""

    def __init__(self, now_ms: Callable[[], int], on_end: Callable[[InodeId, int], None] = lambda *_: None) -> None:
        self._now_ms = now_ms
        self._on_end = on_end
        self._waiting: dict[Waiting, None] = {}  # the oldest first
        # Each with the end of its last wait.
        self._ended = BoundedDict[_Key, tuple[int, Holdup | None]](PAIRS_MAX)

    def begin(self, waiter: SessionId, holders: Collection[SessionId], cause: str, ino: InodeId) -> Waiting:
        wait = Waiting(waiter, holders, cause, ino, self._now_ms())
        self._waiting[wait] = None
        return wait

    def end(self, wait: Waiting, holder: SessionId) -> None:
        """End a wait, and count its time against ``holder``, the last session that it waited for."""
        del self._waiting[wait]
        now_ms, key = self._now_ms(), (wait.waiter, holder, wait.cause)
        self._on_end(wait.ino, now_ms - wait.began_ms)
        at_ms, before = self._ended.pop(key, (0, None))
        before = before if now_ms - at_ms < HOLDUPS_KEPT_MS else None
        self._ended[key] = now_ms, wait.added_to(before, holder, now_ms, is_waiting=False)

    def waiting(self, waiter: SessionId, holder: SessionId, cause: str, ino: InodeId) -> AbstractContextManager[None]:
        """Count the time in a ``with`` block as a wait of one session for another."""
        return _Ending(self, self.begin(waiter, (holder,), cause, ino), holder)

    def recent(self) -> list[Holdup]:
        now_ms = self._now_ms()
        found = {key: one for key, (at_ms, one) in self._ended.items() if one and now_ms - at_ms < HOLDUPS_KEPT_MS}
        for wait in islice(self._waiting, PAIRS_MAX):
            for holder in islice(wait.holders, 1):
                key = wait.waiter, holder, wait.cause
                found[key] = wait.added_to(found.get(key), holder, now_ms, is_waiting=True)
        return list(found.values())
