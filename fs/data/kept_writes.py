"""KeptWrites: whether a file has uncommitted bytes that programs rely on. Pure.

Under a write lease a write is **kept**: it returns before its commit. Any other write commits its bytes itself. The two
are treated differently:

* A recall waits for kept bytes only. The commit of the others may be waiting for the client that recalls. Whole pages
  of a mapping are the exception (`fs/vfs/page_stores.py`).
* Kept bytes outlast a failed commit, because no other client can write there meanwhile. The others are dropped with the
  error of their call, or they could land on newer ones.
* No commit of kept bytes may wait for another client. So while a call that can wait is in progress, which has the
  file's lock, no write to a shared file is kept.
"""

from typing import Self


class KeptWrites:
    """Counts a file's kept writes, and how many are committed. It is true while some are not."""

    __slots__ = ("_committed", "count", "pauses")

    def __init__(self) -> None:
        self.count = self._committed = 0
        self.pauses = 0  # calls in progress that may wait for other clients

    def __bool__(self) -> bool:
        return self.count > self._committed

    def add(self) -> None:
        self.count += 1

    def have_ended(self, count: int) -> bool:
        return self._committed >= count

    def ended(self, count: int) -> None:
        """The first ``count`` are committed, or lost."""
        self._committed = max(self._committed, count)

    def paused(self) -> Self:
        """A ``with`` block of this encloses such a call, which has to commit kept bytes first."""
        return self

    def __enter__(self) -> None:
        self.pauses += 1

    def __exit__(self, *_: object) -> None:
        self.pauses -= 1
