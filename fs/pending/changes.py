"""PendingChanges: all that a mount has changed under write leases and not committed yet, behind one class.

A call that no other client can observe returns without a request (docs/internals/steps.md). The parts, from the
bottom up:

================ ======================================================================================================
`queue/`         the changes in the order of their calls; sends them in batches, and lets requests wait for them
`ownership/`     requests and releases write leases, claims and credits, and says what is this mount's own
`closing/`       decides whether a close waits, and takes a closed file to its commit
`calls/`         creates files, and changes names, attributes and sizes, without a request
`write_recalls`  commits when the leader recalls a write lease, and gives leases back while the queue is stuck
`cache_listener` is how the metadata cache calls all of these
================ ======================================================================================================

Three modules are also needed by parts below them, which reach them through the last methods of the class:

* `native_creates` has files whose calls have returned. The queue must append these before a later entry, and report
  their commits. A late close must hold back further ones, and the extension must learn of new leases and of retired
  inode numbers.
* `closed_files` has the content of the entries that `queue_sender` waits for, and needs their outcomes.
* `write_recalls` gives leases back when `queue_sender` finds that it is stuck.
"""

import errno
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from shoalfs.base.errors import PosixError, SessionGone, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CLOSED_BYTES_MAX
from shoalfs.fs.base.settings import Deferred
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.step_records import Inherited, RecordedFile, RecordedStep
from shoalfs.fs.pending.cache_listener import CacheListener
from shoalfs.fs.pending.calls.local_create import LocalCreates
from shoalfs.fs.pending.calls.local_names import LocalNames
from shoalfs.fs.pending.calls.local_sizes import LocalSizes
from shoalfs.fs.pending.calls.native_creates import Extension, NativeCreates
from shoalfs.fs.pending.calls.unlink_run import UnlinkRun
from shoalfs.fs.pending.closing.closed_files import ClosedFiles
from shoalfs.fs.pending.closing.closing import Closing
from shoalfs.fs.pending.closing.file_changes import FileChanges
from shoalfs.fs.pending.closing.late_closes import LateCloses
from shoalfs.fs.pending.ownership.directory_leases import OnPage
from shoalfs.fs.pending.ownership.ownership import Ownership
from shoalfs.fs.pending.queue.change_queue import claimed_by
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.fs.pending.queue.file_record import FileRecord, NativeEntry, Result
from shoalfs.fs.pending.queue.losses import Handle
from shoalfs.fs.pending.queue.queue_sender import QueueSender, SenderCalls
from shoalfs.fs.pending.write_recalls import WriteRecalls
from shoalfs.mds import messages as m
from shoalfs.mds.messages.acl import ACL_BYTES_MAX

__all__ = ["Counts", "Extension", "LateCloses", "LocalSizes", "PendingChanges", "UnlinkRun"]


class Counts(NamedTuple):
    """Statistics of a mount's uncommitted changes.

    ``files`` and ``steps`` are not committed yet; ``steps_made`` counts all since the start, and ``lost`` the changes
    and files that were lost after their calls had returned.
    """

    files: int
    steps: int
    steps_made: int
    lost: int
    entries: int  # the length of the queue: steps, and closes whose bytes are still being stored


_OPS: Final = {
    m.Mkdir: m.Op.MKDIR,
    m.Symlink: m.Op.SYMLINK,
    m.Link: m.Op.LINK,
    m.Unlink: m.Op.UNLINK,
    m.Rmdir: m.Op.RMDIR,
}


