"""NameScans: lists a directory in which a program looks up one name after the other, so that the rest are cached."""

import logging
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import aclosing
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.vfs.scan_prefetch import SCAN_FILES_MAX, FileScans
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.name_scans")

_NAMES_MISSED: Final = 6  # names requested before the directory is listed
_QUEUED_MAX: Final = 64
_AT_ONCE: Final = 2  # tasks, so that a long listing does not delay other directories


class NameScans:
    """``on_page`` and ``files`` get each page. ``share``: of the bounds. :meth:`run` must be running."""

    def __init__(
        self,
        metadata: MetadataCache,
        files: FileScans,
        counters: Counter[str],
        on_page: Callable[[InodeId, Sequence[m.DirEntry]], None],
        share: float,
    ) -> None:
        self._metadata = metadata
        self._files = files
        self._counters = counters
        self._on_page = on_page
        self._count_max = int(SCAN_FILES_MAX * share)
        self._missed: Counter[InodeId] = Counter()
        self._thresholds: dict[InodeId, int] = {}  # misses until it is listed; default: _NAMES_MISSED
        self._send, self._receive = trio.open_memory_channel[tuple[m.Credentials, InodeId]](_QUEUED_MAX)

    def looked_up(self, who: m.Credentials, directory: InodeId, inode: m.Inode | None) -> None:
        """A name had to be requested; None if it does not exist. Several names that do not exist mean that a program
        fills the directory: once it is listed, new names need no request."""
        if inode is not None and (not inode.is_file or self._files.brings_names(directory)):
            return
        self._missed[directory] += _NAMES_MISSED // 2 if inode is None else 1
        threshold = self._thresholds.get(directory, _NAMES_MISSED)
        if self._missed[directory] >= threshold and self._send.statistics().current_buffer_used < _QUEUED_MAX:
            # It may be too large, or not leased because others change it all the time: then it is listed less and less
            # often.
            del self._missed[directory]
            self._thresholds[directory] = 4 * threshold
            self._send.send_nowait((who, directory))
        if len(self._missed) + len(self._thresholds) > self._count_max:
            self._missed.clear()
            self._thresholds.clear()

    async def run(self) -> None:
        """List until cancelled."""
        async with trio.open_nursery() as nursery:
            for _ in range(_AT_ONCE):
                nursery.start_soon(self._work)

    async def _work(self) -> None:
        async for who, directory in self._receive:
            try:
                await self._list(who, directory)
            except ShoalError as error:
                log.debug("directory %d was not listed: %s", directory, error)  # the next lookup gets the error
            except Exception as error:
                errno_of("a listing", f"inode {directory}", error)  # logs it; the next lookup sends its own request

    async def _list(self, who: m.Credentials, directory: InodeId) -> None:
        async with aclosing(self._metadata.list_all(who, directory, self._count_max // 4)) as pages:
            async for page in pages:
                self._files.listed(directory, page.entries)
                self._on_page(directory, page.entries)
                self._counters["scanned_pages"] += 1
