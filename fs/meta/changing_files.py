"""ChangingFiles: keeps the kernel's pages and size right for open files that other clients may be changing.

Before a read(2) without cached attributes the kernel requests them, and is meant to take the size and drop outdated
pages. That is unreliable (fuse_change_attributes() in Linux's fs/fuse/inode.c). It discards the reply if anything else
has updated the inode meanwhile, and reads on with what it has. And it sets the size before it drops the pages, so other
threads see old bytes, or the zeros behind the former end of the file.

The rule: the mount itself first drops the old pages, then raises the size, and only then replies. It no longer matters
when, or whether, the kernel installs that reply. A reply that cannot wait is preceded by a notification, which makes
the kernel discard it. Some replies set the size nevertheless, and then the kernel zeroes what lies behind it. So a
larger size waits until these are installed.

A write(2) on this mount can outdate pages too, with or without a lease. The kernel changes and unlocks them before it
sends the WRITE, so programs may see the new bytes, and the pages may then be dropped and read again. So a READ gets the
bytes of a WRITE that is still waiting, as for a lease. One that the kernel has yet to send cannot be known. But it runs
one write(2) of a file at a time, so a WRITE drops those of its pages that were read since the previous one.

Lock files and logs are opened only for writing, and get no pages. Of such a **pageless** file nothing is dropped, until
a READ or WRITE shows otherwise: posix_fadvise(2) reads through any handle.

No notification lowers the size. That is left to replies and to short reads (`fs/fuse/reads_in_progress.py`).
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from mmap import PAGESIZE
from typing import Final
from weakref import ref

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import Kernel
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.replies_in_flight import RepliesInFlight
from shoalfs.mds.messages import Inode

_PAGES_S: Final = 1.0  # how long calls that read no data wait for locked pages
_REPLIES_S: Final = 4.0  # how long a larger size waits for a thread that has no processor
_POLL_S: Final = 0.002
_RANGES_MAX: Final = 64  # ranges of one file; more are merged into one


def _rights(inode: Inode) -> tuple[int, int, int]:
    return inode.mode, inode.uid, inode.gid


def _span(ranges: list[tuple[int, int]]) -> tuple[int, int]:
    return min(start for start, _ in ranges), max(end for _, end in ranges)


@dataclass(slots=True)
class _KernelState:
    """What the kernel may have of one file. The defaults mean that nothing is known."""

    data_version: int = -1  # pages that lack a change of another client up to this version are being dropped
    foreign_changes: tuple[ref[FileData], int] | None = None  # the counter of a FileData at that version
    has_pages: bool = True  # the kernel may have got pages since the last request to drop them
    size_bytes_min: int = 0
    size_bytes_max: int = 0
    size_bytes_coming: int = 0  # what that becomes when the running extension ends
    has_shrunk: bool = False  # a reply that lowers its size may be in flight
    rights: tuple[int, int, int] | None = None  # None also after they have changed
    has_new_rights: bool = False
    extending: trio.Lock = field(default_factory=trio.Lock)


@dataclass(slots=True, eq=False)
class Write:
    """A WRITE in progress whose bytes are in the kernel's pages."""

    offset_bytes: int
    data: Buffer


def with_writes(offset_bytes: int, data: Buffer, writes: list[Write]) -> Buffer:
    """The bytes that were read at this offset, with those of the writes. The very object if there are none there."""
    for write in writes:
        start = max(offset_bytes, write.offset_bytes)
        end = min(offset_bytes + len(data), write.offset_bytes + len(write.data))
        if start < end:
            data = bytearray(data)
            part = memoryview(write.data)[start - write.offset_bytes : end - write.offset_bytes]
            data[start - offset_bytes : end - offset_bytes] = part
    return data


