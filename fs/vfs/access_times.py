"""AccessTimes: keeps access times as `relatime` does: a read counts if the last one is more than a day ago.

Programs that search for unused files (`find -atime`, cleaners of scratch space) count in days. So each file costs one
note a day, however often and on however many mounts it is read, and notes are sent together. `relatime` also counts the
first read after each write. That would cost a note for each file of a new data set, and is left out.

**Reads** are recorded when a file is opened, because the kernel reads from its page cache without a request. Every
second the native extension is asked which files it has opened. It is also asked before an access time can be set, here
or on another mount: an earlier read must not replace that time.

**Cached inodes** may have an access time that is weeks old, because the leader does not recall them for a new one. So
every hour the mount invalidates inodes that, as far as it knows, were not read for a day.

**Counts.** Policies bring a cold file back after some reads. So where there are several pools, the mount reports every
second which files with chunks were opened. That is a hint, which the leader only passes on.

**Cache directories** evict by access time. Every read of their files is sent within seconds, on any mount.

**Files that can expire** have their uses reported besides: `fs/vfs/file_uses.py`.
"""

import logging
import os
from collections.abc import Iterable, Sequence
from itertools import batched, islice
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import NotAllowed, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import READS_NOTED_MAX, TIME_NS_MAX
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.fs.meta.core import Core
from shoalfs.fs.native.interface import Shown
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.file_uses import FileUses
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.access_times")

_SECOND_NS: Final = 1_000_000_000
DAY_NS: Final = 86_400 * _SECOND_NS
ASK_S: Final = 1.0
SEND_S: Final = 30.0
LOOK_S: Final = 3_600.0
_UNSENT_MAX: Final = 262_144  # reads to be sent while the leader does not respond; further ones are not recorded


