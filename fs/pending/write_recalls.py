"""WriteRecalls: commits what a write lease has let this mount keep, when the leader recalls the lease.

The leader does that before another client accesses the file or directory (docs/internals/leases.md).

**A recall is done only when all that was kept under the lease is committed**, or lost in a way that its programs hear
of. It drops nothing: while chunkservers are away or have no room, the other client waits. Until then each reply says
that the work goes on, and the leader asks again.

While the queue is stuck, the mount keeps only the leases of files with uncommitted bytes. Its reply for a directory
lists the names that it owes, so that other clients can use the rest (`mds/leases/write_backs.py`).
"""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

import trio
from msgspec.structs import replace

from shoalfs.base.errors import ShoalError, TargetDown
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import WRITE_BACK_TTLS
from shoalfs.fs.data.commit_lock import concerns_one_file, is_lack_of_room
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import UNKNOWN, Name, Unknown
from shoalfs.fs.pending.calls.native_creates import NativeCreates
from shoalfs.fs.pending.closing.closed_files import ClosedFiles
from shoalfs.fs.pending.ownership.ownership import Ownership
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.fs.pending.queue.file_record import Creation
from shoalfs.fs.pending.queue.queue_sender import AGAIN_S, QueueSender
from shoalfs.mds import messages as m
from shoalfs.transport.waiting import wait_for

log = logging.getLogger("shoal.fs.write_recalls")

_AGAIN_S: Final = 0.1

_Result = tuple[m.WrittenBack, list[InodeId]]  # a reply, and the files that may have been committed for it


@dataclass(slots=True)
class _Work:
    """A write-back. It outlasts the request that has started it."""

    reply: m.WrittenBack | None = None  # None until the write-back has succeeded
    ended: trio.Event = field(default_factory=trio.Event)


