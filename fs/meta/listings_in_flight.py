"""ListingsInFlight: parts of directory listings that were sent to the kernel and that it may not have processed yet.

The kernel caches the names in a READDIRPLUS reply while they are leased. It processes the reply when the program's
thread runs next, and dates the names from **then**: fuse_direntplus_link() of Linux reads the epoch at that moment,
while a LOOKUP reads it before it sends the request. So names that are recalled in between are not invalidated with the
others: FUSE_NOTIFY_INC_EPOCH comes before they are cached. Therefore a recall of names waits here before it is
acknowledged, and then invalidates them again.

A part is processed when the next request on its handle arrives, since the kernel sends one at a time, or when the
thread that waits for it sends another request, such as an open of a file that it found. A program that pauses its
listing does neither. Its thread needs only a processor to process the part, so after one second the part counts as
processed. Meanwhile the thread holds the directory's lock shared, and waits for no request that waits for an
acknowledgement.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

import trio

from shoalfs.base.ids import InodeId
from shoalfs.fs.native.interface import Threads

TAKEN_IN_S: Final = 1.0
_LOOK_S: Final = 0.005  # between checks: the native extension, which records the threads' requests, wakes no task


@dataclass(slots=True, eq=False)
class SentPart:
    directory: InodeId
    sent_s: float
    thread: int  # that waits for it; 0: unknown
    since: int
    taken_in: trio.Event = field(default_factory=trio.Event)


class ListingsInFlight:
    """The last part for each open directory; their number bounds this."""

    def __init__(self, threads: Threads) -> None:
        self._threads = threads
        self._parts: dict[int, SentPart] = {}

    def sent(self, handle: int, directory: InodeId, thread: int) -> None:
        """A reply with names that the kernel may cache is being sent to the thread (0: unknown)."""
        self._parts[handle] = SentPart(directory, trio.current_time(), thread, self._threads.listen_to(thread))

    def taken_in(self, handle: int) -> None:
        """The next request on the handle has arrived, or its last."""
        part = self._parts.pop(handle, None)
        if part is not None:
            part.taken_in.set()

    def pending(self, directories: Collection[InodeId] | None = None) -> list[SentPart]:
        """The parts of these directories (None: of all) that may not be processed. Call this in the step in which the
        names are invalidated: a part that is gone later may have been processed after that."""
        earliest_s = trio.current_time() - TAKEN_IN_S
        return [
            part
            for part in self._parts.values()
            if part.sent_s > earliest_s and (directories is None or part.directory in directories)
        ]

    async def settle(self, parts: Collection[SentPart], within_s: float = TAKEN_IN_S) -> None:
        """Wait until they are processed, or count as processed."""
        for part in parts:
            await self._wait(part, part.sent_s + within_s)

    async def _wait(self, part: SentPart, until_s: float) -> None:
        while not (part.taken_in.is_set() or self._threads.has_asked(part.thread, part.since)):
            now_s = trio.current_time()
            if now_s >= until_s:
                return
            with trio.move_on_at(min(until_s, now_s + _LOOK_S)):
                await part.taken_in.wait()