class AccessTimes:
    """Collects the reads of files, and reports their times to the leader.

    :meth:`opened_natively` must precede each recall.
    """

    def __init__(self, core: Core, pending: PendingChanges) -> None:
        self._cache = core.cache
        self._metadata = core.metadata
        self._file_table = core.files
        self._handles = core.handles
        self._kernel = core.kernel
        self._pages = core.pages
        self._pending = pending
        self._notes = not (core.settings.table.no_atime or core.settings.table.read_only)  # reads are recorded
        self._now_ns = core.metadata.now_ns
        # In the order of the reads. The mount shows these times at once.
        self._unsent: dict[InodeId, m.ReadFile] = {}
        self.unsent = self._unsent.keys()
        self._uncounted: set[InodeId] = set()
        self._cache_hits: set[InodeId] = set()
        self.uses = FileUses(core)
        self.keeps_times = False  # as if all files were opened with O_NOATIME

    def opened(self, inode: m.Inode, flags: int, *, keeps_pages: bool) -> None:
        """A program has opened the file. ``keeps_pages``: the kernel may read without a request. Then it does not
        request the access time afterwards, so its attributes are invalidated."""
        if flags & os.O_ACCMODE != os.O_WRONLY and not flags & os.O_NOATIME and self.read(inode) and keeps_pages:
            self._kernel.forget_attributes(inode.ino)

    def read(self, inode: m.Inode) -> bool:
        """The file is read. Returns whether that was recorded."""
        if inode.watched_ns:
            self.uses.add((inode.ino,))
        return self._read(inode.ino, inode.atime_ns, inode.extents, inode.in_cache)

    def _read(self, ino: InodeId, atime_ns: int, extents: int, in_cache: bool) -> bool:
        if is_shown(ino) or self.keeps_times:  # the former has the access time of its snapshot
            return False
        if extents and self._notes and len(self._uncounted) < m.INODES_LISTED_MAX:
            self._uncounted.add(ino)
        if in_cache and len(self._cache_hits) < _UNSENT_MAX:
            self._cache_hits.add(ino)
            return False
        now_ns = self._now_ns()
        if not self._notes or now_ns - atime_ns <= DAY_NS or len(self._unsent) >= _UNSENT_MAX:
            return False
        if (unsent := self._unsent.get(ino)) is not None and unsent.before_ns == atime_ns:
            return False
        if not self._handles.native.set_loaded_atime(ino, now_ns):
            self._handles.invalidator.attributes(ino)
        self._unsent[ino] = m.ReadFile(ino, atime_ns, now_ns)
        return True

    def unsent_among(self, inos: Sequence[InodeId]) -> set[InodeId]:
        return self._unsent.keys() & inos

    def shown(self, inode: m.Inode) -> m.Inode:
        """The inode with the access time that is not sent yet, unless it was changed since."""
        read = self._unsent.get(inode.ino)
        if read is None or read.before_ns != inode.atime_ns:
            return inode
        return msgspec.structs.replace(inode, atime_ns=read.at_ns)

    def listed(self, entries: list[Shown]) -> list[Shown]:
        """As :meth:`shown`, for the entries of a listing."""
        if not self._unsent:
            return entries
        return [(entry[0], self.shown(entry[1]), *entry[2:]) for entry in entries]

    def set_by_hand(self, ino: InodeId) -> None:
        """A program sets the access time, which replaces that of all earlier reads."""
        # failpoint: take_native_reads
        self.opened_natively()
        self._handles.invalidator.attributes(ino)
        self._unsent.pop(ino, None)

    async def run(self) -> None:
        """Send recorded reads, and invalidate old inodes, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.uses.run)
            nursery.start_soon(self._ask_often)
            nursery.start_soon(self._count_often)
            nursery.start_soon(self._send_often)
            nursery.start_soon(self._look_often)

    async def _ask_often(self) -> None:
        while True:
            await trio.sleep(ASK_S)
            self.opened_natively()

    def opened_natively(self) -> None:
        """Record reads of files that the native extension has opened. The kernel's pages of loaded files are recorded,
        too, so that they are kept if these are unloaded."""
        native = self._handles.native
        if used := native.just_used():
            self.uses.add(map(InodeId, used))
        for ino in map(InodeId, native.just_opened()):
            if (loaded := native.opened_file(ino)) is not None:
                data_version, atime_s, atime_ns, extents, in_cache = loaded
                if data_version is not None:
                    self._pages.valid_at(ino, data_version)
                is_noted = self._read(ino, atime_s * _SECOND_NS + atime_ns, extents, bool(in_cache))
            else:
                is_noted = (inode := self._cache.inode(ino)) is not None and self.read(inode)
            if is_noted:
                self._kernel.forget_attributes(ino)

    async def _count_often(self) -> None:
        while True:
            await trio.sleep(ASK_S)
            await self._send_counts()
            await self._send_cache_hits()

    async def _send_cache_hits(self) -> None:
        """The leader replaces the time with its own, so that the clocks of clients do not decide what is evicted."""
        reads, self._cache_hits = tuple(m.ReadFile(ino, 0, TIME_NS_MAX) for ino in self._cache_hits), set()
        try:
            for some in batched(reads, READS_NOTED_MAX, strict=False):
                request = m.NoteReads(self._metadata.session, some)
                await self._metadata.read(m.NOTE_READS, request)
        except ShoalError as error:
            log.info("reads of %d files in cache directories are not recorded: %s", len(reads), error)

    async def _send_counts(self) -> None:
        inos, self._uncounted = tuple(self._uncounted), set()
        if not inos or len(self._metadata.map.pools) == 1:
            return
        try:
            await self._metadata.read(m.COUNT_READS, m.CountReads(self._metadata.session, inos))
        except ShoalError as error:
            log.debug("reads of %d files are not counted: %s", len(inos), error)

    async def _send_often(self) -> None:
        while True:
            await trio.sleep(SEND_S)
            await self.send_all()

    async def send_all(self) -> None:
        """Send all recorded reads to the leader. If that fails, they are sent later."""
        self.opened_natively()
        await self.uses.send_all()
        with trio.move_on_after(ASK_S):  # a mount that ends does not wait long for a hint
            await self._send_counts()
            await self._send_cache_hits()
        try:
            while self._unsent:
                reads = tuple(islice(self._unsent.values(), READS_NOTED_MAX))
                await self._metadata.read(m.NOTE_READS, m.NoteReads(self._metadata.session, reads))
                self._update_cached(reads)
        except NotAllowed as error:
            log.warning("access times are not updated: %s", error)
            self._notes = False
            self._unsent.clear()
        except ShoalError as error:
            log.info("cannot update the access times of %d files yet: %s", len(self._unsent), error)

    def _update_cached(self, reads: Iterable[m.ReadFile]) -> None:
        """The leader has these times: update what is cached here."""
        with self._cache.ask() as asking:
            for read in reads:
                known = self._cache.inode(read.ino)
                if known is not None:
                    self._cache.learn_inode(asking, self.shown(known))
                file = self._file_table.find(read.ino)
                if file is not None:
                    file.refresh(self.shown(file.committed_inode))
                if self._unsent.get(read.ino) is read:
                    del self._unsent[read.ino]

    async def _look_often(self) -> None:
        while True:
            await trio.sleep(LOOK_S)
            self.read_on()
            unread = self._handles.native.unread_files((self._now_ns() - DAY_NS) // _SECOND_NS)
            for _ in self._handles.invalidator.evict_in_steps(unread):
                await trio.lowlevel.checkpoint()
            self.forget_old()

    def read_on(self) -> None:
        """Count open files as read, however long ago they were opened."""
        for ino in self._handles.open_inodes():
            file = self._file_table.find(ino)
            if file is not None:
                self.read(file.committed_inode)
            else:
                self.uses.add_unless_unwatched(ino, self._cache.inode(ino))

    def forget_old(self) -> None:
        """Invalidate inodes that, as far as this mount knows, were not read for a day."""
        cache, before_ns = self._cache, self._now_ns() - DAY_NS
        self._handles.invalidator.evict_loaded(self._handles.native.unread_files(before_ns // _SECOND_NS))
        old = []
        for ino in cache.inodes():
            inode = cache.inode(ino)
            if inode is not None and inode.is_file and inode.atime_ns < before_ns and ino not in cache.writes:
                old.append(ino)
        cache.drop(inodes=[ino for ino in old if ino not in self._pending and not self._handles.is_held(ino)])
