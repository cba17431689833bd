"""Parts: creates and runs the parts of one mount between the request handlers and the metadata session.

The real mount, the Python client, tests without a kernel, and the simulations use this class. It makes the parts from
the bottom up. Some need each other; the lower one then gets one of the last methods of the class:

* The caches need the pending changes: these precede a request, alter what is shown, and end with their leases.
* The pending changes need the open files, because a handle counts as open until its close is committed; and the
  gathered writes, which precede later calls.
* Each part that sees a lookup or a listing passes it up, for the loading of directories and for the native extension.
"""

import logging
import os
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial

import trio

from shoalfs.base.errors import SessionGone
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import SCAN_CHUNK_BYTES_MAX
from shoalfs.fs.base.interfaces import Chunks, Kernel
from shoalfs.fs.base.loss_fence import LossFence
from shoalfs.fs.base.loss_list import LossList
from shoalfs.fs.base.settings import MountSettings
from shoalfs.fs.chunks.read_engine import ReadEngine
from shoalfs.fs.data.file_data import FileData, Services
from shoalfs.fs.data.file_table import FileTable, TableCalls
from shoalfs.fs.meta.changing_files import ChangingFiles
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.fetched_files import FetchedFiles
from shoalfs.fs.meta.lease_table import LeaseCache
from shoalfs.fs.meta.metadata_cache import CacheCalls, Listener, MetadataCache
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.page_versions import PageVersions
from shoalfs.fs.meta.release_queue import ReleaseQueue
from shoalfs.fs.meta.replies_in_flight import RepliesInFlight
from shoalfs.fs.meta.shared_copies import SharedCopies
from shoalfs.fs.meta.shared_inodes import SharedInodes
from shoalfs.fs.meta.step_records import StepRecords
from shoalfs.fs.native.interface import Active
from shoalfs.fs.native.miss_interface import Miss
from shoalfs.fs.pending.changes import Extension, PendingChanges
from shoalfs.fs.vfs.access_times import AccessTimes
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.fs.vfs.cache_check import SWITCH, CacheCheck
from shoalfs.fs.vfs.directory_loader import DirectoryLoader
from shoalfs.fs.vfs.directory_stream import DirectoryStreams
from shoalfs.fs.vfs.loaded_files import LoadedFiles
from shoalfs.fs.vfs.native_opens import NativeOpens
from shoalfs.fs.vfs.open_files import OpenFiles
from shoalfs.fs.vfs.outsiders import Outsiders
from shoalfs.fs.vfs.prefetched_files import SCAN_BYTES_MAX, PrefetchedFiles
from shoalfs.fs.vfs.repeated_answers import RepeatedAnswers
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.fs.vfs.write_gathering import WriteGathering
from shoalfs.mds.client.session import MdsClient
from shoalfs.mds.messages import DirEntry, Inode, Invalidate, LookedUp, Lookup

log = logging.getLogger("shoal.fs.parts")


class Handover:
    """What the parts record for, and take from, other processes of the mount. Without a holder that is nothing
    (`fs/handover/succession.py`)."""

    last_directory_handle = 0
    steps = StepRecords()

    def make_file(self, core: Core, services: Services, inode: Inode) -> FileData:
        return FileData(services, inode)

    def applied_before(self, op: int) -> bytes | None:
        """The outcome of this operation, if the previous process has applied it for the current request."""
        return None

    def release_queued(self, inos: Iterable[InodeId]) -> None:
        """The leader has yet to learn that these files are closed."""

    def release_sent(self, inos: Iterable[InodeId]) -> None:
        """The leader was sent all reports about these files."""


