"""NativeReads: offers the extents of open files to the native extension, which passes their READs to the read engine.

The extension reports the READs for which it had no extents (fs/native/read/read_log.h), and gets those around them.
Nothing is remembered of an offer: what the extension lacks shows as another such READ.

`fs/meta/leased_extents.py` says how long an offer holds. A READ that was taken before its end is answered with the
bytes of before, as by Python; its pages are locked until then, and are dropped afterwards (`fs/fuse/kernel_cache.py`).
"""

import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, Never

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.chunks.read_engine import ReadEngine
from shoalfs.fs.fuse.image_memory import ImageMemory
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.leased_extents import leased_window, unchanging
from shoalfs.fs.native.interface import Part
from shoalfs.fs.native.read_interface import Reads

log = logging.getLogger("shoal.fs.native_reads")

PIECES_MAX: Final = 524_288  # extents: 2 TiB in chunks of 4 MiB, in 44 MiB

_WINDOW_EXTENTS: Final = 1_000  # extents offered at a time, on average: one request to the leader
_REFUSED_S: Final = 1.0  # the time until a file that could not be offered is tried again
_FULL_S: Final = 30.0  # all offers are not invalidated more often to make room
_PAUSE_S: Final = 0.02  # the pause after READs that lead to no offer
_OFFERS_AT_ONCE: Final = 64


class NativeReads:
    """Lets the extension serve the READs of open files."""

    def __init__(self, native: Reads, engine: ReadEngine, core: Core, images: ImageMemory | None) -> None:
        self._images = images
        self._native = native
        self._engine = engine
        self._core = core
        self._emptied_s = -_FULL_S
        self._offering: set[InodeId] = set()

    @asynccontextmanager
    async def running(self, share: float) -> AsyncIterator[None]:
        """Have the extension serve READs while the block runs. It may use the part ``share`` of PIECES_MAX."""
        returned, seen = (os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC) for _ in range(2))
        self._native.begin_reads(self._engine.native, int(PIECES_MAX * share), returned, seen)
        mappings = self._core.handles.mappings
        mappings.on_mappable = self._native.expect_mappings
        mappings.on_mappable(mappings.has_mappable)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch_seen, seen, nursery)
                nursery.start_soon(self._watch_returned, returned)
                if self._images is not None:
                    nursery.start_soon(self._images.run, lambda: self._native.read_counts()[1])
                yield
                nursery.cancel_scope.cancel()
        finally:
            self._native.end_reads()
            os.close(returned)
            os.close(seen)

    async def _watch_returned(self, returned: int) -> Never:
        """A READ that was returned is served like a new one, as soon as the event loop has woken."""
        while True:
            await trio.lowlevel.wait_readable(returned)
            self._core.files.counters["native_reads_returned"] += os.eventfd_read(returned)

    async def _watch_seen(self, seen: int, nursery: trio.Nursery) -> Never:
        while True:
            await trio.lowlevel.wait_readable(seen)
            os.eventfd_read(seen)
            missed, before = dict(self._native.seen_reads()), len(self._offering)
            for ino in missed.keys() - self._offering:
                if len(self._offering) < _OFFERS_AT_ONCE and self._can_offer(ino):
                    self._offering.add(ino)
                    nursery.start_soon(self._try, ino, missed[ino])
            if missed and len(self._offering) == before:
                await trio.sleep(_PAUSE_S)

    async def _try(self, ino: InodeId, offset_bytes: int) -> None:
        """An offer is a hint: if it fails, Python goes on reading, and meets the error itself."""
        is_offered = False
        try:
            is_offered = await self._offer(ino, offset_bytes)
        except ShoalError as error:
            log.debug("inode %d is not read natively: %s", ino, error)
        except Exception as error:
            errno_of("an offer", f"inode {ino}", error)  # logs the error
        if is_offered:
            self._core.files.counters["native_read_offers"] += 1
        else:
            await trio.sleep(_REFUSED_S)
        self._offering.remove(ino)

    async def _offer(self, ino: InodeId, offset_bytes: int) -> bool:
        if self._images is not None and (inode := unchanging(self._core, ino)) is not None:
            self._images.note(inode)
        if (window := await leased_window(self._core, ino, offset_bytes, _WINDOW_EXTENTS)) is None:
            return False
        if self._native.offer_pieces(ino, window.size_bytes, window.extents):
            return True
        if trio.current_time() >= self._emptied_s + _FULL_S:  # most offers may be of files that are no longer read
            self._emptied_s = trio.current_time()
            self._core.handles.invalidator.invalidate(None, (), Part.EXTENTS)
        return self._native.offer_pieces(ino, window.size_bytes, window.extents)

    def _can_offer(self, ino: InodeId) -> bool:
        return (inode := unchanging(self._core, ino)) is not None and inode.extents > 0
