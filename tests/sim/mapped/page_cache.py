"""A model of the pages that Linux's fs/fuse keeps of mapped files: faults, stores, write-back and invalidation.

Since Linux 6.16 a page stays until its WRITE is answered. Before, the kernel copies the page for the WRITE, and may
drop it while that still waits in the kernel's queue. On both, a store and a READ of the page wait for the answer.
"""

import random
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.client.no_kernel import NoKernel
from sim.broken import Broken

PAGE = 4096
BACKGROUND_MAX = 12  # WRITEs that are sent and not answered; further ones wait in the kernel


@dataclass(eq=False)
class Page:
    data: bytearray = field(default_factory=bytearray)
    lock: trio.Lock = field(default_factory=trio.Lock)
    is_dirty: bool = False


class PageCache(NoKernel):
    """``numbers`` has the handle of each open file."""

    def __init__(self, chance: random.Random, counts: Counter[str], *, is_recent: bool) -> None:
        self._chance, self._counts, self._is_recent = chance, counts, is_recent
        self.numbers = {}
        self._pages = defaultdict(dict)
        self._unanswered = defaultdict(dict)  # for each file and page, an event
        self._queue, self._sent = deque(), 0
        self._stale, self._dropping = {}, {}
        self.stale_tables = (self._stale, self._dropping)

    def attach(self, mapped, files, nursery: trio.Nursery) -> None:
        self._mapped, self._files, self._nursery = mapped, files, nursery

    # --- programs ----------------------------------------------------------------------------------------------------

    async def load(self, ino, at: int, size: int) -> bytes:
        page = await self._fault(ino, at // PAGE)
        return bytes(page.data[at % PAGE :][:size])

    async def store(self, ino, at: int, data: bytes) -> None:
        while True:
            page = await self._fault(ino, at // PAGE)
            if at // PAGE not in self._unanswered[ino]:
                page.data[at % PAGE : at % PAGE + len(data)], page.is_dirty = data, True
                return
            await self._wait_answered(ino, at // PAGE)

    async def write_back(self, ino) -> None:
        """As the kernel's flusher, which waits for no answer."""
        for index, page in sorted(self._pages[ino].items()):
            async with page.lock:
                if page.is_dirty:
                    self._write(ino, index, page)

    async def sync(self, ino) -> None:
        await self.write_back(ino)
        for index in sorted(self._unanswered[ino]):
            await self._wait_answered(ino, index)

    async def drop(self, ino) -> None:
        """As invalidate_inode_pages2() in mm/truncate.c."""
        for index, page in sorted(self._pages[ino].items()):
            async with page.lock:
                if self._pages[ino].get(index) is not page:
                    continue
                if page.is_dirty:
                    self._write(ino, index, page)
                    await self._wait_answered(ino, index)
                elif self._is_recent:
                    await self._wait_answered(ino, index)
                self._counts["dropped before its WRITE"] += index in self._unanswered[ino]
                del self._pages[ino][index]

    async def _fault(self, ino, index: int) -> Page:
        """Returns in a step in which the page is there, and unlocked."""
        while (page := self._pages[ino].get(index)) is None or page.lock.locked():
            page = self._pages[ino].setdefault(index, Page())
            async with page.lock:
                if not page.data:
                    await self._wait_answered(ino, index)
                    page.data += await self._files.read(self.numbers[ino], index * PAGE, PAGE, fills_pages=True)
        return page

    # --- WRITEs ------------------------------------------------------------------------------------------------------

    def _write(self, ino, index: int, page: Page) -> None:
        page.is_dirty, self._unanswered[ino][index] = False, trio.Event()
        self._queue.append((ino, index, bytes(page.data)))
        self._send()

    def _send(self) -> None:
        while self._queue and self._sent < BACKGROUND_MAX:
            self._sent += 1
            self._nursery.start_soon(self._deliver, *self._queue.popleft())

    async def _deliver(self, ino, index: int, data: bytes) -> None:
        await trio.sleep(self._chance.uniform(0, 0.002))
        try:
            await self._mapped.write(self.numbers[ino], index * PAGE, data)
        except ShoalError as error:
            raise Broken(f"the WRITE of page {index} of inode {ino} has failed: {error}") from error
        self._unanswered[ino].pop(index).set()
        self._sent -= 1
        self._send()

    async def _wait_answered(self, ino, index: int) -> None:
        if (answered := self._unanswered[ino].get(index)) is not None:
            await answered.wait()

    # --- the mount ---------------------------------------------------------------------------------------------------

    def is_recent(self) -> bool:
        return self._is_recent

    def forget_pages(self, ino) -> None:
        if ino not in self._stale:
            self._stale[ino] = trio.Event()
            self._nursery.start_soon(self._drop_stale, ino)

    async def _drop_stale(self, ino) -> None:
        if ino in self._dropping:
            await self._dropping[ino].wait()
        self._dropping[ino] = self._stale.pop(ino)
        await self.drop(ino)
        self._dropping.pop(ino).set()

    def is_forgetting(self, ino) -> bool:
        return ino in self._stale or ino in self._dropping

    async def wait_for_pages(self, ino) -> None:
        if (dropped := self._stale.get(ino, self._dropping.get(ino))) is not None:
            await dropped.wait()

    async def wait_for_recalled_pages(self, inodes) -> None:
        with trio.move_on_after(1.0):
            for ino in inodes:
                await self.wait_for_pages(ino)
