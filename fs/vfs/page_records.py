"""PageRecords: keeps the records of `fs/meta/given_pages.py` small, and the chunks that they refer to readable.

Copies of written bytes become references once they are committed. What cannot, because other clients have changed the
file, is freed by having the kernel drop the file's pages.

Merging and moving replace chunks without a recall, and the old ones are deleted after the grace period. So references
are fetched again well within that, and at once if the leader wants to delete their chunks earlier. Those that others
have outdated need the old bytes, which are copied into memory if they fit. A drop of the pages is only the second
choice: it waits for their write-back, which in a full pool may wait for these very chunks.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Never
from weakref import WeakKeyDictionary

import trio

from shoalfs.base.errors import LayoutConflict, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import GARBAGE_GRACE_MS_DEFAULT, MIB
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.meta.given_pages import GivenPages
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.mds.messages import Extent

log = logging.getLogger("shoal.fs.page_records")

KEPT_BYTES_MAX: Final = 128 * MIB  # the records of all files
RENEW_S: Final = GARBAGE_GRACE_MS_DEFAULT / 3_000
LOOK_S: Final = 10.0
_SETTLE_BYTES: Final = 16 * MIB
_READS_MAX: Final = 16  # extents of one file that are copied at a time


class PageRecords:
    """Keeps the records of mapped pages small, and their chunks readable.

    :meth:`run` must be running. ``collect``: :meth:`MappedPages.collect`. ``share``: of the bounds.
    """

    def __init__(self, handles: OpenHandles, collect: Callable[[InodeId], Awaitable[bool]], share: float = 1.0) -> None:
        self._mappings = handles.mappings
        self._given = handles.mappings.given
        self._collect = collect
        self._share = share
        self._renew_s = WeakKeyDictionary[GivenPages, float]()
        self._busy: set[GivenPages] = set()
        self._room_bytes = 0.0  # for copies, until the next look
        self._copying_bytes = 0  # that are being read

    async def run(self) -> Never:
        async with trio.open_nursery() as nursery:
            while True:
                with trio.move_on_after(LOOK_S):
                    await self._mappings.wait_work(_SETTLE_BYTES * self._share)
                self._look(nursery)
        raise AssertionError

    def _look(self, nursery: trio.Nursery) -> None:
        now_s, kept = trio.current_time(), {given: given.settle() for given in self._given.values()}
        excess_bytes = sum(kept.values()) - KEPT_BYTES_MAX * self._share
        self._room_bytes = max(0.0, -excess_bytes - self._copying_bytes)
        for given in sorted(kept, key=kept.__getitem__, reverse=True):
            # Extents of others may have been cached here for long before the open.
            first_s = now_s + (LOOK_S if given.file.foreign_changes else RENEW_S)
            is_due = now_s >= self._renew_s.setdefault(given, first_s) or given.holds_garbage
            if (excess_bytes > 0 or is_due) and given not in self._busy:
                self._busy.add(given)
                nursery.start_soon(self._try, self._drop if excess_bytes > 0 else self._renew, given)
            excess_bytes -= kept[given]

    async def _try(self, work: Callable[[GivenPages], Awaitable[object]], given: GivenPages) -> None:
        """Run the work, and only log a failure: the work is still due at the next check."""
        try:
            await work(given)
        except ShoalError as error:
            log.debug("inode %d: its extents cannot be fetched again: %s", given.file.ino, error)
        except Exception as error:
            errno_of("keeping records of pages", f"inode {given.file.ino}", error)  # logs the error
        finally:
            self._busy.remove(given)

    async def _drop(self, given: GivenPages) -> bool:
        """Have the kernel drop the pages, and forget their records. False: that takes too long."""
        mark = given.mark()
        if is_dropped := await self._collect(given.file.ino):
            given.forget_before(mark)
        return is_dropped

    async def _renew(self, given: GivenPages) -> None:
        if (ranges := given.in_chunks()) or given.holds_garbage:
            given.holds_garbage = False
            given.file.forget()
        replaced: list[Extent] = []
        for start, end in ranges:
            try:
                linked = {extent.chunk for extent in await given.file.committed.extents(start, end)}
            except LayoutConflict:
                linked = set()  # the extents change too fast, or are too many, to be known at once
            if given.is_current(start, end):
                given.renew(start, end)
            referred = (one for one in given.contents(start, end) if isinstance(one, Extent))
            replaced += [extent for extent in referred if not (extent.is_inline or extent.chunk in linked)]
            await trio.lowlevel.checkpoint()
        if await self._let_go(given, replaced):
            self._renew_s[given] = trio.current_time() + RENEW_S

    async def _let_go(self, given: GivenPages, replaced: list[Extent]) -> bool:
        """End the references to these extents. Returns whether none is left."""
        if sum(extent.length_bytes for extent in replaced) <= self._room_bytes:
            return await self._copy(given, replaced) or await self._drop(given)
        return await self._drop(given) or await self._copy(given, replaced)

    async def _copy(self, given: GivenPages, extents: list[Extent]) -> bool:
        """Read the extents into memory, as far as they fit. Returns whether that is done for all."""

        async def copy(extent: Extent) -> None:
            given.hold(extent, b"".join(await given.file.committed.read_extent(extent)))

        fitting = []
        for extent in extents:
            if extent.length_bytes <= self._room_bytes:
                self._room_bytes -= extent.length_bytes
                fitting.append(extent)
        self._copying_bytes += (size_bytes := sum(extent.length_bytes for extent in fitting))
        try:
            results = await settle_all([partial(copy, extent) for extent in fitting], _READS_MAX)
        finally:
            self._copying_bytes -= size_bytes
        if errors := [one for one in results if isinstance(one, ShoalError)]:
            log.debug("inode %d: what its pages were given cannot be read: %s", given.file.ino, errors[0])
        return len(fitting) == len(extents) and not errors