class WriteRecalls:
    """Commits what a write lease has let this mount keep, when the leader recalls it. :meth:`run` must be running."""

    def __init__(
        self,
        core: Core,
        sender: QueueSender,
        commits: Commits,
        own: Ownership,
        closes: ClosedFiles,
        native: NativeCreates,
    ) -> None:
        self._claims = own.claims
        self._entries = own.entries
        self._releases = core.releases
        self._view = own.view
        self._directories = own.directories
        self._siblings = own.siblings
        self._session = core.session
        self._cache = core.cache
        self._files = core.files
        self._kernel = core.kernel
        self._handles = core.handles
        self._changing = core.changing
        self._kernel_names = core.changing.replies.names
        self._sender = sender
        self._queue = sender.queue
        self._native = native
        self._commits = commits
        self._closing = closes.inodes
        self._ranges = own.ranges
        # Files whose write lease was recalled while they had uncommitted bytes. The leader grants the lease to no other
        # client before this mount has replied, so a new leader must know of these files as well.
        self._owed: set[InodeId] = set()
        self._work: dict[tuple[InodeId, int], _Work] = {}  # the write-backs in progress, by inode and serial
        self._waits = 0
        self._was_stuck = False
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
        if not self._ranges.owes(ino):
            self._owed.add(ino)

    async def handle_write_back(self, request: m.WriteBack) -> m.WrittenBack:
        """The leader recalls a write lease, because another client wants to read or change the file. From now on each
        write is committed.

        The commit continues if this call is cancelled (the connection broke, or the leader is gone), or replies that it
        needs more time. The reply must be sent in the step in which this returns: a lease that it releases unasked
        could be requested again.
        """
        if request.session != self._session.session:
            return m.WrittenBack(done=True)
        wanted = None
        if request.look is None:
            reply, committed = await self._write_back(request)
        elif request.look.name and request.ino not in self._cache.writes:
            reply, committed, wanted = await self._give_up_claim((request.ino, request.look.name))
        else:
            reply, committed = await self._look(request.ino, request.look.name)
        # The commit may have brought no lease for a directory that a step has made, so no recall of it would come.
        await self._kernel_names.wait_out((), within_s=1.0)
        return replace(reply, released=(*reply.released, *self._released(committed, wanted)))

    async def _write_back(self, request: m.WriteBack) -> _Result:
        session, ino, others = self._session, request.ino, request.others
        if ino != m.ALL_WRITES:
            if self._directories.owns(ino):
                self._siblings.recalled()
            self._directories.recalled(ino)
            for one in (ino, *others):
                self._end_leases(one)
                if request.may_be_for_quota and self._cache.has_quotas:
                    self._drop_born_below(one)
        made = self._queue.files.made_in(ino)
        await wait_for(self._running)
        owes_names = self._cache.is_stuck() and self._queue.names_in(ino)
        with trio.move_on_after(_AGAIN_S if owes_names else session.ttl_ms * WRITE_BACK_TTLS / 1000):
            work = self._work.get(key := (ino, request.serial))
            if work is not None and not request.serial:  # the work may be that of an earlier lease
                await wait_for(work.ended)
                work = None
            commit = self._commit_everything if ino == m.ALL_WRITES else partial(self._commit_kept, ino, others)
            work = work or await self._start(key, commit)
            await wait_for(work.ended)
            if work.reply is not None:
                for one in (ino, *work.reply.released):
                    self._owed.discard(one)
                    self._ranges.committed(one)
                return work.reply, made
        return m.WrittenBack(done=False, progress=self._progress(), owed=self._owed_names(ino)), []

    def _owed_names(self, directory: InodeId) -> m.OwedNames | None:
        """The names that a stuck queue still changes in the directory. Its lease has ended here, so none is added."""
        queue = self._queue
        if not self._cache.is_stuck() or directory in self._cache.writes or not (names := queue.names_in(directory)):
            return None
        if directory in queue:
            queue.opened_up.add(directory)
        return m.OwedNames.of(names, queue.changed_ns(directory))

    def release_if_stuck(self) -> None:
        """Other clients would have to wait for each further change under these leases."""
        was_stuck, self._was_stuck = self._was_stuck, self._cache.is_stuck()
        if not self._was_stuck:
            return
        if not was_stuck:
            self._sender.wake()  # reads may pass the queue now
        self._native.revoke(None)
        self._cache.shared.claims.end_all()
        for ino in [*self._cache.writes, *self._ranges.files]:
            if ino not in self._queue.files and not self._files.is_dirty(ino):
                self._end_leases(ino)
                self._owed.discard(ino)

    async def _give_up_claim(self, name: Name) -> tuple[m.WrittenBack, list[InodeId], InodeId | None]:
        """Commit a claimed name that another client needs. Programs go on with their other new names meanwhile.

        Returns as :meth:`_write_back` does, and the file that the client is likely to open next.
        """
        self._native.adopt_in(name[0])
        made, ino = self._queue.files.made_in(name[0]), self._claims.name(*name)
        self._claims.asked_for(name)
        try:
            await self._commits.commit_claimed(name)
        except ShoalError as error:
            log.debug("a name in directory %d is not committed for its reader, so a recall follows: %s", name[0], error)
            return m.WrittenBack(done=False), [], None
        self._entries.release_own()
        if not isinstance(ino, int) or (ino not in made and self._handles.is_held(ino)):
            return m.WrittenBack(done=True), made, None
        is_file = (inode := self._cache.inode(ino)) is None or inode.is_file
        return m.WrittenBack(done=True), [*made, ino], ino if is_file else None

    def _released(self, files: list[InodeId], wanted: InodeId | None) -> list[InodeId]:
        """The files whose write leases end with the reply that is sent in this step, because their reader is next: the
        closed ones, and ``wanted`` even if it is open."""
        session = self._session
        if session.has_doubtful or session.locks.has_unsent:
            return []
        closed = [ino for ino in files if ino in self._releases and not self._handles.is_held(ino)]
        if wanted is not None and wanted in files and wanted not in closed and self._keeps_nothing(wanted):
            self._end_leases(wanted)
            self._owed.discard(wanted)
            closed.append(wanted)
        return [ino for ino in closed if ino not in self._cache.writes and self._keeps_nothing(ino)]

    def _progress(self) -> int:
        """The leader fences a mount at which this stands still. One that waits for servers, or for room, is not at
        fault."""
        is_waiting = self._files.is_storing() or bool(self._session.outages.lasting())
        self._waits += is_waiting or _is_of_the_cluster(self._sender.failure)
        return self._waits + self._files.progress() + self._sender.batches

    def _end_leases(self, ino: InodeId) -> None:
        self._native.adopt_file(ino)
        if ino in self._cache.writes:
            self._owed.add(ino)
        self._cache.drop_write(ino)
        if self._handles.is_held(ino) and self._cache.inode(ino) is None:
            self._changing.watch(ino)  # no recall of its attributes will follow
        self._ranges.recalled(ino)
        for file in self._queue.files.within(ino).values():
            file.advance(Creation.RECALLED)

    async def _start(self, key: tuple[InodeId, int], commit: Callable[[], Awaitable[m.WrittenBack]]) -> _Work:
        work = self._work[key] = _Work()

        async def run() -> None:
            try:
                work.reply = await commit()
            except ShoalError as error:
                log.warning("cannot write back %s yet: %s", f"inode {key[0]}" if key[0] else "for a snapshot", error)
            finally:
                work.ended.set()
                if self._work.get(key) is work:
                    del self._work[key]

        if self._nursery is None:
            await run()
        else:
            self._nursery.start_soon(run)
        return work

    async def _commit_kept(self, ino: InodeId, others: tuple[InodeId, ...] = ()) -> m.WrittenBack:
        await self._handles.mappings.wait_relying(ino)
        while (file := self._files.find(ino)) is not None and file.kept:
            try:
                await file.flush(durable=False)
            except ShoalError as error:  # it is logged, and the file's programs get it
                self._waits += _is_of_the_cluster(error)
                await trio.sleep(AGAIN_S if file.kept else 0)
            else:
                break
        if file is not None and file.is_lost:
            self._kernel.forget_pages(ino)
        while not await self._commits.commit_all_in(ino):  # noqa: ASYNC110 - each call is a new attempt
            await trio.sleep(_AGAIN_S)
        self._entries.release_own()
        await self._session.locks.publish()
        released = tuple([one for one in others if self._keeps_nothing(one)])
        await self._session.settle_doubtful()
        return m.WrittenBack(done=True, released=released)

    def _keeps_nothing(self, ino: InodeId) -> bool:
        queue = self._queue
        is_listed = ino in queue or ino in queue.files or ino in queue.files.directories or ino in queue.claimed
        return not (is_listed or ino in self._closing or self._files.is_dirty(ino))

    async def _commit_everything(self) -> m.WrittenBack:
        """Commit what programs have changed before this call, for a snapshot.

        The leases stay, and so do the changes for which there is no space. Raises ShoalError.
        """
        self._native.revoke(None)
        refused = await self._unless_refused(self._commits.commit_queue())
        for file, error in await self._files.commit_kept():
            if not concerns_one_file(error):
                raise error
            refused.add(file.ino)
        refused |= await self._unless_refused(self._commits.commit_these(tuple(self._queue.files)))
        return m.WrittenBack(done=True, refused=tuple(islice(refused, m.REFUSED_LISTED_MAX)))

    async def _unless_refused(self, committing: Awaitable[None]) -> set[InodeId]:
        """Await a commit. Returns the inodes whose changes are held up by a file that cannot be created.

        Errors that concern more than one file are raised.
        """
        try:
            await committing
        except ShoalError as error:
            if not concerns_one_file(error):
                raise
            return {*self._queue.inodes, *self._queue.claimed, *self._queue.files.directories}
        return set()

    async def _look(self, ino: InodeId, name: bytes | None) -> _Result:
        """Another client reads the directory. Without the directory in the reply, a recall follows."""
        self._native.adopt_in(ino)
        directory = self._view.under_lease(ino)
        if directory is None or not self._directories.is_busy(ino):
            return m.WrittenBack(done=False), []
        shown, child = self._view.with_own_changes(directory), self._cache.name(ino, name) if name else UNKNOWN
        if isinstance(child, int) and (child in self._queue or child in self._queue.files):
            await self._commits.commit_all_in(ino)  # the leader would ask for that next, and then for the file
            self._entries.release_own()
            await self._session.locks.publish()
            if (file := InodeId(child)) in self._releases and file not in self._cache.writes:
                return m.WrittenBack(True, shown, file), [file]
        if name is not None:
            return m.WrittenBack(True, shown, None if isinstance(child, Unknown) else child or InodeId(0)), []
        is_done = await self._commits.commit_all_in(ino)
        self._entries.release_own()
        return m.WrittenBack(is_done, shown), []

    def _drop_born_below(self, directory: InodeId) -> None:
        """The recall may be for a quota. The leader cannot recall directories that waiting steps make, and in each of
        them the next one could be born."""
        queue, above = self._queue, {directory}
        changed = (inode for ino in queue.inodes if (inode := self._cache.inode(ino)) is not None and inode.is_dir)
        for inode in sorted(map(queue.shown, changed), key=lambda inode: inode.ino):  # a parent is born first
            if inode.parent in above:
                above.add(inode.ino)
                self._cache.drop_write(inode.ino)

    def kept(self) -> tuple[InodeId, ...]:
        """Files with uncommitted bytes under a write lease, directories with pending files, and what steps have
        changed: a new leader has to know them."""
        return (*self._unwritten(), *self._queue.inodes)

    def _unwritten(self) -> tuple[InodeId, ...]:
        self._native.revoke(None)
        dirty = (ino for ino in self._cache.writes | self._owed if self._files.is_dirty(ino))
        # This includes leases that are being released: no other client may read the directory before the commits.
        queue = self._queue
        return (
            *dirty,
            *(ino for ino in queue.files.directories if len(queue.files.within(ino)) > queue.files.claimed.get(ino, 0)),
        )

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
        kept = {*self._unwritten(), *self._cache.writes.intersection(self._queue.inodes)}
        self._cache.writes.clear()
        self._cache.writes.update(kept - self._queue.opened_up)  # no step may build on their attributes
        self._owed.clear()


def _is_of_the_cluster(error: ShoalError | None) -> bool:
    """Whether a commit that has failed like this would fail on any other mount, too."""
    return error is not None and (isinstance(error, TargetDown) or is_lack_of_room(error))
