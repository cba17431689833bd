"""SiblingLeases: requests the write leases of many subdirectories of one parent together.

A cache spreads its files over `00/` to `ff/`, which another mount may have made. The first file in each of them waits
for a recall, a lease and a listing, and Python has to create it. So once programs have needed several siblings in quick
succession, the mount leases further ones in the background. That costs other mounts their caches, so it takes only a
few times as many as programs have asked for, and begins again at each recall.
"""

import logging
from collections import Counter
from itertools import batched
from typing import Final, Never

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import RECALLED_ENTRIES_MAX
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.ownership.directory_leases import DirectoryLeases
from shoalfs.fs.pending.ownership.entry_leases import EntryLeases
from shoalfs.mds import messages as m
from shoalfs.transport.waiting import Bell

log = logging.getLogger("shoal.fs.sibling_leases")

REQUESTED_MIN: Final = 8  # single requests below one parent, before any sibling is leased

_SIBLINGS_PER_REQUEST: Final = 8  # this many cost about as much together as one single request
_ENTRIES_MAX: Final = 1_024  # of the parent: a mount leases no more directories than that
_PARENTS_MAX: Final = 64  # beyond this, programs come back to one too seldom; the counts begin again
_PAUSE_S: Final = 1.0  # without a single request; then the counts begin again


class SiblingLeases:
    """Counts the directories that were leased singly, and leases their siblings. :meth:`run` must be running."""

    def __init__(self, core: Core, directories: DirectoryLeases, entries: EntryLeases) -> None:
        self._cache = core.cache
        self._metadata = core.metadata
        self._directories = directories
        self._entries = entries
        self._requested = Counter[InodeId]()  # by parent
        self._requested_s = 0.0
        self._due: dict[InodeId, int] = {}  # how many subdirectories to lease, by parent
        self._bell = Bell()

    def requested(self, directory: m.Inode) -> None:
        """A program has waited for the lease of this directory, and has got it."""
        now_s, parent = trio.current_time(), directory.parent
        if now_s - self._requested_s > _PAUSE_S or len(self._requested) >= _PARENTS_MAX:
            self._requested.clear()
        self._requested_s = now_s
        self._requested[parent] += 1
        if not self._requested[parent] % REQUESTED_MIN:
            self._due[parent] = self._requested[parent] * _SIBLINGS_PER_REQUEST
            self._bell.ring()

    def recalled(self) -> None:
        """Another mount has wanted one of this mount's directories, and may work in their siblings too."""
        self._requested.clear()
        self._due.clear()

    async def run(self) -> Never:
        while True:
            await self._bell.wait()
            while self._due:
                parent, count = self._due.popitem()
                try:
                    await self._lease_below(parent, count)
                except ShoalError as error:
                    log.debug("the subdirectories of %d are not leased for writing: %s", parent, error)

    async def _lease_below(self, parent: InodeId, count: int) -> None:
        is_shared = parent in self._cache.shared.claimable  # a listing would make all its writers commit
        if is_shared or (await self._metadata.getattr(parent)).size_bytes > _ENTRIES_MAX:
            return
        siblings = [ino for ino in await self._small_subdirectories(parent) if ino not in self._cache.shared.leased]
        leased = await self._entries.ask_with_recalls(siblings, min(count, self._directories.room))
        if not all(map(self._metadata.known, leased)):  # their attributes had no lease while another mount wrote there
            await self._small_subdirectories(parent)
        for some in batched(leased, m.LISTED_TOGETHER_MAX, strict=False):
            if unlisted := [ino for ino in some if not self._cache.is_complete(ino)]:
                await self._metadata.readdir_many(m.MOUNT_CREDENTIALS, unlisted)
            for ino in some:
                self._directories.leased_ahead(ino)

    async def _small_subdirectories(self, parent: InodeId) -> list[InodeId]:
        """List the parent. Raises ShoalError."""
        inodes: list[m.Inode] = []
        async for page in self._metadata.list_all(m.MOUNT_CREDENTIALS, parent, _ENTRIES_MAX):
            self._directories.on_page(parent, page.entries)
            inodes += [entry.inode for entry in page.entries if not entry.damaged]
        return [one.ino for one in inodes if one.is_dir and one.size_bytes <= RECALLED_ENTRIES_MAX]
