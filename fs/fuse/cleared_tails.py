"""ClearedTails: keeps Linux from replacing the bytes of a write(2) by zeros.

A write(2) that extends a file copies its bytes into the last page, unlocks that, and sends the WRITE. The kernel raises
its size only after the reply. If a mapping has made the page dirty, it may be written back meanwhile, and from Linux
6.17 on that clears all of it behind the size (iomap_writeback_handle_eof() in fs/iomap/buffered-io.c). Only a page that
the kernel has read is **exposed**: any other stays locked.

* If it is cleared after the WRITE was read, the mount has the bytes, and **repairs** the page: it raises the size and
  drops the page before it replies. Until then it puts the bytes back into each write-back.
* If it is cleared earlier, the WRITE has zeros, which look like real ones. The mount refuses it with EINTR, but only if
  the write-back came during that very call. A write(2) holds the file's lock throughout, which shows that
  (:meth:`KernelCache.running_call`). Some programs ignore the error, so close and fsync fail until it is repeated.

The kernel clears to the end of the folio. A large one (:func:`~shoalfs.fs.fuse.kernel_cache.folio_bytes_max`) reaches
beyond the last page only if the file has been shortened. No request shows how far, so the mount assumes the most.
"""

import errno
import logging
import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from mmap import PAGESIZE
from typing import Final
from weakref import WeakKeyDictionary

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.fs.fuse.kernel_cache import KernelCache
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.given_pages import GivenPages
from shoalfs.fs.meta.open_handles import FileHandle, Unrepeated
from shoalfs.fs.vfs.page_stores import changes, merged

log = logging.getLogger("shoal.fs.cleared_tails")

# How often a write with zeros looks for a write-back that has cleared the page, and has yet to reach its handler. A
# single pause would not do: on a busy machine it may be over before the event loop has received anything.
_SOME_ZEROS_LOOKS: Final = 1
_ONLY_ZEROS_LOOKS: Final = 10
_POLL_S: Final = 0.001


@dataclass(slots=True)
class _Tail:
    """What happens to the last page of one file. The kernel runs one write(2) of a file at a time."""

    folio_bytes_max: int
    former_size_bytes: int = 0  # the largest before the file was shortened, if folios may be large
    write: tuple[int, Buffer] | None = None  # the offset and bytes of the WRITE in progress, from the size on
    size_bytes_min: int = 0  # that of the kernel when that WRITE came
    cleared_at: int | None = None  # the size at a write-back during a call that holds the file's lock
    call_ended: threading.Event | None = None  # None: the WRITE of that call was here already
    write_backs_begun: int = 0
    write_backs_ended: int = 0

    def shortened(self, former_bytes: int, size_bytes: int) -> None:
        if size_bytes < former_bytes and self.folio_bytes_max > PAGESIZE:
            self.former_size_bytes = max(self.former_size_bytes, former_bytes)

    def reach(self, end_bytes: int) -> int:
        """How far the file may have gone on in the folio that has the byte before this offset."""
        return max(end_bytes, min(end_bytes + -end_bytes % self.folio_bytes_max, self.former_size_bytes))

    def behind(self, size_bytes: int) -> range:
        """The bytes that a write-back at this size may clear."""
        return range(size_bytes, (stop := self.reach(size_bytes)) + -stop % PAGESIZE)

    def is_like_cleared(self, offset_bytes: int, data: Buffer, size_bytes: int) -> bool:
        """Whether a write has only zeros in the first of its pages that may have been cleared behind this size."""
        start = max(offset_bytes, size_bytes)
        page = range(start, min(start - start % PAGESIZE + PAGESIZE, self.behind(size_bytes).stop))
        return len(part := _part(offset_bytes, data, page)) > 0 and not any(part)

    def has_cleared(self, offset_bytes: int, data: Buffer) -> bool:
        if self.cleared_at is None:
            return False
        if self.call_ended is None:  # the page may have been cleared while it was copied
            return 0 in bytes(_part(offset_bytes, data, self.behind(self.cleared_at)))
        return not self.call_ended.is_set() and self.is_like_cleared(offset_bytes, data, self.cleared_at)


def _part(offset_bytes: int, data: Buffer, wanted: range) -> memoryview:
    return memoryview(data)[max(0, wanted.start - offset_bytes) : max(0, wanted.stop - offset_bytes)]


def _looks(tail: _Tail, offset_bytes: int, data: Buffer, exposed: range, size_bytes: int) -> int:
    """The kernel's size is where ``exposed`` begins, or has followed the writes on this mount to ``size_bytes``."""
    is_like_cleared = any(tail.is_like_cleared(offset_bytes, data, at) for at in (exposed.start, size_bytes))
    is_only_zeros = is_like_cleared or not any(_part(offset_bytes, data, exposed))
    return _ONLY_ZEROS_LOOKS if is_only_zeros else _SOME_ZEROS_LOOKS


