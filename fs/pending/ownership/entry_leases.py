"""EntryLeases: write leases on files that are not open, so that they can be removed or renamed without a request.

A step changes the inode behind a name, too, and other mounts may have cached it. So a mount that is busy changing names
or attributes requests the write leases that one call needs, together with those of as many other entries of the
directory as it is likely to use. It gets those that no other mount caches; an eager mount first has the small ones
among them recalled, all at once, if it has the directory. In a sweep (`fs/pending/ownership/predictions.py`) it has all
recalled. While `rm -r` runs, those of the directories that are listed ahead of it are requested in the background. Each
lease is released _HELD_S later, or as soon as it is out of use then.

An eager mount also keeps the lease of a file at its close: programs go on to rename it, remove it or open it again. It
releases the leases of all that it has made or closed as soon as another mount wants anything of it.
"""

import logging
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator
from itertools import chain, filterfalse, islice, takewhile
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LEASES_PER_SESSION_MAX, READDIR_ENTRIES_MAX, RECALLED_ENTRIES_MAX
from shoalfs.fs.base.settings import Deferred
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.ownership.directory_leases import DirectoryLeases
from shoalfs.fs.pending.ownership.predictions import UNUSED_MAX, RemovedTrees, Sweeps
from shoalfs.fs.pending.queue.change_queue import ChangeQueue
from shoalfs.mds import messages as m

ENTRIES_LEASED_MAX: Final = LEASES_PER_SESSION_MAX // 2  # the rest is for open files and directories

log = logging.getLogger("shoal.fs.entry_leases")

_WRITTEN_ONCE: Final = 2  # the data version of a file that was written once
_HELD_S: Final = 2.0
_LOOK_S: Final = 0.25


