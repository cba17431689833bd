"""Mappings: the files whose pages in the kernel may hold stores that this mount has not received.

FUSE reports neither mmap(2) nor a store. But a writable shared mapping needs a handle for reading and writing, which
the kernel releases only after it has written all pages back.

**A direct read into a mapping loses its bytes if the pages are dropped meanwhile.** The kernel takes hold of them
before it sends the READ, which does not name them, and a drop ignores that hold (invalidate_complete_folio2() in
Linux's mm/truncate.c). A change elsewhere needs that drop. But the kernel also makes one when a reply shows it a new
mtime, as after each write-back. :meth:`Mappings.must_keep_pages` prevents that one.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from weakref import WeakSet

import trio

from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.given_pages import GivenPages
from shoalfs.mds.messages import Inode


@dataclass(slots=True)
class _Unchanged:
    """A file of which the kernel lacks only the times."""

    file: FileData
    marks: tuple[int, ...]
    size_bytes: int  # in the last reply
    has_stores: bool = False


def _marks(file: FileData, inode: Inode) -> tuple[int, ...]:
    return file.foreign_changes, inode.mode, inode.uid, inode.gid, inode.nlink


@dataclass(slots=True)
class Mappings:
    """Tracks the files that programs may have mapped for writing.

    If ``is_recording``, `fs/vfs/page_records.py` must be running. If not, ``given`` stays empty, because this client
    has no kernel, or cannot recognise the kernel's WRITEs of pages.
    """

    is_recording: bool = False
    given: dict[InodeId, GivenPages] = field(default_factory=dict)  # the pages of the files in ``_handles``
    fenced: dict[int, InodeId] = field(default_factory=dict)  # those handles that a lost lock has fenced, by number
    direct_readers: set[int] = field(default_factory=set)  # the handles, of any file, whose reads bypass the page cache
    on_mappable: Callable[[bool], None] = lambda has_any: None  # is told whether any file may be mapped
    # Handles for reading and writing. Invariant: no zero entries.
    _handles: Counter[InodeId] = field(default_factory=Counter)
    # The files in ``_handles`` of which the kernel may have read holes.
    _cached: set[InodeId] = field(default_factory=set)
    _unchanged: dict[InodeId, _Unchanged] = field(default_factory=dict)  # of those, since their first open
    # Writes of pages in progress, in the order of their numbers.
    _writes: dict[int, InodeId] = field(default_factory=dict)
    _writes_begun: int = 0
    _relying: dict[InodeId, list[trio.Event]] = field(default_factory=dict)  # see :meth:`relying_on_lease`
    # The files that have fetched their extents since the leader last offered garbage. None: it never has.
    _fetched: WeakSet[FileData] | None = None
    _work: trio.Event = field(default_factory=trio.Event)  # see :meth:`wait_work`
    _bytes_to_work: float = math.inf

    async def wait_work(self, grown_bytes: float) -> None:
        """Return when new records in ``given`` have taken so much memory, or one holds garbage. For one task."""
        self._work, self._bytes_to_work = trio.Event(), grown_bytes
        await self._work.wait()

    def _recorded(self, size_bytes: int) -> None:
        self._bytes_to_work -= size_bytes
        if self._bytes_to_work <= 0:
            self._work.set()

    def add_handle(self, file: FileData, *, has_pages: bool, is_opening: bool = False) -> None:
        """Count a handle through which the file can be mapped for writing.

        ``has_pages``: the kernel may have current pages of the file. ``is_opening``: it has just checked the
        permissions, so it has those, too.
        """
        if is_opening and file.ino not in self._handles:
            self._unchanged[file.ino] = _Unchanged(file, _marks(file, file.inode), file.size_bytes)
        self._handles[file.ino] += 1
        self.on_mappable(True)
        if self.is_recording and file.ino not in self.given:
            self.given[file.ino] = given = GivenPages(file, self._recorded)
            if has_pages:
                given.note_whole()

    def remove_handle(self, ino: InodeId) -> None:
        self._handles[ino] -= 1
        if not self._handles[ino]:
            del self._handles[ino]
            self._cached.discard(ino)
            self.given.pop(ino, None)
            self._unchanged.pop(ino, None)
            self.on_mappable(self.has_mappable)

    @property
    def has_mappable(self) -> bool:
        return bool(self._handles)

    def must_keep_pages(self, inode: Inode) -> bool:
        """Whether the kernel is to discard a reply with these attributes. It must be asked about each reply."""
        if (known := self._unchanged.get(inode.ino)) is None:
            return False
        if known.marks != _marks(known.file, inode):
            del self._unchanged[inode.ino]  # for good, since nothing shows which replies the kernel takes
            return False
        before_bytes, known.size_bytes = known.size_bytes, inode.size_bytes
        return known.has_stores and bool(self.direct_readers) and before_bytes == inode.size_bytes

    def needed_among(self, garbage: Collection[ChunkId]) -> set[ChunkId]:
        """The chunks without which stores to mapped pages might be lost. Their records are replaced soon."""
        needed, offered, self._fetched = set[ChunkId](), set(garbage), WeakSet()
        for given in self.given.values():
            if found := given.chunks() & offered:
                given.holds_garbage = True
                needed |= found
        if needed:
            self._work.set()
        return needed

    def forget_offered(self, file: FileData) -> None:
        """The file is about to get records. Invalidate its extents if :meth:`needed_among` has passed them over, since
        their chunks may be deleted by now."""
        if self._fetched is not None and file.ino not in self.given and file not in self._fetched:
            self._fetched.add(file)
            file.compacted()

    def compacted(self, ino: InodeId) -> None:
        if (given := self.given.get(ino)) is not None:
            given.holds_garbage = True
            self._work.set()

    def is_mappable(self, ino: InodeId) -> bool:
        return ino in self._handles

    def note_cached(self, ino: InodeId) -> None:
        """The kernel may have read pages of the file, as it does before the first store into a hole."""
        if ino in self._handles:
            self._cached.add(ino)

    def may_fill_holes(self, ino: InodeId) -> bool:
        return ino in self._cached

    @contextmanager
    def writing(self, ino: InodeId) -> Iterator[None]:
        """Encloses a WRITE of pages."""
        number, self._writes_begun = self._writes_begun, self._writes_begun + 1
        self._writes[number] = ino
        if ino in self._unchanged:
            self._unchanged[ino].has_stores = True
        try:
            yield
        finally:
            del self._writes[number]

    @contextmanager
    def relying_on_lease(self, ino: InodeId) -> Iterator[None]:
        """Encloses a WRITE that commits whole pages itself. They have the bytes of other clients too, so the file's
        write leases must last until they are committed or dropped."""
        self._relying.setdefault(ino, []).append(ended := trio.Event())
        try:
            yield
        finally:
            ended.set()
            self._relying[ino].remove(ended)
            if not self._relying[ino]:
                del self._relying[ino]

    async def wait_relying(self, ino: InodeId) -> None:
        """Wait for those of these WRITEs that are in progress now."""
        for ended in tuple(self._relying.get(ino, ())):
            await ended.wait()

    def is_writing(self, ino: InodeId) -> bool:
        return ino in self._writes.values()

    @property
    def unanswered_writes(self) -> int:
        """How many WRITEs of pages are in progress, of all files."""
        return len(self._writes)

    def count_writes(self) -> tuple[int, int]:
        """How many WRITEs of pages have begun, and how many of the first ones have all ended."""
        return self._writes_begun, next(iter(self._writes), self._writes_begun)