def _without_zeros(cleared: Buffer, data: Buffer) -> bytes:
    """The bytes of ``cleared``, but those of ``data`` where it has zeros."""
    return merged(data, cleared, changes(bytes(len(cleared)), cleared))


class ClearedTails:
    """Encloses the WRITEs that come through the page cache. It does nothing on a kernel without the fault."""

    def __init__(self, core: Core, kernel: KernelCache) -> None:
        self._kernel = kernel
        self._handles = core.handles
        self._changing = core.changing
        self._changing.clears_tails = kernel.clears_tails
        self._given = core.handles.mappings.given if kernel.clears_tails else {}
        self._tails = WeakKeyDictionary[GivenPages, _Tail]()

    def _tail(self, given: GivenPages) -> _Tail:
        return self._tails.get(given) or self._tails.setdefault(given, _Tail(self._kernel.folio_bytes_max))

    def filled(self, ino: InodeId, end_bytes: int) -> None:
        """The kernel has valid pages up to here, as after a READ."""
        if (given := self._given.get(ino)) is not None:
            (tail := self._tail(given)).shortened(self._changing.size_bytes_max(given.file), given.file.size_bytes)
            given.filled_bytes = max(given.filled_bytes, tail.reach(end_bytes))

    def truncating(self, ino: InodeId, size_bytes: int) -> None:
        """The file still has its former size. Readahead that has seen that may add a folio after the truncation."""
        if (given := self._given.get(ino)) is not None:
            self._tail(given).shortened(self._changing.size_bytes_max(given.file), size_bytes)

    def truncated(self, ino: InodeId, size_bytes: int) -> None:
        """Any valid page may be the last one now."""
        if (given := self._given.get(ino)) is not None:
            tail = self._tail(given)
            given.filled_bytes, tail.cleared_at = tail.reach(size_bytes), None

    def syncing(self, number: int) -> None:
        """An fsync holds the file's lock, so it was not a write(2) that held it during the write-back."""
        if (given := self._given.get(self._handles.file(number).file.ino)) is not None:
            self._tail(given).cleared_at = None

    def check_repeated(self, number: int) -> None:
        """Raise PosixError(EIO) if a write through the handle was refused, and has not been repeated."""
        if self._handles.has(number) and self._handles.file(number).unrepeated:
            raise PosixError(errno.EIO, "a write has failed with EINTR, and was not repeated")

    async def write(
        self,
        number: int,
        offset_bytes: int,
        data: Buffer,
        accept: Callable[[], Awaitable[int]],
        thread: int,
        *,
        appends: bool,
    ) -> int:
        """Carry out the WRITE of a write(2) by ``accept``. Raises PosixError(EINTR) if it may have lost bytes."""
        handle = self._handles.file(number)
        if handle.unrepeated:
            _note_repeated(handle, offset_bytes, data, thread, appends=appends)
        if (given := self._given.get(handle.file.ino)) is None:
            return await accept()
        tail, end_bytes = self._tail(given), offset_bytes + len(data)
        start = max(offset_bytes, (exposed := self._changing.exposed(handle.file)).start)
        tail.write, tail.size_bytes_min = (start, memoryview(data)[start - offset_bytes :]), exposed.start
        try:
            if 0 in bytes(_part(offset_bytes, data, exposed)) and not tail.has_cleared(offset_bytes, data):
                await self._wait_for_write_back(
                    handle.file.ino, _looks(tail, offset_bytes, data, exposed, handle.file.size_bytes)
                )
            if tail.has_cleared(offset_bytes, data):
                log.info("inode %d: a write fails with EINTR: a write-back may have cleared it", handle.file.ino)
                handle.unrepeated = (*handle.unrepeated, Unrepeated(offset_bytes, data, thread))
                raise PosixError(errno.EINTR, "the kernel may have cleared bytes of this write: repeat it")
            count = await accept()
            if start < min(end_bytes, self._changing.exposed(handle.file).stop):
                await self._repair(given, start, end_bytes)
        finally:
            tail.write = tail.cleared_at = None
        return count

    async def _wait_for_write_back(self, ino: InodeId, looks: int) -> None:
        """One that the mount began now would be harmless, but could not be told from an earlier one."""
        self._kernel.postponed.add(ino)
        try:
            for _ in range(looks):
                await trio.sleep(_POLL_S)
        finally:
            self._kernel.postponed.discard(ino)

    async def _repair(self, given: GivenPages, start: int, end_bytes: int) -> None:
        """Raise the kernel's size to the end of the WRITE, and drop its exposed pages."""
        ino, stop = given.file.ino, min(end_bytes, self._changing.exposed(given.file).stop)
        if min(given.filled_bytes, given.file.size_bytes) <= end_bytes:
            given.filled_bytes = start - start % PAGESIZE
        if stop < end_bytes:
            await self._kernel.extend(ino, end_bytes)
        elif await self._holds_page_before(given, end_bytes):
            stop = (end_bytes - 1) // PAGESIZE * PAGESIZE
        first = max(start, end_bytes - 1 - (end_bytes - 1) % self._kernel.folio_bytes_max)
        while first < stop < end_bytes and await self._holds_page_before(given, stop):
            stop -= stop & -stop  # the WRITE holds a large folio, which is aligned to its size
        if start < stop:
            await self._kernel.drop_unheld(ino, start, stop - start)

    async def _holds_page_before(self, given: GivenPages, end_bytes: int) -> bool:
        """Raise the size to this, and return whether the WRITE has that page locked, as its last folio is not valid.

        A store that waits for a write-back holds that lock too (fuse_page_mkwrite() in Linux's fs/fuse/file.c).
        """
        tail = self._tail(given)
        while True:
            ended = tail.write_backs_ended
            if await self._kernel.extend_by_last_page(given.file.ino, end_bytes):
                return False
            if tail.write_backs_begun == ended:
                return True
            while tail.write_backs_ended < tail.write_backs_begun:  # noqa: ASYNC110 - rare, and brief
                await trio.sleep(_POLL_S)

    async def write_pages(
        self, number: int, offset_bytes: int, pages: Buffer, accept: Callable[[Buffer], Awaitable[int]]
    ) -> int:
        """Carry out a WRITE of mapped pages by ``accept``."""
        if (given := self._given.get(self._handles.file(number).file.ino)) is None:
            return await accept(pages)
        tail, end_bytes = self._tail(given), offset_bytes + len(pages)
        start, data = tail.write or (0, b"")
        size_bytes_min = tail.size_bytes_min if tail.write else self._changing.exposed(given.file).start
        may_clear = bool(end_bytes % PAGESIZE) or size_bytes_min <= end_bytes < tail.reach(end_bytes)
        written = range(max(start, offset_bytes), min(start + len(data), end_bytes))
        if written:
            cleared, pages = _part(offset_bytes, pages, written), bytearray(pages)
            restored = _without_zeros(cleared, _part(start, data, written))
            pages[written.start - offset_bytes : written.stop - offset_bytes] = restored
        elif not may_clear:
            return await accept(pages)
        if tail.write is not None and may_clear:  # also if ``written``: the size may be above its start
            tail.cleared_at, tail.call_ended = end_bytes, None
        if not written:  # a write(2) of a whole page makes it valid too
            self.filled(given.file.ino, end_bytes)
        tail.write_backs_begun += 1
        try:
            if tail.write is None:
                await self._look_for_write(given, end_bytes)
            return await accept(pages)
        finally:
            if tail.write is None and end_bytes < given.file.size_bytes:
                await self._kernel.drop_range(given.file.ino, end_bytes, 1)  # the size lags behind an answered WRITE
            tail.write_backs_ended += 1

    async def _look_for_write(self, given: GivenPages, size_bytes: int) -> None:
        """The page was cleared behind this size. A write(2) that has lost bytes waits for the reply to this write-back,
        or has its WRITE on the way."""
        tail, ended = self._tail(given), threading.Event()
        tail.cleared_at, tail.call_ended = size_bytes, ended
        await self._kernel.running_call(given.file.ino, ended)


