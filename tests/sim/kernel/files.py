"""Reads and writes of the simulated kernel, after Linux's fs/fuse/file.c and mm/filemap.c, without write-back caching.

Finding a page, checking the size and copying are one step here, unless a thread that the mount tracks has filled the
page itself: see the exceptions in docs/reference/posix.md.
"""

import os
import struct
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile

from shoalfs.base.errors import ShoalError
from sim.kernel.device import Device
from sim.kernel.inodes import Inode, Page, Stamp
from sim.kernel.threads import Lock

_READAHEAD_PAGES = 8


class File:
    def __init__(self, device: Device, inode: Inode, number: int, *, is_direct: bool) -> None:
        self._device, self._machine = device, device.inodes.machine
        self._page_bytes = self._machine.page_bytes
        self.inode, self.number, self.is_direct = inode, number, is_direct
        self.appends = False  # O_APPEND, at the present write
        self.in_use = Lock(device.scheduler)  # shared by readahead, which delays the RELEASE

    async def read(self, offset_bytes: int, length_bytes: int) -> bytes:
        """filemap_read()"""
        inode, found, thread = self.inode, b"", self._device.caller().pid
        while (at := offset_bytes + len(found)) < (end := min(inode.size_bytes, offset_bytes + length_bytes)):
            index, within = divmod(at, self._page_bytes)
            page = inode.pages.get(index)
            if page is None:
                await self._device.nursery.start(self._read_ahead, index, thread)
            elif page.data is not None:
                found += page.data[within : within + end - at]
                await self._device.scheduler.preempt()
            elif page.is_locked:
                await page.wait()
            else:
                is_tracked = self._machine.shows_threads and inode.has_had_writer
                await self._read_page(index, page)
                if is_tracked:
                    data = page.data
                    await self._device.scheduler.preempt()
                    await page.wait()
                    found += data[within:][: max(0, min(inode.size_bytes, offset_bytes + length_bytes) - at)]
        return found

    async def _read_ahead(self, first: int, thread: int, *, task_status) -> None:
        """fuse_readahead(): the thread that writes the reply also installs it, and errors are ignored."""
        inode, stamp = self.inode, self._device.inodes.stamp()
        wanted = range(first, min(first + _READAHEAD_PAGES, -(-inode.size_bytes // self._page_bytes)))
        pages = [await inode.locked_page(index) for index in takewhile(lambda at: at not in inode.pages, wanted)]

        def unlock() -> None:
            while pages:
                pages.pop().unlock()

        def end(data: bytes) -> None:
            self._fill(first, pages, data, stamp)
            inode.invalid.add("atime")
            unlock()

        async with self.in_use.shared():
            task_status.started()
            if pages:
                with suppress(ShoalError):
                    await self._request_pages(first, len(pages), on_written=end, pid=thread)
                unlock()

    async def _read_page(self, index: int, page: Page) -> None:
        """fuse_read_folio()"""
        async with page.exclusive():
            stamp = self._device.inodes.stamp()
            self._fill(index, [page], await self._request_pages(index, 1), stamp)

    async def _request_pages(self, first: int, count: int, **options) -> bytes:
        async def read() -> bytes:
            size = self._page_bytes
            return bytes(await self._device.operations.read(self.number, first * size, count * size))

        return await self._device.request(read, node=self.inode.ino, **options)

    def _fill(self, first: int, pages: Sequence[Page], data: bytes, stamp: Stamp) -> None:
        size = self._page_bytes
        if len(data) < len(pages) * size:
            self.inode.short_read(first * size + len(data), stamp)
        for number, page in enumerate(pages):
            page.data = bytearray(data[number * size : (number + 1) * size].ljust(size, b"\0"))

    async def write_direct(self, offset_bytes: int, data: bytes) -> None:
        """fuse_direct_write_iter()"""
        end_bytes = offset_bytes + len(data)
        indices = offset_bytes // self._page_bytes, (end_bytes - 1) // self._page_bytes
        try:
            if self._machine.is_recent:
                await self.inode.drop_pages(*indices)
            await self._request_write(offset_bytes, data)
            if self._machine.is_recent:
                await self.inode.drop_pages(*indices)
        except ShoalError:
            self.inode.written(0)
            raise
        self.inode.written(end_bytes)

    async def write_cached(self, offset_bytes: int, data: bytes) -> None:
        """fuse_perform_write()"""
        inode, done = self.inode, 0
        inode.has_had_writer = True
        inode.is_size_unstable = inode.size_bytes < offset_bytes + len(data)
        try:
            while done < len(data):
                done += await self._write_pages(offset_bytes + done, data[done:])
        finally:
            inode.written(offset_bytes + done if done else 0)
            inode.is_size_unstable = False

    async def _write_pages(self, offset_bytes: int, data: bytes) -> int:
        """The pages change before the request. Only one that is not up to date stays locked, and is the last."""
        pages, count, locked = [], 0, None
        while count < len(data) and locked is None:
            index, within = divmod(offset_bytes + count, self._page_bytes)
            piece = data[count : count + self._page_bytes - within]
            pages.append(page := await self.inode.locked_page(index))
            count += len(piece)
            if len(piece) == self._page_bytes:
                page.data = bytearray(piece)
            if page.data is None:
                locked = page
            else:
                page.data[within : within + len(piece)] = piece
                page.unlock()
        try:
            await self._request_write(offset_bytes, data[:count])
        except ShoalError:
            for page in pages:
                page.data = None
            raise
        finally:
            if locked is not None:
                locked.unlock()
        return count

    async def _request_write(self, offset_bytes: int, data: bytes) -> None:
        body = struct.pack("=32xI4x", os.O_APPEND * self.appends)  # struct fuse_write_in
        count = await self._device.request(self._device.operations.write, self.number, offset_bytes, data, body=body)
        assert count == len(data)
