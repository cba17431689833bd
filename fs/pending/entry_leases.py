"""EntryLeases: write leases on files that are not open, so that they can be removed or renamed without a request.

A step changes the inode behind a name, too, and other mounts may have cached it. So a mount that is busy changing names
or attributes requests the write leases that one call needs, together with those of as many other entries of the
directory as it is likely to use. It gets those that no other mount caches: nothing is recalled. Once `rm -r` has
removed a directory, the request includes the cached entries of its siblings, and those of leased directories that are
listed ahead of it are requested in the background. Each lease is released _HELD_S later, or as soon as it is out of use
then.
"""

import logging
import math
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LEASES_PER_SESSION_MAX
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.directory_leases import DirectoryLeases
from shoalfs.fs.pending.step_list import StepList
from shoalfs.mds import messages as m

ENTRIES_LEASED_MAX: Final = LEASES_PER_SESSION_MAX // 2  # the rest is for open files and directories

log = logging.getLogger("shoal.fs.entry_leases")

_HELD_S: Final = 2.0
_SIBLINGS_MAX: Final = 32
_LOOK_S: Final = 0.25


class EntryLeases:
    """:meth:`run` must be running."""

    def __init__(self, core: Core, steps: StepList, directories: DirectoryLeases) -> None:
        self._cache = core.cache
        self._metadata = core.metadata
        self._handles = core.handles
        self._releases = core.releases
        self._steps = steps
        self._directories = directories
        # When to release each inode that was requested, the earliest first. Until then it is not requested again, also
        # if the lease was refused or recalled.
        self._until_s: OrderedDict[InodeId, float] = OrderedDict()
        self._work = trio.Event()
        self._pruned = InodeId(0), -math.inf  # where a step last removed a directory, and when
        self._ahead: deque[InodeId] = deque(maxlen=_SIBLINGS_MAX)  # directories whose entries are to be requested
        self._has_ahead = trio.Event()
        self._coming: frozenset[InodeId] = frozenset()  # the entries that are being requested ahead
        self._came = trio.Event()

    @property
    def has_room(self) -> bool:
        return len(self._until_s) + m.LEASED_TOGETHER_MAX <= ENTRIES_LEASED_MAX

    def born(self, ino: InodeId) -> None:
        """A step has made the inode, with its write lease."""
        self._keep((ino,))

    def removed_directory(self, parent: InodeId) -> None:
        self._pruned = parent, trio.current_time()

    def listed_ahead(self, directory: InodeId) -> None:
        """A walk of a tree will reach the directory soon, and its names are cached now."""
        if directory in self._cache.writes and trio.current_time() - self._pruned[1] < _LOOK_S:
            self._ahead.append(directory)
            self._has_ahead.set()

    async def ask(self, needed: Collection[InodeId], directory: InodeId) -> None:
        """Request these write leases, and those of other entries of the directory, if that is likely to pay."""
        if not self._coming.isdisjoint(needed):
            await self._came.wait()
            if not (needed := set(needed) - self._cache.writes):
                return
        count = self._count() - len(needed)
        if count <= 0 or not self.has_room or not all(map(self._may_ask, needed)):
            return
        self._keep(needed)
        for ino in needed:
            await self._releases.settle(ino)
        if any(ino in self._releases for ino in needed):
            return  # the release would arrive after the request
        await self._request(needed, self._worth(self._likely(directory), count))

    def _count(self) -> int:
        """How many leases this mount is likely to use before they are released."""
        return min(int(self._directories.changes_per_s() * _HELD_S), m.LEASED_TOGETHER_MAX)

    def _worth(self, inos: Iterable[InodeId | None], count: int) -> tuple[InodeId, ...]:
        writes, releases = self._cache.writes, self._releases
        free = (ino for ino in inos if ino and ino not in writes and self._may_ask(ino) and ino not in releases)
        return tuple(islice(free, count))

    async def _request(self, needed: Collection[InodeId], wanted: tuple[InodeId, ...]) -> None:
        cache = self._cache
        self._keep(wanted)
        with cache.asking() as asking:
            try:
                reply = await self._metadata.read(m.LEASE_FREE, m.LeaseFree(self._metadata.session, (*needed,), wanted))
            except ShoalError as error:
                log.debug("%d inodes are not leased for writing: %s", len(needed) + len(wanted), error)
                return
            cache.has_quotas = reply.body.has_quotas
            self._keep(reply.body.granted)
            for ino in reply.body.granted:
                cache.learn_write(asking, ino)

    def _likely(self, directory: InodeId) -> Iterator[InodeId | None]:
        """The entries that are likely to be changed next."""
        names, known = self._cache.names, self._cache.inode(directory)
        yield from names(directory).values()
        parent, pruned_s = self._pruned
        if known is not None and known.parent == parent and trio.current_time() - pruned_s < _HELD_S:
            for sibling in islice(names(parent).values(), _SIBLINGS_MAX):
                if sibling is not None and sibling != directory:
                    yield from islice(names(sibling).values(), m.LEASED_TOGETHER_MAX)

    def _may_ask(self, ino: InodeId) -> bool:
        return ino not in self._until_s and not self._is_in_use(ino)

    def _is_in_use(self, ino: InodeId) -> bool:
        """Whether another part of the mount relies on the lease, or releases it."""
        steps = self._steps
        if ino in steps or ino in steps.files or ino in steps.directories:
            return True
        return self._handles.is_held(ino) or self._directories.owns(ino)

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
            entries = (ino for directory in self._ahead for ino in self._cache.names(directory).values())
            wanted = self._worth(entries, self._count() if self.has_room else 0)
            self._ahead.clear()
            if wanted:
                self._coming, self._came = frozenset(wanted), trio.Event()
                try:
                    await self._request((), wanted)
                finally:
                    self._coming = frozenset()
                    self._came.set()

    async def _release(self) -> None:
        while True:
            await self._work.wait()
            while self._until_s:
                await trio.sleep(_LOOK_S)
                self._release_due()
            self._work = trio.Event()

    def _release_due(self) -> None:
        now_s = trio.current_time()
        while self._until_s:
            ino, until_s = next(iter(self._until_s.items()))
            if until_s > now_s:
                return
            if self._handles.holders(ino) or self._is_in_use(ino):
                self._keep((ino,))
            else:
                del self._until_s[ino]
                self._cache.drop_write(ino)
                self._releases.add(ino, is_counted=False)