def _note_repeated(handle: FileHandle, offset_bytes: int, data: Buffer, thread: int, *, appends: bool) -> None:
    """Any thread may repeat a write, until the refused one has gone on to another."""
    for at, refused in enumerate(handle.unrepeated):
        if refused.thread is not None and _repeats(refused, offset_bytes, data, appends=appends):
            rest = Unrepeated(refused.offset_bytes + len(data), refused.data[len(data) :], thread)
            handle.unrepeated = (*handle.unrepeated[:at], *[rest] * bool(rest.data), *handle.unrepeated[at + 1 :])
            return
    if thread:  # 0 stands for all threads in other PID namespaces
        handle.unrepeated = tuple(
            one._replace(thread=None) if one.thread == thread else one for one in handle.unrepeated
        )


def _repeats(refused: Unrepeated, offset_bytes: int, data: Buffer, *, appends: bool) -> bool:
    """A repetition has the same bytes wherever the refused WRITE had no zeros. It has the same length too, unless the
    kernel has ended the shorter one with a page, and sends the rest afterwards."""
    if not appends and offset_bytes != refused.offset_bytes:
        return False
    count = min(len(refused.data), len(data))
    end_bytes = count + (offset_bytes if count == len(data) else refused.offset_bytes)
    is_as_long = len(refused.data) == len(data) or not end_bytes % PAGESIZE
    return is_as_long and _without_zeros(refused.data[:count], data[:count]) == data[:count]
