"""ClearedTails: recognises a write(2) whose bytes the kernel has replaced by zeros before the mount got them.

A write(2) that extends a file copies its bytes into the last page, behind the size that the kernel knows, and unlocks
the page before it sends the WRITE. Suppose that a mapping has made that page dirty, and that the mount has it dropped
in this moment, because another client has changed the file. Recent kernels then clear all of the page that lies behind
the size, as they write it back (seen in Linux 6.18, where FUSE does that through iomap). The WRITE arrives with zeros.

The bytes cannot be recovered, but nothing is stored yet. So the call fails with EINTR, and the program repeats it.
"""

import errno
from mmap import PAGESIZE
from typing import Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core

_WAIT_S: Final = 1.0  # a WRITE that holds its page locked also holds up the drop, and has not been cleared
_SUSPECT_S: Final = 5.0  # the WRITE may arrive after the page, if its thread has to wait for a processor


class ClearedTails:
    def __init__(self, core: Core) -> None:
        self._kernel = core.kernel
        self._changing = core.changing
        self._given = core.handles.mappings.given

    def note_pages(self, ino: InodeId, end_bytes: int) -> None:
        """Record where a WRITE of mapped pages ends, if that is the end of the file and the mount has caused it."""
        if end_bytes % PAGESIZE and self._changing.is_dropping(ino) and (given := self._given.get(ino)) is not None:
            given.cleared_tail = end_bytes, trio.current_time()

    async def check(self, ino: InodeId, offset_bytes: int, data: Buffer) -> None:
        """Raise PosixError(EINTR) if this WRITE through the page cache may have lost bytes."""
        if (given := self._given.get(ino)) is None or not self._kernel.is_recent():
            return
        if self._changing.is_dropping(ino) and _may_be_cleared(self._changing.size_bytes_min(ino), offset_bytes, data):
            with trio.move_on_after(_WAIT_S):
                await self._kernel.wait_for_pages(ino)
        tail, given.cleared_tail = given.cleared_tail, None
        if tail is not None and trio.current_time() < tail[1] + _SUSPECT_S and _is_blank(tail[0], offset_bytes, data):
            raise PosixError(errno.EINTR, "the kernel may have cleared bytes of this write: repeat it")


def _is_blank(size_bytes: int, offset_bytes: int, data: Buffer) -> bool:
    """Whether the write has bytes between this size and the end of its page, and all of them are zero."""
    page_end = size_bytes + -size_bytes % PAGESIZE
    part = data[max(0, size_bytes - offset_bytes) : max(0, page_end - offset_bytes)]
    return len(part) > 0 and not any(part)


def _may_be_cleared(size_bytes_min: int, offset_bytes: int, data: Buffer) -> bool:
    """Whether :func:`_is_blank` can hold for any size from this one on: the write's last byte in a page is zero."""
    end_bytes = offset_bytes + len(data)
    pages = range(max(size_bytes_min, offset_bytes) // PAGESIZE, -(-end_bytes // PAGESIZE))
    ends = (min((page + 1) * PAGESIZE, end_bytes) for page in pages)
    return end_bytes > max(size_bytes_min, offset_bytes) and any(not data[end - 1 - offset_bytes] for end in ends)
