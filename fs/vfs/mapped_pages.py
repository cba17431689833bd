"""MappedPages: writes through a shared mapping of a file that is open with O_APPEND.

The kernel writes such a page through the handle that was mapped, and the page keeps its offset in the file. Bytes from
write(2) through the same handle are appended.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import count
from typing import Final

from shoalfs.base.buffers import Buffer
from shoalfs.fs.meta.open_handles import OpenHandles

_FIRST: Final = 1 << 62  # first number of handles that exist for one write only; other handles never get so far


class MappedPages:
    """``write`` writes to the mount's open files: handle, offset, bytes."""

    def __init__(self, handles: OpenHandles, write: Callable[[int, int, Buffer], Awaitable[int]]) -> None:
        self._handles = handles
        self._write = write
        self._numbers = count(_FIRST)

    async def write(self, handle: int, offset_bytes: int, data: Buffer) -> int:
        opened = self._handles.file(handle)
        if not opened.append:
            return await self._write(handle, offset_bytes, data)
        number = next(self._numbers)
        self._handles.adopt(number, replace(opened, append=False))
        try:
            return await self._write(number, offset_bytes, data)
        finally:
            self._handles.drop(number)