class PendingChanges:
    """The interface to a mount's uncommitted changes. :meth:`run` must be running.

    Methods that wait raise ShoalError. Those that return None for a request leave it to the leader. ``released`` is
    called once for each handle that was given to :meth:`Closing.release`, when it no longer counts as open.
    """

    def __init__(
        self,
        core: Core,
        released: Callable[[InodeId, FileData | None], None],
        on_page: OnPage,
        extension: Extension,
    ) -> None:
        self._core = core
        self._records = core.records
        self._settings = settings = core.settings
        self._reported_lost = 0  # as in :attr:`counts`, at the last syncfs
        self._take_gathered = extension.take_gathered
        self._sender = sender = QueueSender(core, self._calls_of_sender())
        self._times = sender.times
        self._queue = queue = sender.queue
        self.stepped = queue.inodes  # the inodes that steps have changed
        self.tables = (queue.inodes, queue.files.keys(), queue.files.directories)  # see `fs/native/miss_interface.py`
        self.late = LateCloses(core, sender, released, self.hold_back_native_creates)
        self._closes = closes = ClosedFiles(core, sender, self.late)
        self._commits = commits = Commits(core, sender, self._retire_numbers, self._before_reading)
        self._own = own = Ownership(core, queue, commits, on_page, self._grant_natively)
        self.claims, self.credits, self.ranges = own.claims, own.credits, own.ranges
        self._files = files = FileChanges(core, sender, own, closes)
        self.closing = Closing(core, sender, closes, files)
        if not settings.defers(Deferred.NEW_FILES):
            extension = extension._replace(creates=None)
        self._native = native = NativeCreates(extension, core, sender, commits, own, closes, files)
        self._creates = LocalCreates(core, sender, commits, own, native, files)
        self._names = LocalNames(core, sender, commits, own, native)
        self.sizes = LocalSizes(core, sender, own)
        self._recalls = WriteRecalls(core, sender, commits, own, closes, native)
        self.listener = CacheListener(core, sender, commits, own, closes, native)

    async def run(self) -> None:
        """Commit in the background until cancelled."""
        async with trio.open_nursery() as nursery:
            for part in (self._sender, self._closes, self.late, self._native):
                nursery.start_soon(part.run)
            for leases in (self._own.directories, self._own.entries, self._own.siblings, self.claims, self._recalls):
                nursery.start_soon(leases.run)

    def __contains__(self, ino: InodeId) -> bool:
        """Whether the file was created locally, and the leader does not know it yet."""
        return ino in self._queue.files

    def is_private(self, ino: InodeId) -> bool:
        """Whether the file is pending, and this mount decides its locks."""
        return ino in self._queue.files and self._queue.files[ino].is_private

    def is_leased(self, ino: InodeId) -> bool:
        return ino in self._core.cache.writes and self._core.metadata.left_s() > 0

    def drain(self, ino: InodeId | None) -> None:
        """Put what the native extension has accepted before the next change: the gathered writes, and its closed
        files. It has to ask again before it gathers more. Its file ``ino`` is adopted; with None, all are."""
        self._take_gathered()
        self._native.drain(ino)

    def has_changed(self, directory: InodeId) -> bool:
        """Whether the directory has changes that the leader does not know yet."""
        queue = self._queue
        is_changed = directory in queue or directory in queue.files.directories or directory in queue.claimed
        return is_changed or queue.files.natively(directory)[0] > 0

    @property
    def losses(self) -> int:
        """How often changes were lost after their calls had returned. A new handle notes this for :meth:`sync`."""
        return self._sender.losses.count

    @property
    def counts(self) -> Counts:
        lost = self._sender.losses.changes + self._core.files.counters["files_lost"]
        queue = self._queue
        files = len(queue.files) + len(self._native.files.inodes)
        return Counts(files, queue.steps, queue.steps_made, lost, len(queue.entries))

    def is_stuck(self) -> bool:
        """Whether the queue cannot be committed at present, so that calls should wait for the leader instead."""
        return self._closes.is_held_up()

    def listed(self, directory: m.Inode) -> None:
        """Note that a program lists the directory, which may be the beginning of a walk that changes a tree."""
        self._own.entries.listed(directory)

    async def make_room(self, directory: InodeId) -> bool:
        """Wait until the native extension can buffer another file in the directory. Returns whether this waited."""
        return await self._native.make_room(directory)

    def offer_missing(self, directory: InodeId, name: bytes) -> None:
        """A program has not found this name. If it is claimed, the native extension may create a file under it."""
        self._native.offer((directory, name))

    def hold_back_native_creates(self) -> None:
        """Take over the files of the native extension. It creates no more while a late close or a fence lasts."""
        self._native.hold_back()

    # --- names and attributes ----------------------------------------------------------------------------------------

    async def create(self, request: m.Create) -> m.Inode | None:
        """Create a file locally, under the directory's write lease or a claim. Returns None if the leader has to."""
        if not self._settings.defers(Deferred.OPEN_FILES) or self._records.was_applied(m.Op.CREATE):
            return None
        return await self._creates.make(request)

    async def change_name(self, request: m.Mkdir | m.Symlink | m.Link | m.Unlink | m.Rmdir) -> m.Inode | None:
        """Add or remove a name locally, and return its inode as it is afterwards; None if the leader has to."""
        if self._records.was_applied(op := _OPS[type(request)]):
            return None
        if isinstance(request, (m.Unlink, m.Rmdir)):
            inode = await self._names.remove(request)
        elif isinstance(request, m.Link):
            self._files.place(request.ino)
            inode = await self._names.link(request)
        else:
            inode = await self._names.make(request)
        if inode is not None:
            self._records.applied(op, m.Unlinked(inode) if op in (m.Op.UNLINK, m.Op.RMDIR) else m.Entry(inode))
        return inode

    def remove_now(self, request: m.Rmdir) -> m.Inode | None:
        """Remove the directory without waiting, if this mount has the leases. Otherwise returns None."""
        return self._names.remove_now(request)

    def begin_unlinks(self, who: m.Credentials, parent: InodeId) -> UnlinkRun | None:
        """Begin a run of unlinks in the directory. Returns None if each needs :meth:`change_name`."""
        return self._names.begin_unlinks(who, parent)

    async def rename(self, request: m.Rename, sync_source: Callable[[], Awaitable[None]]) -> m.Renamed | InodeId | None:
        """Rename locally. Returns None if the leader has to, and a number if that pending file just takes the new name.

        ``sync_source`` makes durable what was written to the source. It is called unless that is a pending file, which
        the queue creates before the rename.
        """
        if self._records.was_applied(m.Op.RENAME):
            return None
        if self._is_large_and_pending(self._own.view.name((request.parent, request.name))):
            await sync_source()  # a successor might lack its bytes, and create it empty under the new name
        await self._names.before_rename(request)
        if (pending := self._creates.rename(request)) is not None:
            await self._promise_renamed(pending)
            return pending
        renamed, source = None, self._own.view.name((request.parent, request.name))
        is_whole = isinstance(source, int) and self._files.place(source)
        if source in self._queue.files:
            renamed = await self._names.rename(request, is_synced=False, is_whole=is_whole)
        if renamed is None:
            await sync_source()
            if isinstance(source, int):
                await self._closes.wait_for(source)  # it counts as open until then
            renamed = await self._names.rename(request, is_synced=True)
        if renamed is not None:
            self._records.applied(m.Op.RENAME, renamed)
        return renamed

    def _is_large_and_pending(self, ino: object) -> bool:
        file = self._core.files.peek(InodeId(ino)) if isinstance(ino, int) and ino in self._queue.files else None
        return file is not None and file.size_bytes > CLOSED_BYTES_MAX

    async def _promise_renamed(self, ino: InodeId) -> None:
        """A rename is promised like a close, also if the file stays open: queue what was written, or else commit it."""
        file = self._core.files.peek(ino)
        if file is None or self._closes.has_all_of(file) or self._files.place(ino):
            return
        with suppress(ShoalError):  # the file has its new name by now, so its writer gets this error
            await file.flush(durable=False)
        await self._commits.commit_these(self._queue.files.keys() & {ino})

    async def set_attributes(self, request: m.SetAttr) -> m.Inode | None:
        """Set attributes of an inode that the leader knows, or of a directory."""
        if self._records.was_applied(m.Op.SETATTR):
            return None
        await self._closes.wait_for(request.ino)
        return await self._names.set_attributes(request)

    def lacks_xattr(self, inode: m.Inode, name: bytes) -> bool:
        """Whether the file is known not to have this extended attribute."""
        return self._own.view.xattrs.lacks(inode, name)

    async def set_xattr(self, request: m.SetXattr) -> m.Inode | None:
        return await self._names.set_xattr(request, is_whole=request.is_plain and self._files.place(request.ino))

    def set_file_attributes(self, request: m.SetAttr) -> m.Inode | None:
        """Set attributes of a pending file, which is committed with them."""
        file = self._core.files.find(request.ino)
        if file is None:
            return None
        if not self.credits.take_for_new_owner(file, request):
            return None
        if (changed := self._creates.set_attributes(request, file.committed_inode)) is None:
            if request.size_bytes is not None or self._records.was_applied(m.Op.SETATTR):
                return None
            if not self._files.place(file.ino):
                return None
            if (now := self._names.set_closed_attributes(request, file.inode)) is None:
                return None
            committed = file.committed_inode
            self._times.relearn(changed := replace(now, size_bytes=committed.size_bytes))
            return file.attributes_set(changed, mtime=True)
        return file.attributes_set(changed, mtime=request.mtime_ns is not None)

    # --- writing and closing -----------------------------------------------------------------------------------------

    async def before_overwrite(self, file: m.Inode) -> None:
        """Request the write lease of a small file that is being truncated."""
        if not self._settings.defers(Deferred.OPEN_FILES):
            return
        if self._settings.defers(Deferred.SMALL_CHANGES):
            # Its old content is committed whole first, or the truncation could not wait for the new one.
            await self._closes.wait_for(file.ino)
            await self._commits.commit_these(self._queue.files.keys() & {file.ino})
        has_nothing_to_lose = not file.size_bytes and file.parent in self._core.cache.shared.claimable
        if not has_nothing_to_lose and self._core.metadata.known(file.ino) is not None:  # or others are changing it
            await self._core.metadata.request_write_lease(file.ino, replaces=True)

    async def before_write(self, ino: InodeId) -> None:
        if ino in self._queue.files and ino in self._queue:
            await self._commits.commit_these((ino,))  # or the steps would set the ctime of this write back
        self._times.written(ino)

    def written(self, ino: InodeId) -> None:
        """Note a write or a change of size, which replaces an mtime that was set before."""
        self._times.written(ino)

    def make_step(self, file: FileData) -> bool:
        """Put the changes of a small, older file into the queue. Returns False if they stay with the file."""
        return self._files.rewrite(file)

    def pages_refused(self, file: FileData) -> None:
        """Stores through a mapping were refused. Nobody may publish the file before a program has got the error."""
        self._core.files.fence.stores_lost(file.ino, file.opener.users)

    def end_refusal(self, ino: InodeId) -> None:
        """A program has got the error of the refused stores, or has emptied their file."""
        if self._core.handles.end_refusal(ino) and ino not in self._sender.losses:
            self._core.files.fence.forget_file(ino)

    def pages_lost(self, file: FileData) -> None:
        """Stores through a mapping were refused, and their program has not got the error."""
        self._sender.losses.note((file.ino,), changes=1)
        self._core.files.list_writes((file,))
        self.pages_refused(file)

    def forget_loss(self, ino: InodeId) -> None:
        """The file is emptied, so what it has lost before matters no more."""
        self._sender.losses.forget(ino)
        self.end_refusal(ino)

    def forget(self, ino: InodeId) -> bool:
        """Drop what is kept for a file whose last handle is gone.

        Returns whether its write lease is kept for a while, and released from here.
        """
        self._recalls.closed(ino)
        if self.late.files and (file := self._core.files.find(ino)) is not None:
            self.late.discard(file)
        self._times.forget(ino)
        self._core.files.reservation.end_credits(ino)
        return self._own.entries.closed(ino)

    # --- committing --------------------------------------------------------------------------------------------------

    async def commit(self, file: FileData, *, durable: bool) -> None:
        """Commit what was written to the file, and its creation."""
        await self._sender.commit(file, durable=durable)

    async def sync(self, handle: Handle, ino: InodeId) -> None:
        """Commit all earlier steps and closed files, as fsync(2) has to. Raises if some were lost."""
        await self._commits.sync(handle, ino)

    async def sync_directory(self, handle: Handle, directory: InodeId) -> None:
        """As :meth:`sync`, with the pending files of the directory."""
        await self._commits.commit_these(self._queue.files.made_in(directory))
        await self._commits.sync(handle, directory)

    async def commit_closed(self) -> None:
        """Commit all changes of names and all closed files."""
        await self._commits.commit_queue()

    async def commit_change(self, ino: InodeId) -> None:
        """Wait for the commit of a change that was just made to the inode, or to names in it. Raises if it is lost.

        A refusal for now does not end the wait: the change stays in the queue, so its call must not fail.
        """
        queue, sender = self._queue, self._sender
        if not (self.has_changed(ino) or (ino in queue.files and queue.files[ino].is_promised)):
            return
        losses, last = sender.losses.count, queue.end()
        while queue.has_up_to(last):
            try:
                await sender.wait_committed(last)
            except ShoalError:
                if sender.has_ended:
                    raise
        sender.losses.check_since(losses)

    def record(self) -> None:
        """A call is about to return: a successor must know all changes so far."""
        self._records.commit()

    async def sync_all(self) -> None:
        """Commit all that calls have changed so far, as syncfs(2) has to. As in Linux, it raises once for a loss."""
        self.drain(None)
        self._native.hold_back()
        failures = await self._core.files.commit_kept()
        await self._commits.commit_these(self._queue.files)
        await self._commits.commit_queue()
        reported, self._reported_lost = self._reported_lost, self.counts.lost
        if failures:
            raise failures[0][1]
        if reported != self._reported_lost:
            raise PosixError(errno.EIO, "earlier changes are lost: see the mount's log")

    async def commit_written(self) -> None:
        """Commit the queue up to its last close of an older file, which a lock may have protected."""
        await self.late.wait()
        await self._sender.wait_committed(self._queue.last_rewrite)

    async def wait_accepted(self, pause: Callable[[], Awaitable[None]]) -> None:
        """Return when all that was accepted so far is committed or lost, without hurrying it. Writes and pending files
        come first, because they may become steps."""
        self.drain(None)
        self._native.hold_back()
        self._records.commit()
        pending, files = set(self._queue.files), filter(None, map(self._core.files.peek, self._core.handles.held))
        writes = [(file.kept, file.kept.count) for file in files if file.kept]
        while pending & self._queue.files.keys() or not all(kept.have_ended(count) for kept, count in writes):
            await pause()
        last = self._queue.last
        while self._queue.has_up_to(last):
            await pause()

    def end_native_creates(self) -> None:
        """Take over all files that the native extension has created. It creates no more until a lease is granted."""
        self._native.revoke(None)

    async def commit_all(self) -> list[str]:
        """Commit everything durably. Returns what was lost."""
        lost = [f"uncommitted writes are lost: {error}" for error in await self._core.files.flush_all(durable=True)]
        handles = self._core.handles
        for ino in list(handles.unreported):
            if handles.end_refusal(ino) and (file := self._core.files.find(ino)) is not None:
                self.pages_lost(file)
                lost.append(f"stores to mapped inode {ino} are lost")
        try:
            await self._commits.commit_these(self._queue.files)
        except ShoalError as error:
            lost.append(f"pending creates are lost: {error}")
        try:
            await self._commits.commit_queue()
        except ShoalError as error:
            lost.append(f"changes of names are lost: {error}")
        return lost

    def list_uncommitted(self) -> None:
        """The mount ends, and cannot commit the rest: put that on the list of losses."""
        self.drain(None)
        self._sender.list_all()
        written = self._core.files.with_kept_writes()
        self._core.files.list_writes(file for file in written if file.ino not in self._queue.files)

    # --- the leader and the session ----------------------------------------------------------------------------------

    async def handle_write_back(self, request: m.WriteBack) -> m.WrittenBack:
        """Answer the leader's recall of a write lease, by committing what was kept under it."""
        return await self._recalls.handle_write_back(request)

    def leased_inodes(self) -> tuple[InodeId, ...]:
        """The inodes with uncommitted changes, which a new leader has to know."""
        return self._recalls.kept()

    def claimed_names(self) -> list[m.ClaimedName]:
        """The claims with uncommitted changes, which a new leader has to know."""
        self._native.revoke(None)
        return self.claims.reported()

    def inherit(self, left: Inherited) -> None:
        """Take over the changes of the mount's previous process, after its locks."""
        self._sender.batches = left.batches
        self._sender.losses.note(left.lost, changes=len(left.lost))
        for entry in left.entries:
            if isinstance(entry, RecordedStep):
                # failpoint: inherited_claims
                claimed = claimed_by(*entry)
                self._queue.add(*entry, claimed)
                self.credits.inherited(entry)
            elif isinstance(entry, RecordedFile):
                self._sender.add_file(entry.request, entry.directory_ns, age_s=math.inf, acl_bytes=ACL_BYTES_MAX)
                if entry.is_promised:
                    self._closes.add_inherited(entry.request.ino)
            else:
                self._closes.add_inherited(entry.ino)
        for ino in left.written:
            self._recalls.inherit(ino)
            if self._core.handles.mappings.is_mappable(ino) and (file := self._core.files.find(ino)) is not None:
                self.late.add(file)  # no record says whether its bytes are of unmapped pages
        self._own.entries.born(*left.leased)

    def meet_new_leader(self) -> None:
        self._recalls.meet_new_leader()

    def session_lost(self) -> None:
        """Give up all uncommitted changes: without the session they cannot be committed."""
        self._recalls.session_lost()
        self._sender.lose_all(SessionGone())
        self._times.session_lost()

    # --- calls from lower parts to higher ones -----------------------------------------------------------------------

    def _calls_of_sender(self) -> SenderCalls:
        return SenderCalls(
            take_closed=self._take_closed_natively,
            take_all=self.end_native_creates,
            adopt=self._adopt,
            end_applied=self._end_applied,
            committed=self._committed_natively,
            hurry_closes=self._hurry_closes,
            begin_closes=self._begin_closes,
            close_answered=self._close_answered,
            each_round=self._release_if_stuck,
        )

    def _take_closed_natively(self) -> None:
        self._native.queue_closed()

    def _adopt(self, ino: InodeId) -> None:
        self._native.adopt_file(ino)

    def _before_reading(self, inos: Iterable[InodeId | None] | None) -> None:
        self._native.before_reading(inos)

    def _end_applied(self, entries: Sequence[NativeEntry]) -> None:
        self._native.files.end_applied(entries)

    def _committed_natively(self, entries: Sequence[NativeEntry]) -> None:
        self._native.committed(entries)

    def _retire_numbers(self, first: int) -> None:
        self._native.retire_numbers(first)

    def _grant_natively(self, directory: InodeId) -> None:
        self._native.grant(directory)

    def _hurry_closes(self) -> None:
        self._closes.hurry()

    def _begin_closes(self) -> None:
        self._closes.begin()

    def _close_answered(self, record: FileRecord, result: Result) -> None:
        self._closes.answered(record, result)

    def _release_if_stuck(self) -> None:
        self._recalls.release_if_stuck()