class ChangingFiles:
    """An open file is in ``inodes`` from the end of its lease until it has a new one and the kernel is up to date."""

    def __init__(
        self,
        kernel: Kernel,
        handles: OpenHandles,
        replies: RepliesInFlight,
        find: Callable[[InodeId], FileData | None],
        drain: Callable[[InodeId], None],
    ) -> None:
        self.kernel = kernel
        self.replies = replies
        self._handles = handles
        self.find = find
        self._drain = drain
        self._files: dict[InodeId, _KernelState] = {}
        self.inodes = self._files.keys()
        self.unleased: set[InodeId] = set()  # files of which the kernel has pages that no recall may end
        self.extended: set[InodeId] = set()  # open files whose size a notification has raised
        self.clears_tails = False  # the kernel has the fault of `fs/fuse/cleared_tails.py`
        self._pageless: set[InodeId] = set()
        # The ranges read since the last WRITE, of files with writers.
        self._read_ranges: dict[InodeId, list[tuple[int, int]]] = {}
        self.with_writers = self._read_ranges.keys()
        self._writes: dict[InodeId, Write] = {}
        self._dropping_range: dict[InodeId, trio.Event] = {}
        self._pollers = trio.lowlevel.ParkingLot()

    def watch(self, ino: InodeId, inode: Inode | None = None) -> None:
        """The file may change without a further recall. ``inode``: as the kernel has it, if that is known."""
        if ino in self._files:
            return
        self._handles.on_watched(ino)
        self._files[ino] = state = _KernelState(has_pages=ino not in self._pageless)
        if (file := self.find(ino)) is not None:
            inode, state.foreign_changes = file.inode, (ref(file), file.foreign_changes)
        if inode is not None:
            state.data_version, state.size_bytes_min = inode.data_version, inode.size_bytes
            state.size_bytes_max, state.rights = inode.size_bytes, _rights(inode)

    def recalled(self, ino: InodeId, inode: Inode | None) -> None:
        """As :meth:`watch`, and have the pages dropped: mappings and splice(2) use them without any request."""
        self.watch(ino, inode)
        if ino not in self._pageless:
            self._drop_pages(ino)

    def opening(self, ino: InodeId, *, wants_pages: bool) -> bool:
        """An open begins, and counts as a handle. Returns whether the file is pageless: then the reply has to make the
        kernel drop what it has from earlier opens."""
        if wants_pages:
            if ino in self._pageless and ino in self._files:
                self._drop_pages(ino)  # the earlier opener may not have dropped them yet
            self._pageless.discard(ino)
        elif self._handles.holders(ino) == 1 and ino not in self._files:
            self._pageless.add(ino)
        return ino in self._pageless

    def opened(self, inode: Inode) -> None:
        """The kernel has just checked the permissions, so it has them even if a recall came before they were known."""
        if (state := self._files.get(inode.ino)) is not None and state.rights is None and not state.has_new_rights:
            state.rights = _rights(inode)

    def leased(self, ino: InodeId) -> None:
        """The newest attributes are leased, so a recall precedes the next change."""
        if (inode := self._observe(ino)) is not None and self._is_up_to_date(inode):
            del self._files[ino]
        self.unleased.discard(ino)

    def closed(self, ino: InodeId) -> bool:
        """Stop tracking a file that was closed.

        Returns whether the kernel may have outdated pages, or too small a size.
        """
        inode = self._observe(ino) if ino in self._files else None
        is_outdated = self.kernel.is_forgetting(ino) if inode is None else not self._is_up_to_date(inode)
        self._files.pop(ino, None)
        self._pageless.discard(ino)
        self._read_ranges.pop(ino, None)
        self.extended.discard(ino)
        self.unleased.discard(ino)
        return is_outdated

    def extend_at_open(self, ino: InodeId, size_bytes: int) -> None:
        """Raise the kernel's size of a file that is being opened.

        No program has the file open yet, and the kernel may have discarded the replies so far. If a reply in flight
        could lower the size again, the work is left to :meth:`update_kernel`.
        """
        if self.replies.may_set_size(ino, size_bytes):
            self.watch(ino)
            self._files[ino].size_bytes_min = 0
        else:
            self.kernel.extend_closed(ino, size_bytes)

    def has_shrunk(self, ino: InodeId) -> bool:
        """Whether the kernel may have a larger size than the file."""
        return ino in self._files and self._files[ino].has_shrunk

    def size_bytes_max(self, file: FileData) -> int:
        """The largest size that the kernel may have."""
        return max(file.size_bytes, self._files[file.ino].size_bytes_max if file.ino in self._files else 0)

    def may_have_size(self, file: FileData, size_bytes: int) -> bool:
        """Whether the kernel may have this size."""
        least = self._files[file.ino].size_bytes_min if file.ino in self._files else file.size_bytes
        return least <= size_bytes <= self.size_bytes_max(file)

    async def raise_size(self, ino: InodeId) -> int:
        """Give the kernel the size that the open file has here. Returns one that it has reached, maybe 0."""
        self.watch(ino)
        state = self._files[ino]
        state.size_bytes_min = 0
        with trio.move_on_after(_PAGES_S):
            await self.update_kernel(ino, is_for_read=True)
        return state.size_bytes_min

    def exposed(self, file: FileData) -> range:
        """The bytes that may lie behind the kernel's size, in a page that it may clear during a write(2)."""
        size_bytes = self._files[file.ino].size_bytes_min if file.ino in self._files else file.size_bytes
        given = self._handles.mappings.given.get(file.ino) if self.clears_tails else None
        return range(size_bytes, 0 if given is None else given.filled_bytes + -given.filled_bytes % PAGESIZE)

    # --- pages -------------------------------------------------------------------------------------------------------

    def filling(self, ino: InodeId, *, is_leased: bool = True) -> None:
        """A READ or WRITE leaves pages in the kernel."""
        self._pageless.discard(ino)
        if self._observe(ino) is None:
            return
        self._files[ino].has_pages = True
        if not is_leased:
            self.unleased.add(ino)
            self._pollers.unpark()

    def expect_writes(self, ino: InodeId) -> None:
        """The file has a handle that writes through the page cache."""
        self._read_ranges.setdefault(ino, [])

    def takes_writes_at_once(self, ino: InodeId) -> bool:
        """As :meth:`expect_writes` and :meth:`filling`. Returns whether :meth:`written` would drop no pages, until the
        next READ."""
        self.filling(ino)
        return not self._read_ranges.setdefault(ino, [])

    def reading(self, ino: InodeId, start: int, end: int) -> None:
        """A READ takes these bytes."""
        self._pageless.discard(ino)
        if (ranges := self._read_ranges.get(ino)) is not None:
            if (file := self.find(ino)) is not None and file.is_gathered:
                self._drain(ino)  # the gathering has begun while the READ waited
            ranges.append((start, end))
            if len(ranges) > _RANGES_MAX:
                ranges[:] = [_span(ranges)]

    @contextmanager
    def writing(self, ino: InodeId, offset_bytes: int, data: Buffer) -> Iterator[None]:
        """Encloses the WRITE of a write(2) that came through the page cache."""
        self._writes[ino] = write = Write(offset_bytes, data)
        try:
            yield
        finally:
            if self._writes.get(ino) is write:
                del self._writes[ino]

    def writes(self, ino: InodeId) -> list[Write]:
        """The file's WRITEs in progress, for :func:`with_writes`."""
        return [self._writes[ino]] if ino in self._writes else []

    async def written(self, ino: InodeId, start: int, end: int) -> None:
        """Drop the pages that READs have filled with older bytes while a WRITE of this range was under way.

        Call it in the step from which READs get the bytes of that WRITE, which came through the page cache.
        """
        ranges, self._read_ranges[ino] = self._read_ranges.get(ino, []), []
        self.filling(ino)
        outdated = [(max(start, low), min(end, high)) for low, high in ranges if max(start, low) < min(end, high)]
        if not outdated:
            return
        if self._handles.mappings.is_writing(ino) or ino in self._dropping_range:
            if ino in self._files:  # no wait: a page that is being written back goes only after the reply
                self._drop_pages(ino)
            return
        start, end = _span(outdated)
        self._dropping_range[ino] = trio.Event()
        try:
            if not await self.kernel.drop_range(ino, start, end - start):
                self.recalled(ino, None)
        finally:
            self._dropping_range.pop(ino).set()

    async def bypassed(self, ino: InodeId, before_bytes: int, *, is_misplaced: bool = False) -> None:
        """A WRITE has bypassed the page cache. Its reply raises the size, so the pages have to go first. Until the
        writer's thread runs, the kernel still has the size from before.

        ``is_misplaced``: it is an append that has come through the page cache, and has landed elsewhere than there. It
        may hold a page, so it cannot wait for them."""
        self.watch(ino)
        state = self._files[ino]
        state.size_bytes_min = min(state.size_bytes_min, before_bytes)
        if state.has_pages or is_misplaced:
            self._drop_pages(ino)
        if not is_misplaced and not await self._wait_for_pages(ino, _PAGES_S):
            await self.kernel.drop_range(ino, before_bytes, 1)  # a read in progress would find zeros there

    async def wait_for_unleased(self) -> None:
        while not self.unleased:
            await self._pollers.park()

    def _drop_pages(self, ino: InodeId) -> None:
        self._files[ino].has_pages = False
        self.unleased.discard(ino)
        self.kernel.forget_pages(ino)

    def is_dropping(self, ino: InodeId) -> bool:
        return ino in self._dropping_range or self.kernel.is_forgetting(ino)

    async def _wait_for_pages(self, ino: InodeId, within_s: float) -> bool:
        if not self.is_dropping(ino):
            return True
        with trio.move_on_after(within_s):
            if (dropped := self._dropping_range.get(ino)) is not None:
                await dropped.wait()
            await self.kernel.wait_for_pages(ino)
            return True
        return False

    # --- replies -----------------------------------------------------------------------------------------------------

    async def update_kernel(self, ino: InodeId, *, is_for_read: bool) -> None:
        """Make the kernel's pages and size those of the newest attributes here. Not for requests that hold pages.

        Unless ``is_for_read``, the request may be for a permission check. So it does not wait long, and new permissions
        go before the size: the kernel would discard them after a notification."""
        if ino not in self._files and not self.is_dropping(ino):
            return
        inode = self._observe(ino)
        within_s = math.inf if is_for_read else 0.0 if self._handles.has_waiting_write(ino) else _PAGES_S
        if await self._wait_for_pages(ino, within_s) and inode is not None:
            if self._is_held_back(inode):
                with trio.move_on_after(_REPLIES_S):
                    await self.replies.look_at_sizes(ino)
                    while self._is_held_back(inode):
                        await trio.sleep(_POLL_S)
                        await self.replies.look_at_sizes(ino)
            await self._extend(inode, is_needed=is_for_read)

    async def before_unconditional_reply(self, ino: InodeId) -> None:
        """The kernel will take the size of this reply, so it should have that already."""
        with trio.move_on_after(_PAGES_S):
            while (inode := self._observe(ino)) is not None and not self._is_up_to_date(inode):
                await self.update_kernel(ino, is_for_read=True)

    def _is_held_back(self, inode: Inode) -> bool:
        state = self._files.get(inode.ino)
        grows = state is not None and inode.size_bytes > state.size_bytes_min
        return grows and self.replies.may_set_size(inode.ino, inode.size_bytes)

    async def before_read_reply(self, ino: InodeId) -> None:
        """Give the kernel a file's larger size before the reply to a READ.

        splice(2) and page faults request no attributes, so a READ may be the first to find a larger size.
        """
        if (inode := self._observe(ino)) is not None and self._is_held_back(inode):
            with trio.move_on_after(_REPLIES_S):
                await self.replies.look_at_sizes(ino)
        if (inode := self._observe(ino)) is not None and not self.is_dropping(ino) and not self._is_held_back(inode):
            await self._extend(inode, is_needed=True)

    def before_attributes(self, ino: InodeId, thread: int | None = None) -> bool:
        """A reply with attributes is written in this step. False: the kernel is not ready for the newest ones, and
        will discard it. ``thread``: that of a GETATTR, which may be for a permission check."""
        if ino not in self._files or (inode := self._observe(ino)) is None or self._is_up_to_date(inode):
            return True
        state = self._files[ino]
        if (
            thread is not None
            and state.rights is None
            and not (self.is_dropping(ino) or state.extending.locked() or self._is_held_back(inode))
        ):
            self.replies.sent(thread, (ino,), is_unconditional=True)
            return True
        self.kernel.forget_attributes(ino)
        return False

    async def _extend(self, inode: Inode, *, is_needed: bool) -> None:
        state = self._files.get(inode.ino)
        if state is None or inode.size_bytes <= state.size_bytes_min or not (is_needed or state.rights):
            return
        self.extended.add(inode.ino)
        async with state.extending:
            size_bytes = min(inode.size_bytes, (self._observe(inode.ino) or inode).size_bytes)
            if size_bytes <= state.size_bytes_min:
                return
            if state.has_shrunk:
                self.kernel.forget_attributes(inode.ino)
            state.has_shrunk = state.size_bytes_min == 0  # its size was unknown, and may be larger
            state.size_bytes_coming = size_bytes
            await self.kernel.extend(inode.ino, size_bytes)
            state.size_bytes_min = state.size_bytes_coming

    def _is_up_to_date(self, inode: Inode) -> bool:
        return inode.size_bytes <= self._files[inode.ino].size_bytes_min and not self.is_dropping(inode.ino)

    def _observe(self, ino: InodeId) -> Inode | None:
        """Take note of the newest attributes, and return them. Has pages dropped that another client has outdated."""
        state = self._files.get(ino)
        if state is None or (file := self.find(ino)) is None:
            return None
        inode, foreign_changes = file.inode, (ref(file), file.foreign_changes)
        if state.has_pages and inode.data_version != state.data_version and foreign_changes != state.foreign_changes:
            self._drop_pages(ino)
        state.data_version, state.foreign_changes = inode.data_version, foreign_changes
        state.size_bytes_max = max(state.size_bytes_max, inode.size_bytes)
        if inode.size_bytes < max(state.size_bytes_min, state.size_bytes_coming):
            state.has_shrunk = True
            state.size_bytes_min = min(state.size_bytes_min, inode.size_bytes)
            state.size_bytes_coming = min(state.size_bytes_coming, inode.size_bytes)
        if state.rights not in (None, _rights(inode)):
            state.rights, state.has_new_rights = None, True
        return inode
