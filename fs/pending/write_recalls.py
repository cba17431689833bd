"""WriteRecalls: commits what a write lease has let this mount keep, when the leader recalls the lease.

The leader does that before another client accesses the file or directory (docs/internals/leases.md).
"""

import logging

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import WRITE_BACK_TTLS
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import UNKNOWN, Unknown
from shoalfs.fs.pending.commits import Commits
from shoalfs.fs.pending.directory_leases import DirectoryLeases
from shoalfs.fs.pending.leased_view import LeasedView
from shoalfs.fs.pending.native_creates import NativeCreates
from shoalfs.fs.pending.range_leases import RangeLeases
from shoalfs.fs.pending.step_list import StepList
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.write_recalls")


class WriteRecalls:
    """:meth:`run` must be running."""

    def __init__(
        self,
        core: Core,
        steps: StepList,
        view: LeasedView,
        native: NativeCreates,
        commits: Commits,
        directories: DirectoryLeases,
        ranges: RangeLeases,
    ) -> None:
        self._view = view
        self._directories = directories
        self._session = core.session
        self._cache = core.cache
        self._files = core.files
        self._steps = steps
        self._native = native
        self._commits = commits
        self._ranges = ranges
        # Files whose write lease was recalled while they had uncommitted bytes. The leader grants the lease to no other
        # client before this mount has replied, so a new leader must know of these files as well.
        self._owed: set[InodeId] = set()
        self._running = trio.Event()
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Hold the commits that outlast their recall, until cancelled. Recalls still come until the session is
        closed."""
        async with trio.open_nursery() as self._nursery:
            self._running.set()
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    def inherit(self, ino: InodeId) -> None:
        """The process that had the session before has left bytes of this file that it kept under a write lease."""
        self._owed.add(ino)

    async def handle_write_back(self, request: m.WriteBack) -> m.WrittenBack:
        """The leader recalls a write lease, because another client wants to read or change the file. From now on each
        write is committed.

        The commit continues if this call is cancelled (the connection broke, or the leader is gone), or replies that it
        takes too long. A commit that is cut short may still be applied, and repeating it later would overwrite what
        others wrote since.
        """
        session = self._session
        if request.session != session.session:
            return m.WrittenBack(done=True)
        ino = request.ino
        if request.look is not None:
            return await self._look(ino, request.look.name)
        if ino in self._cache.writes:
            self._owed.add(ino)
        self._cache.drop_write(ino)
        self._ranges.recalled(ino)
        if ino not in self._owed and self._ranges.owes_nothing(ino):
            return m.WrittenBack(done=True)  # a write without a lease may be waiting for the client that recalls
        for file in self._steps.files_in(ino).values():
            file.is_recalled = True
        if self._cache.has_quotas and ino != m.ALL_WRITES:
            self._drop_born_below(ino)
        await self._running.wait()
        ended, done = trio.Event(), False

        async def write_back() -> None:
            nonlocal done
            try:
                if ino == m.ALL_WRITES:
                    done = await self._commit_everything()
                    return
                written = await self._files.write_back(ino)
                if written and ino not in self._cache.writes:
                    self._owed.discard(ino)
                done = await self._commits.commit_all_in(ino) and written
            finally:
                ended.set()

        with trio.move_on_after(session.ttl_ms * WRITE_BACK_TTLS / 1000):
            if self._nursery is None:
                await write_back()
            else:
                self._nursery.start_soon(write_back)
                await ended.wait()
        self._owed.discard(ino)  # whatever the reply is, the leader grants the lease to others
        self._ranges.committed(ino)
        return m.WrittenBack(done and ended.is_set())

    async def _commit_everything(self) -> bool:
        """For a snapshot: commit what programs have changed before this call. The leases stay."""
        self._native.revoke(None)
        try:
            await self._commits.commit_closed()
            errors = await self._files.flush_all(durable=False)
            await self._commits.commit_these(tuple(self._steps.files))
        except ShoalError as error:
            errors = [error]
        for failure in errors[:1]:
            log.warning("cannot commit all changes for a snapshot: %s", failure)
        return not errors

    async def _look(self, ino: InodeId, name: bytes | None) -> m.WrittenBack:
        """Another client reads the directory. Without the directory in the reply, a recall follows."""
        self._native.take(ino)
        directory = self._view.under_lease(ino)
        if directory is None or not self._directories.is_busy(ino):
            return m.WrittenBack(done=False)
        shown, child = self._view.with_own_changes(directory), self._cache.name(ino, name) if name else UNKNOWN
        if name is not None:
            return m.WrittenBack(True, shown, None if isinstance(child, Unknown) else child or InodeId(0))
        return m.WrittenBack(await self._commits.commit_all_in(ino), shown)

    def _drop_born_below(self, directory: InodeId) -> None:
        """The recall may be for a quota. The leader cannot recall directories that waiting steps make, and in each of
        them the next one could be born."""
        steps, above = self._steps, {directory}
        changed = (inode for ino in steps.inodes if (inode := self._cache.inode(ino)) is not None and inode.is_dir)
        for inode in sorted(map(steps.shown, changed), key=lambda inode: inode.ino):  # a parent is born first
            if inode.parent in above:
                above.add(inode.ino)
                self._cache.drop_write(inode.ino)

    def kept(self) -> tuple[InodeId, ...]:
        """Files with uncommitted bytes under a write lease, directories with pending files, and what steps have
        changed: a new leader has to know them."""
        return (*self._unwritten(), *self._steps.inodes)

    def _unwritten(self) -> tuple[InodeId, ...]:
        self._native.revoke(None)
        dirty = (ino for ino in self._cache.writes | self._owed if self._files.is_dirty(ino))
        # This includes leases that are being released: no other client may read the directory before the commits.
        steps = self._steps
        return (*dirty, *(ino for ino in steps.directories if len(steps.files_in(ino)) > steps.claimed.get(ino, 0)))

    def closed(self, ino: InodeId) -> None:
        """The last handle on the file is closed."""
        self._owed.discard(ino)
        self._ranges.closed(ino)

    def session_lost(self) -> None:
        self._ranges.session_lost()
        self._owed.clear()

    def meet_new_leader(self) -> None:
        """Keep only the leases that are re-asserted in the report to the new leader."""
        self._ranges.meet_new_leader()
        self._cache.writes = {*self._unwritten(), *self._cache.writes.intersection(self._steps.inodes)}
        self._owed.clear()
