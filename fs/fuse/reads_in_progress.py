"""The READs that the mount is answering, and how they are ordered with the notifications that drop pages.

The kernel learns from a short reply to a READ that the file ends there, unless the inode was invalidated after it made
the READ, or another short reply came first: then it takes the missing bytes for zeros. Therefore:

* A READ behind the end is answered after those before it.
* A READ whose short reply the kernel might ignore is refused. The kernel ignores errors of its readahead, through which
  nearly all pages come, and requests each folio again when a program needs it (filemap_update_page() in mm/filemap.c).
  It would pass an error of such a retry on to the program.
* Pages that could not be dropped before their recall was acknowledged, after which the file may be shortened, are
  dropped when the READs of the file pause. That wait is limited, but begins again with each retry.
"""

from typing import Final

import trio

from shoalfs.base.ids import InodeId

POLL_S: Final = 0.1
_IDLE_POLLS: Final = 3  # polls without a READ: the delayed call has ended. One may pass while this process is stopped
_POLLS_MAX: Final = 20  # polls without a retry: a program may read a mapped file for ever


class Pause:
    """Recognises a pause in the READs of one file. It is polled every ``POLL_S``."""

    def __init__(self) -> None:
        self._polls = 0
        self._idle_polls = 0
        self._refused = range(0)  # the bytes whose retries may still come

    def note_read(self, offset_bytes: int) -> None:
        self._idle_polls = 0
        if offset_bytes in self._refused:
            self._refused = range(offset_bytes + 1, self._refused.stop)
            self._polls = 0

    def note_refusal(self, start: int, end: int) -> None:
        known = self._refused or range(start, end)
        self._refused = range(min(start, known.start), max(end, known.stop))
        self._polls = self._idle_polls = 0

    def poll(self) -> bool:
        """Whether to wait for another poll."""
        self._polls += 1
        self._idle_polls += 1
        return self._idle_polls <= _IDLE_POLLS and self._polls <= _POLLS_MAX


class Reading:
    """Encloses the answer to one READ. Costs little if no task waits for its end."""

    __slots__ = ("_all", "_ended", "_ino", "is_late", "span")

    def __init__(self, all_reads: dict[InodeId, dict[Reading, None]], ino: InodeId, span: range) -> None:
        self._all = all_reads
        self.span = span
        self._ino = ino
        self._ended: trio.Event | None = None  # set if a task waits
        self.is_late = False  # a recall of the file could not wait for it

    def __enter__(self) -> Reading:
        self._all.setdefault(self._ino, {})[self] = None
        return self

    def __exit__(self, *_: object) -> None:
        others = self._all[self._ino]
        del others[self]
        if not others:
            del self._all[self._ino]
        if self._ended is not None:
            self._ended.set()

    async def wait_end(self) -> None:
        while self in self._all.get(self._ino, ()):
            if self._ended is None:
                self._ended = trio.Event()
            await self._ended.wait()

    async def wait_turn(self) -> None:
        """Wait for the READs that begin before this one, which begins behind the end of the file."""
        for other in [other for other in self._all[self._ino] if other.span.start < self.span.start]:
            await other.wait_end()