class EntryLeases:
    """Requests and releases write leases on files that are not open. :meth:`run` must be running."""

    def __init__(self, core: Core, queue: ChangeQueue, directories: DirectoryLeases) -> None:
        self._defers = core.settings.defers
        self._cache = core.cache
        self._metadata = core.metadata
        self._handles = core.handles
        self._releases = core.releases
        self._records = core.records
        self._queue = queue
        self._directories = directories
        # When to release each inode that was requested, the earliest first. Until then it is not requested again, also
        # if the lease was refused or recalled.
        self._until_s: OrderedDict[InodeId, float] = OrderedDict()
        self._closed: set[InodeId] = set()  # the inodes that may be requested again, as after a close
        self._refused: set[InodeId] = set()  # the inodes that may be requested again with recalls
        self._own: set[InodeId] = set()  # the inodes that were made or closed here
        self._work = trio.Event()
        self._trees = RemovedTrees()
        self._sweeps = Sweeps()
        self._listed: InodeId | None = None  # the directory in which the sweep is
        self._next_page: m.ReadDir | None = None  # the request for that directory's next page
        self._has_ahead = trio.Event()
        self._coming: frozenset[InodeId] = frozenset()  # the entries that are being requested ahead
        self._came = trio.Event()

    @property
    def has_room(self) -> bool:
        return len(self._until_s) + m.LEASED_TOGETHER_MAX <= ENTRIES_LEASED_MAX

    def born(self, *inos: InodeId) -> None:
        """Steps have made the inodes, with their write leases, or the previous process has left these."""
        self._keep(inos)
        self._own.update(inos)
        self._records.leasing(inos)

    def closed(self, ino: InodeId) -> bool:
        """The last handle on the file is closed. Returns whether its write lease is kept. In a shared directory only
        further writes or a claimed name could use it, so there it takes such a name, or more than one write."""
        cache = self._cache
        inode = cache.inode(ino) if self._defers(Deferred.SMALL_CHANGES) and ino in cache.writes else None
        if (
            inode is not None
            and inode.parent in cache.shared.claimable
            and ino not in cache.shared.claims.inodes
            and self._queue.shown(inode).data_version <= _WRITTEN_ONCE
        ):
            inode = None
        has_name = inode is not None and self._queue.shown(inode).nlink and ino not in self._queue.files
        if has_name and self.has_room and ino not in self._releases:
            self.born(ino)
            return True
        if ino in self._until_s:
            self._closed.add(ino)
        return False

    def release_own(self) -> None:
        """Another mount has had to wait for something that this one has written, and probably wants the rest."""
        if self._defers(Deferred.SMALL_CHANGES) and self._own:
            self._release_idle([*self._own.difference(self._cache.shared.claims.inodes)])
            self._releases.hurry()

    def removed_directory(self, directory: InodeId) -> None:
        if self._trees.removed(directory, trio.current_time()):
            self._has_ahead.set()

    def listed(self, directory: m.Inode) -> None:
        """A program lists the directory, or will soon. Its names are cached."""
        if self._trees.listed(directory.ino, directory.parent, trio.current_time()):
            self._has_ahead.set()

    async def ask(self, needed: Collection[InodeId], directory: InodeId) -> None:
        """Request these write leases, and those of other entries of the directory, if that is likely to pay."""
        if not self._coming.isdisjoint(needed):
            await self._came.wait()
            if not (needed := set(needed) - self._cache.writes):
                return
        if not self._defers(Deferred.SMALL_CHANGES) or directory in self._cache.shared.claimable:
            await self._ask(needed, directory)
        elif self._sweeps.is_on(self._queue.steps_made, trio.current_time()):
            await self._sweep(needed, directory)
        else:
            self._listed = None
            await self._ask(needed, directory)
            self._sweeps.refused(set(needed) - self._cache.writes)

    async def _sweep(self, needed: Collection[InodeId], directory: InodeId) -> None:
        count = max(self._count(), UNUSED_MAX) - len(needed)  # steps that set attributes do not count for the rate
        listed = [] if self._cache.is_complete(directory) else await self._list_on(directory, count)
        if self.has_room and not self._in_use(needed):
            self._closed.update(self._until_s.keys() - self._cache.writes)
            self._closed.difference_update(needed)
            self._keep(needed)
            entries = dict.fromkeys(chain(self._entries_from(needed, directory), listed, self._refused_with(needed)))
            wanted = self._worth(chain(entries, self._entries_ahead()), count)
            self._sweeps.recalled(len(needed) + len(wanted))
            await self._request(needed, wanted, recalls=True, is_sweep=True)

    async def _list_on(self, directory: InodeId, count: int) -> list[InodeId]:
        """The next entries of a directory, of which the program may have listed only the names. They are cached too,
        unless another mount is writing there."""
        inos: list[InodeId] = []
        first = m.ReadDir(m.MOUNT_CREDENTIALS, directory, 0, READDIR_ENTRIES_MAX)
        request = self._next_page if directory == self._listed else first
        try:
            while request is not None and len(inos) < count:
                page = await self._metadata.readdir(request)
                self._directories.on_page(directory, page.entries)
                inos += [entry.inode.ino for entry in page.entries]
                request = None if page.eof or not page.entries else request.after(page)
        except ShoalError as error:
            log.debug("directory %d is not listed for its leases: %s", directory, error)
            request = None
        self._listed, self._next_page = directory, request
        return inos

    def _entries_from(self, needed: Collection[InodeId], directory: InodeId) -> Iterable[InodeId | None]:
        """Programs go by the order of the listing, so the entries before the needed one come last."""
        inos = list(self._cache.names(directory).values())
        start = next((inos.index(ino) for ino in needed if ino != directory and ino in inos), 0)
        return chain(islice(inos, start, None), islice(inos, start))

    def _refused_with(self, needed: Collection[InodeId]) -> tuple[InodeId, ...]:
        """Return all leases that were refused for lack of a recall, if a call needs one of them: they are recalled
        together.
        """
        return () if self._refused.isdisjoint(needed) else tuple(self._refused)

    async def _ask(self, needed: Collection[InodeId], directory: InodeId) -> None:
        known = self._cache.inode(directory) if directory in needed else None
        is_small = (
            known is not None
            and known.size_bytes <= RECALLED_ENTRIES_MAX
            and directory not in self._cache.shared.claimable
        )
        recalls = self._defers(Deferred.SMALL_CHANGES) and (is_small or directory in self._cache.writes)
        again = self._refused_with(needed) if recalls else ()
        self._closed.update(again)
        count = self._count() - len(needed)
        if count <= 0 or not self.has_room or (self._until_s.keys() & needed) - self._closed or self._in_use(needed):
            return
        self._keep(needed)
        likely = chain(self._entries_from(needed, directory), again, self._entries_ahead())
        await self._request(needed, self._worth(likely, count), recalls=recalls)

    async def ask_free(self, directory: InodeId) -> None:
        """Request the write lease of a directory, if that takes no recall. Its names are then looked up one by one."""
        if self.has_room and directory not in self._until_s and not self._in_use((directory,)):
            await self._request((directory,), ())

    async def ask_with_recalls(self, inos: Iterable[InodeId], count: int) -> list[InodeId]:
        """Request the write leases of up to ``count`` of these inodes. Returns those that are new."""
        wanted = self._worth(inos, min(count, m.LEASED_TOGETHER_MAX)) if self.has_room else ()
        if wanted:
            await self._request((), wanted, recalls=True)
        return [ino for ino in wanted if ino in self._cache.writes]

    def _count(self) -> int:
        """How many leases this mount is likely to use before they are released."""
        return min(int(self._directories.changes_per_s() * _HELD_S), m.LEASED_TOGETHER_MAX)

    def _worth(self, inos: Iterable[InodeId | None], count: int) -> tuple[InodeId, ...]:
        writes, asked, closed = self._cache.writes, self._until_s, self._closed
        free = (ino for ino in inos if ino and ino not in writes and (ino not in asked or ino in closed))
        some = list(dict.fromkeys(islice(free, count)))
        busy = self._in_use(some)
        return tuple([ino for ino in some if ino not in busy])

    async def _request(
        self, needed: Collection[InodeId], wanted: tuple[InodeId, ...], *, recalls: bool = False, is_sweep: bool = False
    ) -> None:
        cache = self._cache
        self._keep(inos := (*needed, *wanted))
        self._closed.difference_update(inos)
        self._refused.difference_update(inos)
        for ino in self._releases.among(inos):
            await self._releases.settle(ino)
        if self._releases.among(inos):
            return  # the release would arrive after the request
        if cache.is_stuck():
            return
        self._records.leasing(inos)
        self._records.commit()
        request = m.LeaseFree(self._metadata.session, (*needed,), wanted, recalls, is_sweep)
        with cache.ask() as asking:
            try:
                reply = await self._metadata.read(m.LEASE_FREE, request)
            except ShoalError as error:
                log.debug("%d inodes are not leased for writing: %s", len(needed) + len(wanted), error)
                return
            cache.has_quotas = reply.body.has_quotas
            self._keep([ino for ino in reply.body.granted if ino not in self._until_s])
            cache.learn_write(asking, *reply.body.granted)
            if not recalls:
                self._refused |= (self._until_s.keys() & inos).difference(reply.body.granted)
            if self._defers(Deferred.SMALL_CHANGES) and needed and not reply.body.granted:
                self._closed.update(self._until_s.keys() & wanted)  # the leader has not considered them

    def _in_use(self, inos: Collection[InodeId]) -> set[InodeId]:
        """The inodes on whose leases another part of the mount relies, or which it releases."""
        queue = self._queue
        users = queue.inodes, queue.files, queue.files.directories, self._handles.held, *self._directories.owned
        return {ino for user in users for ino in filter(user.__contains__, inos)}

    def _keep(self, inos: Collection[InodeId]) -> None:
        until_s = trio.current_time() + _HELD_S
        for ino in inos:
            self._until_s[ino] = until_s
            self._until_s.move_to_end(ino)
        self._work.set()

    async def run(self) -> None:
        """Request leases ahead, and release them, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._ask_ahead)
            await self._release()

    async def _ask_ahead(self) -> None:
        while True:
            await self._has_ahead.wait()
            self._has_ahead = trio.Event()
            while wanted := self._worth(self._entries_ahead(), self._count() if self.has_room else 0):
                self._coming, self._came = frozenset(wanted), trio.Event()
                try:
                    await self._request((), wanted)
                finally:
                    self._coming = frozenset()
                    self._came.set()

    def _entries_ahead(self) -> Iterator[InodeId | None]:
        """Leases that are here already are kept until the program comes."""
        for directory in self._trees.take():
            inos = [directory, *islice(self._cache.names(directory).values(), m.LEASED_TOGETHER_MAX)]
            self._directories.keep(directory)
            self._keep(self._until_s.keys() & self._cache.writes.intersection(inos))
            yield from inos

    async def _release(self) -> None:
        while True:
            await self._work.wait()
            while self._until_s:
                await trio.sleep(_LOOK_S)
                self._release_due()
            self._work = trio.Event()

    def _release_due(self) -> None:
        count = sum(1 for _ in takewhile(trio.current_time().__ge__, self._until_s.values()))
        due = list(islice(self._until_s, count))
        self._release_idle(due)
        self._keep([ino for ino in due if ino in self._until_s])

    def _release_idle(self, inos: list[InodeId]) -> None:
        self._handles.invalidator.opens(*inos)  # this counts the opens of the native extension
        if idle := [*filterfalse(self._in_use(inos).__contains__, inos)]:
            for ino in idle:
                del self._until_s[ino]
            for some in (self._own, self._closed, self._refused):
                some.difference_update(idle)
            self._cache.drop_write(*idle)
            self._releases.add(*idle, is_counted=False)
