"""Small reads of leased files, in the thread of the program that makes them.

Handing a call to the client's event loop costs several times as much as such a read. So the loop *offers* the inline
bytes or the extents of open files, as a mount does to its extension, and withdraws them by the same rules
(`fs/meta/leased_extents.py`). Whatever is not offered, or fails here, the loop reads.

Several threads use the offers, so each change of them is one assignment.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from time import perf_counter
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FUSE_IO_BYTES_MAX
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.leased_extents import leased_window, unchanging
from shoalfs.fs.native.interface import NodeNames, NothingNative, Part
from shoalfs.fs.vfs.meters import Meter
from shoalfs.mds.client.session import boot_time

READ_BYTES_MAX: Final = FUSE_IO_BYTES_MAX  # the loop has longer reads copied by several threads

_WINDOW_EXTENTS: Final = 256
_WINDOWS_MAX: Final = 1_024  # of one file: 1 TiB in chunks of 4 MiB, in 22 MiB
_FAILED_S: Final = 5.0  # for so long the loop reads a file after the engine has failed, as it does for an object store


@dataclass(slots=True)
class _Offer:
    size_bytes: int
    inline: bytes | None = None
    window_bytes: int = 1
    windows: dict[int, bytes] = field(default_factory=dict)  # packed extents, by the number of their window
    failed_until_s: float = 0.0


class Offers(NothingNative):
    """Takes the place of the mount's extension, and so learns of each invalidation."""

    def __init__(self) -> None:
        self.files: dict[int, _Offer] = {}
        self._until_s = 0.0

    def invalidate(self, nodes: Sequence[int] | None, names: NodeNames | None, parts: Part, /) -> list[tuple[int, int]]:
        if self.files and parts is not Part.OPENS:
            for node in [*self.files] if nodes is None else nodes:
                self.files.pop(node, None)
        return []

    def believe_until(self, boottime_s: float, /) -> None:
        self._until_s = boottime_s

    def current(self, ino: InodeId) -> _Offer | None:
        """The time comes first: the offers of expired leases end before those of a new session begin."""
        return self.files.get(ino) if boot_time() < self._until_s else None


class LeasedReads:
    """Makes the offers in the loop, and reads from them in any thread but the loop's."""

    def __init__(self, offers: Offers, core: Core) -> None:
        self._offers = offers
        self._core = core

    async def offer(self, ino: InodeId, offset_bytes: int, *, may_ask: bool) -> None:
        """Offer an open file around this offset, if it is unchanging. Raises ShoalError if ``may_ask``."""
        core, files = self._core, self._offers.files
        if (offer := files.get(ino)) is not None and not _lacks(offer, offset_bytes):
            return
        if (file := core.files.find(ino)) is not None and (inline := file.inline) is not None:
            if (inode := unchanging(core, ino)) is not None and file.is_complete(inode):
                files[ino] = _Offer(len(inline), inline)
        elif (window := await leased_window(core, ino, offset_bytes, _WINDOW_EXTENTS, may_ask=may_ask)) is not None:
            offer = files.get(ino)
            if offer is None or offer.window_bytes != window.window_bytes or len(offer.windows) >= _WINDOWS_MAX:
                offer = _Offer(window.size_bytes, window_bytes=window.window_bytes)
            offer.windows[offset_bytes // window.window_bytes] = window.extents
            if core.handles.is_held(ino):  # another thread may have closed it meanwhile
                files[ino] = offer
        self._offers.believe_until(core.session.leased_until)  # its timer may not have yet

    def closed(self, ino: InodeId) -> None:
        if not self._core.handles.is_held(ino):
            self._offers.files.pop(ino, None)

    def size_bytes(self, ino: InodeId) -> int | None:
        """None: ask the loop."""
        return None if (offer := self._offers.current(ino)) is None else offer.size_bytes

    def read_into(self, ino: InodeId, offset_bytes: int, view: memoryview, meter: Meter) -> int | None:
        """Returns how many bytes, fewer than fit only at the end of the file. None: the loop has to read them."""
        if (offer := self._offers.current(ino)) is None or meter.limits_bytes:
            return None
        began_s, size_bytes = perf_counter(), max(0, min(len(view), offer.size_bytes - offset_bytes))
        if offer.inline is not None:
            view[:size_bytes] = memoryview(offer.inline)[offset_bytes : offset_bytes + size_bytes]
        elif size_bytes:
            with view[:size_bytes] as part:
                if not self._read_chunks(ino, offer, offset_bytes, part, began_s):
                    return None
        meter.note_read(ino, size_bytes, perf_counter() - began_s)
        return size_bytes

    def _read_chunks(self, ino: InodeId, offer: _Offer, offset_bytes: int, view: memoryview, now_s: float) -> bool:
        extents, files = offer.windows.get(offset_bytes // offer.window_bytes), self._core.files
        if extents is None or len(view) > READ_BYTES_MAX or now_s < offer.failed_until_s:
            return False
        outcome = files.engine.native.read_here(
            files.readahead.streams, ino, offer.size_bytes, extents, offset_bytes, view
        )
        if outcome is False:
            offer.failed_until_s = perf_counter() + _FAILED_S
            offer.windows = {}  # a chunk may have been replaced, or its permit have expired
        return bool(outcome)


def _lacks(offer: _Offer, offset_bytes: int) -> bool:
    return offer.inline is None and offset_bytes // offer.window_bytes not in offer.windows
