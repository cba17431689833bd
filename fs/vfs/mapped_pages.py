"""MappedPages: the requests of the kernel that concern stores through shared mappings (`fs/meta/mappings.py`)."""

from typing import Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import Kernel
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.vfs.open_files import OpenFiles

_COLLECT_S: Final = 5.0  # the kernel writes page by page when it drops them
_LOOK_S: Final = 0.002
_QUIET_LOOKS: Final = 3  # the loop reads the kernel's requests between them
_BACKGROUND_MIN: Final = 12  # the default of the kernel's max_background, which the mount only raises


class MappedPages:
    def __init__(self, handles: OpenHandles, kernel: Kernel, files: OpenFiles) -> None:
        self._handles = handles
        self._mappings = handles.mappings
        self._kernel = kernel
        self._files = files

    def note_cached(self, handle: int) -> None:
        """The kernel reads pages of the file, or opens it and may have some."""
        file = self._handles.file(handle).file
        if self._mappings.is_mappable(file.ino) and file.size_bytes and not self._mappings.may_fill_holes(file.ino):
            self._mappings.note_cached(file.ino)
            if not file.inode.used_bytes:
                self._kernel.forget_attributes(file.ino)  # st_blocks: see Attributes.view

    async def write(self, handle: int, offset_bytes: int, data: Buffer) -> int:
        """Write pages."""
        with self._mappings.writing(self._handles.file(handle).file.ino):
            return await self._files.writes.write_pages(handle, offset_bytes, data)

    async def collect(self, ino: InodeId) -> bool:
        """Get all stores to the file: the kernel writes a page back before it drops it. False: that takes too long."""
        with trio.move_on_after(_COLLECT_S):
            self._kernel.forget_pages(ino)
            await self._kernel.wait_for_pages(ino)
            if not self._kernel.is_recent():
                await self._wait_for_queue()
            while self._mappings.is_writing(ino):  # noqa: ASYNC110 - rare, and no event ends it
                await trio.sleep(_LOOK_S)
            return True
        return False

    async def _wait_for_queue(self) -> None:
        """Wait until the kernel has sent the WRITEs of all pages that it has dropped.

        Before Linux 6.16, a page is dropped while a copy of it still waits for its WRITE, behind those of all other
        files. The kernel sends them without a pause, unless too many are unanswered.
        """
        quiet_looks, (begun, _) = 0, self._mappings.count_writes()
        while quiet_looks < _QUIET_LOOKS:
            await trio.sleep(_LOOK_S)
            before, (begun, _) = begun, self._mappings.count_writes()
            is_quiet = begun == before and self._mappings.unanswered_writes < _BACKGROUND_MIN
            quiet_looks = quiet_looks + 1 if is_quiet else 0
