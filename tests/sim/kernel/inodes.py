"""The simulated kernel's inodes with their attributes and pages, after Linux's fs/fuse/inode.c and mm/truncate.c."""

import stat
from dataclasses import dataclass
from typing import NamedTuple

import trio

from sim.kernel.threads import Lock, Scheduler


@dataclass(frozen=True)
class Machine:
    is_recent: bool = True  # Linux 6.16. False: 5.15, without epochs, evict_ctr and some invalidations
    shows_threads: bool = True  # False: programs are outside the mount's PID namespace
    page_bytes: int = 4096
    preemption: float = 0.03  # see Scheduler
    names_expire_s: float = 0.0  # how long an old kernel may cache names
    has_expire_only: bool = False  # Linux 6.5


class Stat(NamedTuple):
    ino: int
    mode: int
    size_bytes: int
    mtime_ns: int
    ctime_ns: int
    nlink: int = 0


class Stamp(NamedTuple):
    """The connection's counters before a request."""

    attr_version: int
    evictions: int
    epoch: int


class Page(Lock):
    data: bytearray | None = None  # None: not up to date


class Inode:
    def __init__(self, table: InodeTable, attributes: Stat) -> None:
        self._table, self._scheduler = table, table.scheduler
        self.ino, self.attributes, self.size_bytes = attributes.ino, attributes, attributes.size_bytes
        self.attr_version = 0
        self.valid_until = 0.0
        self.invalid: set[str] = set()  # inval_mask: "mode", "size" and "atime"
        self.is_size_unstable = False
        self.lock = Lock(self._scheduler)
        self.pages: dict[int, Page] = {}
        self.opens = 0
        self.has_had_writer = False  # since it was last closed

    def has_valid(self, fields: tuple[str, ...]) -> bool:
        return self.invalid.isdisjoint(fields) and trio.current_time() < self.valid_until

    def invalidate(self) -> None:
        """fuse_invalidate_attr(): a reply from before is still installed."""
        self.invalid = {"mode", "size"}

    def discard_replies(self) -> None:
        self._table.attr_version += 1
        self.attr_version = self._table.attr_version

    def written(self, end_bytes: int) -> None:
        """fuse_write_update_attr()"""
        self.discard_replies()
        self.size_bytes = max(self.size_bytes, end_bytes)
        self.invalid.add("size")

    def short_read(self, end_bytes: int, stamp: Stamp) -> None:
        """fuse_read_update_size()"""
        if stamp.attr_version >= self.attr_version and end_bytes < self.size_bytes and not self.is_size_unstable:
            self.discard_replies()
            self.size_bytes = end_bytes

    async def change_attributes(self, new: Stat, timeout_s: float, stamp: Stamp | None) -> None:
        """fuse_change_attributes(). Without a stamp the reply may be of any age."""
        if not self.is_size_unstable and (stamp is None or self.attr_version <= stamp.attr_version):
            await self.install(new, timeout_s, is_modified=new.mtime_ns != self.attributes.mtime_ns)

    async def install(self, new: Stat, timeout_s: float, *, is_modified: bool) -> None:
        """Other threads see the attributes before the pages are dropped."""
        is_resized = new.size_bytes != self.size_bytes
        self.discard_replies()
        self.attributes, self.size_bytes = new, new.size_bytes
        self.valid_until, self.invalid = trio.current_time() + timeout_s, set()
        if stat.S_ISREG(new.mode) and is_resized:
            await self.truncate_pages(new.size_bytes)
        if stat.S_ISREG(new.mode) and (is_resized or is_modified):
            await self.drop_pages()

    async def truncate_pages(self, size_bytes: int) -> None:
        """truncate_pagecache(): also zeroes the rest of the last page."""
        index, within = divmod(size_bytes, self._table.machine.page_bytes)
        await self._scheduler.preempt()
        if within and (page := self.pages.get(index)) is not None:
            await page.wait()
            if page.data is not None:
                page.data[within:] = bytes(len(page.data) - within)
        await self.drop_pages(index + bool(within))

    async def drop_pages(self, first: int = 0, last: float = float("inf")) -> None:
        """invalidate_inode_pages2_range(): one pass, which waits for each locked page."""
        await self._scheduler.preempt()
        while batch := sorted(item for item in self.pages.items() if first <= item[0] <= last):
            for index, page in batch:
                await page.wait()
                if self.pages.get(index) is page:
                    del self.pages[index]
            first = batch[-1][0] + 1
            await self._scheduler.preempt()

    async def locked_page(self, index: int) -> Page:
        """find_or_create_page()"""
        while (page := self.pages.setdefault(index, Page(self._scheduler))).is_locked:
            await page.wait()
        page.is_locked = True
        return page


class InodeTable(dict[int, Inode]):
    def __init__(self, machine: Machine, scheduler: Scheduler) -> None:
        super().__init__()
        self.machine, self.scheduler = machine, scheduler
        self.attr_version = self.evictions = self.epoch = 1
        self[1] = Inode(self, Stat(1, stat.S_IFDIR, 0, 0, 0))

    def stamp(self) -> Stamp:
        return Stamp(self.attr_version, self.evictions, self.epoch)

    def hold(self, inode: Inode) -> Inode:
        """Until the current system call returns."""
        self.scheduler.current().inodes.add(inode.ino)
        return inode

    async def build(self, attributes: Stat, timeout_s: float, stamp: Stamp | None) -> Inode:
        """fuse_iget()"""
        inode = self.hold(self.setdefault(attributes.ino, Inode(self, attributes)))
        if self.machine.is_recent and not inode.attr_version and stamp and stamp.evictions != self.evictions:
            timeout_s = 0.0
        await inode.change_attributes(attributes, timeout_s, stamp)
        return inode

    def is_used(self, inode: Inode) -> bool:
        if inode.opens or stat.S_ISDIR(inode.attributes.mode):
            return True
        return any(inode.ino in thread.inodes for thread in self.scheduler.threads.values())

    def evict(self, inode: Inode) -> None:
        del self[inode.ino]
        self.evictions += 1