class Parts:
    """Creates and runs the parts of one mount.

    :meth:`run` must be running. ``native``: the extension, if it may take files over.
    """

    def __init__(
        self,
        session: MdsClient,
        chunks: Chunks,
        handles: OpenHandles,
        kernel: Kernel,
        settings: MountSettings,
        native: Active | None = None,
        handover: Handover | None = None,
        *,
        engine: ReadEngine,
        fence: LossFence | None = None,
        losses: LossList | None = None,
    ) -> None:
        self._handover = handover or Handover()
        self.compacts_for_others = settings.has_kernel and not settings.table.read_only  # a mount, and not a job
        above = TableCalls(handles.is_held, self._make_file, LossFence() if fence is None else fence, losses)
        make_files = partial(
            FileTable,
            chunks=chunks,
            budget=settings.budget,
            engine=engine,
            replication=settings.table.replication,
            above=above,
            has_page_cache=settings.has_kernel,
        )
        self.core = core = self._make_core(settings, session, handles, kernel, native, make_files)
        if settings.has_kernel:  # clients without one check the permissions of cached files with their own ids
            session.ids.enable(lambda root_uid: None if native is None else native.check_opens(root_uid))
        self.pending = PendingChanges(core, self._unhold, self._offer_listed, Extension(native, self._end_gathering))
        self._access_times = AccessTimes(core, self.pending) if settings.tracks_access_times else None
        attributes = Attributes(core, self.pending, self._access_times)
        repeats = RepeatedAnswers(handles, attributes)
        self._opens = NativeOpens(core, self.pending, repeats)
        self._scans = DirectoryLoader(core, self._make_loaded(attributes, native), self._offer_listed)
        self._files = OpenFiles(core, self.pending, attributes, self._scans, self._opens)
        self.gathering = WriteGathering(core, self.pending, self._files)  # only a real mount runs it
        last_handle = self._handover.last_directory_handle
        self._listings = DirectoryStreams(core, self.pending, last_handle, self._scans.offer_directories)
        outsiders = Outsiders(session.ids, lambda uids: None if native is None else native.show_outsiders(uids))
        self.vfs = Vfs(core, self.pending, attributes, self._files, self._listings, self._scans, outsiders)
        check = CacheCheck(core, lambda inode: attributes.view(self.pending.listener.peek(inode)))
        self._check = check if os.environ.get(SWITCH) == "1" else None

    def _make_loaded(self, attributes: Attributes, native: Active | None) -> LoadedFiles | PrefetchedFiles:
        core, engine, budget = self.core, self.core.files.engine, self.core.settings.budget
        if native is None:
            return PrefetchedFiles(core, self._opens.has_all, min(SCAN_CHUNK_BYTES_MAX, budget.cache_bytes // 2))
        return LoadedFiles(core, self.pending, attributes, native, engine.pack, budget.loaded_bytes)

    def _make_core(
        self,
        settings: MountSettings,
        session: MdsClient,
        handles: OpenHandles,
        kernel: Kernel,
        native: Active | None,
        make_files: Callable[[MetadataCache], FileTable],
    ) -> Core:
        share, clock = settings.budget.share, settings.clock or partial(time.clock_gettime, time.CLOCK_BOOTTIME)
        cache = LeaseCache(
            handles.invalidator.invalidate,
            handles.invalidator.evict_names,
            self._revoke,
            kernel.forget_attributes,
            share,
            SharedInodes(SharedCopies(handles), clock),
            self._is_stuck,
            handles.invalidator.reduce_names,
        )
        replies = RepliesInFlight(kernel, handles.native, clock)
        changing = ChangingFiles(kernel, handles, replies, self._find_file, self._drain)
        above = CacheCalls(
            listener=self._listener,
            looked_up=self._looked_up,
            applied_before=self._handover.applied_before,
            before_recall=self._before_recall,
            after_recall=self._after_recall,
            missed_reply=(lambda directory, name: None) if native is None else native.missed_reply,
            loaded_in=lambda directory: 0 if native is None else native.loaded_in(handles.node_of(directory)),
        )
        metadata = MetadataCache(session, cache, handles, changing, above, clock)
        files = make_files(metadata)
        releases = ReleaseQueue(metadata, self._handover.release_queued, self._release_sent, self._stepped)
        pages = PageVersions(share)
        fetched = FetchedFiles(max(settings.budget.cache_bytes, int(SCAN_BYTES_MAX * share)))
        records = self._handover.steps
        return Core(
            settings,
            session,
            cache,
            metadata,
            files,
            handles,
            releases,
            pages,
            kernel,
            fetched,
            changing,
            records,
            self._drain,
        )

    async def run(self) -> None:
        """Run until cancelled, which ends all background commits. Call :meth:`commit_all` and
        :meth:`report_all` before."""
        core = self.core
        async with trio.open_nursery() as nursery:
            for part in (core.metadata, core.files, core.releases, self.pending, self._scans, self._listings):
                nursery.start_soon(part.run)
            if self._check is not None:
                nursery.start_soon(self._check.run)
            if core.settings.has_kernel:
                nursery.start_soon(self.vfs.attributes.poll_unleased)
            if self._access_times is not None:
                nursery.start_soon(self._access_times.run)

    def session_lost(self) -> None:
        """Uncommitted changes are lost, as documented. Files without any continue under the new session."""
        self.core.metadata.session_lost()
        self.pending.session_lost()
        self.core.handles.registered.clear()
        self.core.files.lose_all(SessionGone())

    def missed_natively(self, misses: Sequence[Miss]) -> None:
        """Note that the extension has loaded these files from readers."""
        self._scans.missed_natively(misses)

    async def meet_new_leader(self) -> None:
        handles = self.core.handles
        await self.core.metadata.meet_new_leader()
        self.pending.meet_new_leader()
        handles.registered.update(handles.reported())  # the report to the leader contains them

    @property
    def reserves(self) -> bool:
        """Whether this client counts among those that share the targets' reserves: a mount always, others once they
        have written. There may be thousands that only read."""
        budget = self.core.files.budget
        return self.core.settings.has_kernel or budget.used_bytes + budget.drained_bytes > 0

    def backlog(self) -> tuple[int, ...]:
        """Amounts of what :meth:`commit_all` has left to do. The second falls with each chunk that is stored."""
        files, counts = self.core.files, self.pending.counts
        return files.dirty_bytes, -files.progress(), files.unsynced_files, counts.files, counts.steps

    async def commit_all(self) -> list[str]:
        """Commit everything durably. Returns what was lost, which is logged too."""
        lost = await self.pending.commit_all()
        for line in lost:
            log.error("%s", line)
        return lost

    async def report_all(self) -> None:
        """Report access times and closed files. No data depend on that."""
        if self._access_times is not None:
            await self._access_times.send_all()
        await self.core.releases.send_all()

    # --- calls from lower parts to higher ones -----------------------------------------------------------------------

    def _listener(self) -> Listener:
        return self.pending.listener

    def _is_stuck(self) -> bool:
        return self.pending.is_stuck()

    def _stepped(self) -> Collection[InodeId]:
        return self.pending.stepped

    def _revoke(self, inos: Sequence[InodeId]) -> None:
        self.pending.listener.revoke_each(inos)
        self.core.session.locks.leases_ended(inos)

    def _find_file(self, ino: InodeId) -> FileData | None:
        return self.core.files.find(ino)

    def _make_file(self, services: Services, inode: Inode) -> FileData:
        return self._handover.make_file(self.core, services, inode)

    def _unhold(self, ino: InodeId, file: FileData | None) -> None:
        self._files.unhold(ino, file)

    def _end_gathering(self) -> None:
        self.gathering.end()

    def _looked_up(self, request: Lookup, found: LookedUp) -> None:
        self._scans.looked_up(request, found)

    def _offer_listed(self, directory: InodeId, entries: Sequence[DirEntry]) -> None:
        self.vfs.offer_listed(directory, entries)

    def _before_recall(self) -> None:
        if self._access_times is not None:
            # failpoint: take_native_reads
            self._access_times.opened_natively()

    def _after_recall(self, recalled: Invalidate | None) -> None:
        if self._check is not None:
            self._check.compare(recalled)

    def _drain(self, ino: InodeId | None) -> None:
        self.pending.drain(ino)

    def _release_sent(self, inos: Sequence[InodeId]) -> None:
        self._opens.released(inos)
        self._handover.release_sent({*inos} - self.core.releases.among(inos))
