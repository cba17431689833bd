"""Margins: how far usage may change before a quota refuses anything, or its row changes. Pure.

Changes within the margins may be added up and counted later (`mds/ops/namespace/file_run.py`). Growing and shrinking
have separate margins, so no partial sum crosses a limit either, in whatever order the changes are counted.
"""

import math
from dataclasses import dataclass

from shoalfs.mds.model import quota, usage
from shoalfs.mds.store.txn import ReadTxn


@dataclass(slots=True)
class _Margin:
    size_bytes: float
    files: float


class Margins:
    """Valid until usage, quotas or the tree change, for changes that are dated ``now_ns`` or earlier."""

    def __init__(self, txn: ReadTxn, now_ns: int) -> None:
        self._txn = txn
        self._now_ns = now_ns
        self._of_account: dict[tuple[bytes, bool], _Margin | None] = {}
        self._of_place: dict[tuple[usage.Attribution, bool], list[_Margin]] = {}

    def take(self, place: usage.Attribution, size_bytes: int, files: int, *, grows: bool) -> bool:
        """Whether the place may gain, or lose, so many bytes and files. After False the margins are no longer
        valid. Raises DamagedRecord."""
        margins = self._of_place.get((place, grows))
        if margins is None:
            found = [self._margin(key, grows) for key in usage.keys_of(self._txn, place)]
            margins = self._of_place[place, grows] = [margin for margin in found if margin is not None]
        for margin in margins:
            margin.size_bytes -= size_bytes
            margin.files -= files
            if margin.size_bytes < 0 or margin.files < 0:
                return False
        return True

    def _margin(self, key: bytes, grows: bool) -> _Margin | None:
        if (key, grows) not in self._of_account:
            self._of_account[key, grows] = self._measure(key, grows)
        return self._of_account[key, grows]

    def _measure(self, key: bytes, grows: bool) -> _Margin | None:
        limited = usage.quota_of(self._txn, key)
        if limited is None:
            return None
        used, limits = usage.load(self._txn, key), limited.limits
        if usage.brought_up(limited, used, self._now_ns) is not limited:
            return _Margin(0, 0)  # the row is wrong, and the next change corrects it
        sizes, files = (used.size_bytes, limits.soft_size_bytes), (used.inodes, limits.soft_files)
        if not grows:
            return _Margin(_down(*sizes), _down(*files))
        room_bytes, room_files = quota.room(self._txn, key, limited, self._now_ns)
        return _Margin(_up(*sizes, room_bytes), _up(*files, room_files))


def _up(used: int, soft: int | None, room: int | None) -> float:
    """Return how far usage may rise before a limit is exceeded, or a grace period begins."""
    return min(math.inf if room is None else room, math.inf if soft is None or used > soft else soft - used)


def _down(used: int, soft: int | None) -> float:
    """Return how far usage may sink before a grace period ends."""
    return math.inf if soft is None or used <= soft else used - soft - 1
