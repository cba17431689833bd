"""MappedPages: the requests of the kernel that concern stores through shared mappings (`fs/meta/mappings.py`)."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import count
from typing import Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import Kernel
from shoalfs.fs.meta.open_handles import OpenHandles

_FIRST: Final = 1 << 62  # first number of handles that exist for one write only; other handles never get so far
_COLLECT_S: Final = 5.0  # the kernel writes page by page when it drops them
_LOOK_S: Final = 0.002


class MappedPages:
    """``write`` writes to the mount's open files: handle, offset, bytes."""

    def __init__(
        self, handles: OpenHandles, kernel: Kernel, write: Callable[[int, int, Buffer], Awaitable[int]]
    ) -> None:
        self._handles = handles
        self._mappings = handles.mappings
        self._kernel = kernel
        self._write = write
        self._numbers = count(_FIRST)

    def note_cached(self, handle: int) -> None:
        """The kernel reads pages of the file, or opens it and may have some."""
        file = self._handles.file(handle).file
        if self._mappings.is_mappable(file.ino) and file.size_bytes and not self._mappings.may_fill_holes(file.ino):
            self._mappings.note_cached(file.ino)
            if not file.inode.used_bytes:
                self._kernel.forget_attributes(file.ino)  # st_blocks: see Attributes.view

    async def write(self, handle: int, offset_bytes: int, data: Buffer) -> int:
        """Write pages. They keep their offset, even if the handle that was mapped has O_APPEND."""
        opened = self._handles.file(handle)
        if not opened.append:
            return await self.write_any(handle, offset_bytes, data)
        number = next(self._numbers)
        self._handles.adopt(number, replace(opened, append=False))
        try:
            return await self.write_any(number, offset_bytes, data)
        finally:
            self._handles.drop(number)

    async def write_any(self, handle: int, offset_bytes: int, data: Buffer) -> int:
        """Write bytes that may be pages: only the native extension shows whether they are."""
        with self._mappings.writing(self._handles.file(handle).file.ino):
            return await self._write(handle, offset_bytes, data)

    async def collect(self, ino: InodeId) -> bool:
        """Get all stores to the file: the kernel writes a page back before it drops it. False: that takes too long."""
        with trio.move_on_after(_COLLECT_S):
            self._kernel.forget_pages(ino)
            await self._kernel.wait_for_pages(ino)
            while self._mappings.is_writing(ino):  # noqa: ASYNC110 - rare: older kernels do not wait for earlier WRITEs
                await trio.sleep(_LOOK_S)
            return True
        return False
