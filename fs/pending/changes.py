"""PendingChanges: all that a mount has changed under write leases and not committed yet, behind one class.

A call that no other client can observe returns without a request (docs/internals/steps.md). The parts, from the
bottom up:

=================== ===========================================================================================
`step_list`         the changes in the order of the calls, and their sending
`deferred_close`    closed files: stores their chunks in batches, and commits them, new ones through the list
`leased_view`       directories and files as the list has left them
`native_creates`    takes over the files that the native extension has created
`commits`           what has to be committed before a request
`directory_leases`  and `entry_leases` request and release write leases
`local_create`      and `local_names` put new files, and other changes, into the list
`data_steps`        makes complete steps of what is written to small files
`claimed_names`     puts new files there in shared directories
`range_leases`      requests write leases for writes, in shared files on byte ranges
`unlink_run`        does that for many unlinks at a time
`write_recalls`     commits when the leader recalls a write lease
`cache_listener`    is how the metadata cache calls all of these
=================== ===========================================================================================
"""

import logging
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from shoalfs.base.errors import PosixError, SessionGone, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.step_records import Inherited
from shoalfs.fs.native.interface import Creates
from shoalfs.fs.pending import step_list
from shoalfs.fs.pending.cache_listener import CacheListener
from shoalfs.fs.pending.claimed_names import ClaimedNames
from shoalfs.fs.pending.commits import Commits
from shoalfs.fs.pending.data_steps import DataSteps
from shoalfs.fs.pending.deferred_close import DeferredCloses
from shoalfs.fs.pending.directory_leases import DirectoryLeases, OnPage
from shoalfs.fs.pending.entry_leases import EntryLeases
from shoalfs.fs.pending.leased_view import LeasedView
from shoalfs.fs.pending.local_create import LocalCreates
from shoalfs.fs.pending.local_names import LocalNames
from shoalfs.fs.pending.lost_steps import Handle
from shoalfs.fs.pending.native_creates import NativeCreates
from shoalfs.fs.pending.range_leases import RangeLeases
from shoalfs.fs.pending.step_list import Hooks, StepList
from shoalfs.fs.pending.write_recalls import WriteRecalls
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.pending")


class Counts(NamedTuple):
    """``files`` and ``steps`` are not committed yet; ``steps_made`` counts all since the start."""

    files: int
    steps: int
    steps_made: int


class Modes(NamedTuple):
    """Which calls return before their commit."""

    creates_locally: bool  # False: the leader creates all files
    takes_ranges: bool  # of files that other mounts write to; a successor would not know them
    ordered_names: bool  # other changes of names do, too
    ordered_close: bool  # with these: so does the close of any small change, however seldom programs make one
    durable_close: bool  # none does: a close is an fsync of the file

    @property
    def returns_early(self) -> bool:
        return self.creates_locally and not self.durable_close


_OPS: Final = {
    m.Mkdir: m.Op.MKDIR,
    m.Symlink: m.Op.SYMLINK,
    m.Link: m.Op.LINK,
    m.Unlink: m.Op.UNLINK,
    m.Rmdir: m.Op.RMDIR,
}


def _rewrites_later(core: Core, directories: DirectoryLeases) -> bool:
    """Whether the close of an older file need not wait. Not in a cluster whose commits would change the ctime."""
    return directories.is_eager and core.session.takes_commit_times


class PendingChanges:
    """:meth:`run` must be running. ``released`` is called once for each handle that was given to :meth:`release`, when
    it no longer counts as open. ``native``: the extension, if it may create files.

    Methods that wait raise ShoalError. Those that return None for a request leave it to the leader."""

    def __init__(
        self,
        core: Core,
        released: Callable[[InodeId, FileData | None], None],
        on_page: OnPage,
        native: Creates | None,
        modes: Modes,
    ) -> None:
        self._core = core
        self._records = core.records
        self._released = released
        self._modes = modes
        is_ordered = modes.ordered_names and modes.returns_early
        # A part calls those that are made after it through these functions.
        hooks = Hooks(
            is_coming=lambda ino: self._closes.is_due(ino),
            created=lambda request: self._creates.created(request),
            revoke_native=self.end_native_creates,
        )
        self._steps = steps = StepList(core, hooks, is_ordered=is_ordered)
        self.stepped = steps.inodes  # those that steps have changed
        self._closes: DeferredCloses = DeferredCloses(
            steps,
            core.files,
            lambda file: self.commit(file, durable=False),
            released,
            lambda file: self._data_steps.create(file),
        )
        view = LeasedView(core, steps)
        self._native: NativeCreates = NativeCreates(
            native if modes.returns_early else None,
            core,
            self._closes,
            steps,
            view,
            prepare=lambda: self._commits.prepare(),
            make_steps=lambda requests: self._names.make_closed(requests),
            make_pending=lambda *file: self._creates.add(*file),
        )
        self.make_room = self._native.make_room
        self._commits: Commits = Commits(core, steps, self._closes, self._native)
        self._directories: DirectoryLeases = DirectoryLeases(
            core, steps, self._native, self._commits, on_page, is_eager=is_ordered and modes.ordered_close
        )
        self._entries = EntryLeases(core, steps, self._directories)
        self.listed = self._entries.listed
        below = (core, steps, view, self._native, self._commits)
        self._creates: LocalCreates = LocalCreates(*below, self._directories, self._entries)
        self._names: LocalNames = LocalNames(*below, self._directories, self._entries)
        self._data_steps: DataSteps = DataSteps(
            core, steps, self._closes, self._names, self._creates, released, is_enabled=self._directories.is_eager
        )
        self.make_step, self.closing = self._data_steps.write, self._closes.find
        self.begin_unlinks = self._names.begin_unlinks
        self.remove_now, self.set_xattr = self._names.remove_now, self._names.set_xattr
        self.claims: ClaimedNames = ClaimedNames(*below, self._creates)
        self.ranges = RangeLeases(core, is_enabled=modes.takes_ranges)
        self._recalls = WriteRecalls(*below, self._directories, self._entries, self.ranges)
        directories = self._directories if modes.creates_locally else None
        self.listener = CacheListener(core, below[1:], directories, self._creates, self._names, self.claims)

    async def run(self) -> None:
        """Commit in the background until cancelled."""
        files, locks, metadata = self._steps.files, self._core.session.locks, self._core.metadata
        locks.is_pending = lambda ino: ino in files and files[ino].is_private
        locks.is_leased = lambda ino: metadata.has_write_lease(ino) and metadata.left_s() > 0
        async with trio.open_nursery() as nursery:
            for part in (self._steps, self._closes, self._native, self._directories, self._entries, self._recalls):
                nursery.start_soon(part.run)

    def __contains__(self, ino: InodeId) -> bool:
        """Whether the file was created locally, and the leader does not know it yet."""
        return ino in self._steps.files

    def has_changed(self, directory: InodeId) -> bool:
        """Whether the directory has changes that the leader does not know yet."""
        return directory in self._steps or directory in self._steps.directories

    @property
    def losses(self) -> int:
        """How often changes were lost after their calls had returned. A new handle notes this for :meth:`sync`."""
        return self._steps.losses.count

    @property
    def counts(self) -> Counts:
        return Counts(len(self._steps.files), self._steps.steps, self._names.made)

    # --- names and attributes ----------------------------------------------------------------------------------------

    async def create(self, request: m.Create) -> m.Inode | None:
        if not self._modes.creates_locally or self._records.was_applied(m.Op.CREATE):
            return None
        return await self._creates.make(request) or await self.claims.create(request)

    async def change_name(self, request: m.Mkdir | m.Symlink | m.Link | m.Unlink | m.Rmdir) -> m.Inode | None:
        """The inode after it has got or lost the name."""
        if self._records.was_applied(op := _OPS[type(request)]):
            return None
        if isinstance(request, (m.Unlink, m.Rmdir)):
            inode = await self._names.remove(request)
        else:
            inode = await (self._names.link(request) if isinstance(request, m.Link) else self._names.make(request))
        if inode is not None:
            self._records.applied(op, m.Unlinked(inode) if op in (m.Op.UNLINK, m.Op.RMDIR) else m.Entry(inode))
        return inode

    async def rename(self, request: m.Rename, sync_source: Callable[[], Awaitable[None]]) -> m.Renamed | InodeId | None:
        """A number: that pending file will be created under the new name. None: the leader has to rename.
        ``sync_source`` makes durable what was written to the source; it is called unless that is a pending file that
        gets a free name."""
        if self._records.was_applied(m.Op.RENAME):
            return None
        if (pending := self._creates.rename(request) or await self.claims.rename(request)) is not None:
            return pending
        renamed, source = None, self._core.cache.name(request.parent, request.name)
        if source in self._steps.files:
            renamed = await self._names.rename(request, is_synced=False)
        if renamed is None:
            await sync_source()
            if self._directories.is_eager and isinstance(source, int) and source in self._closes:
                # It counts as open until its batch has ended. If other files delay that, the leader renames it.
                with trio.move_on_after(step_list.STEPS_MS / 1000):
                    await self._closes.settle((source,))
            renamed = await self._names.rename(request, is_synced=True)
        if renamed is not None:
            self._records.applied(m.Op.RENAME, renamed)
        return renamed

    async def set_attributes(self, request: m.SetAttr) -> m.Inode | None:
        """For an inode that the leader knows, or a directory."""
        if self._records.was_applied(m.Op.SETATTR):
            return None
        if request.ino in self._steps.rewritten:
            await self._closes.settle((request.ino,))  # before the caller takes the lock that this commit needs
        return await self._names.set_attributes(request)

    def set_file_attributes(self, request: m.SetAttr) -> m.Inode | None:
        """For a pending file, which is committed with them."""
        file = self._core.files.find(request.ino)
        if file is None or (changed := self._creates.set_attributes(request, file.committed_inode)) is None:
            return None
        return file.attributes_set(changed, mtime=request.mtime_ns is not None)

    async def closed_attributes(self, file: FileData) -> m.Inode | None:
        """The times that a program gets of a closed file must not change with its commit. Returns attributes that the
        commit will contain. None: no commit is due any more, or it keeps whatever times are shown."""
        if file.ino in self._closes and (
            file.ino in self._steps.files or not _rewrites_later(self._core, self._directories)
        ):
            file.refresh(self._steps.shown(file.committed_inode))  # a plain file may have got a link
            now = file.inode
            dated = replace(now, size_bytes=file.committed_inode.size_bytes, used_bytes=now.size_bytes)
            if file.is_solid and self._creates.settle_times(dated):
                return file.attributes_set(dated, mtime=True)
            await self._closes.settle((file.ino,))
        return None

    # --- writing and closing -----------------------------------------------------------------------------------------

    async def before_overwrite(self, file: m.Inode) -> None:
        """Request the write lease of a small file that is being truncated."""
        if not self._modes.creates_locally:
            return
        if self._directories.is_eager:
            # Its old content is committed whole first, or the truncation could not wait for the new one.
            await self._closes.settle((file.ino,))
            await self._commits.commit_these(self._steps.files.keys() & {file.ino})
        await self._core.metadata.request_write_lease(file.ino)

    async def before_write(self, ino: InodeId) -> None:
        if ino in self._steps.files and ino in self._steps:
            await self._closes.settle((ino,))  # or the steps would set the ctime of this write back
        self._creates.written(ino)

    def written(self, ino: InodeId) -> None:
        """Bytes were written: times that were set or shown before are no longer valid."""
        self._creates.written(ino)

    async def close(self, file: FileData) -> None:
        """close(2) of a writer: commit what was written. If no other client can see the file before that, the commit
        follows in a batch (`fs/pending/deferred_close.py`)."""
        new, writes = self._steps.files.get(file.ino), self._core.cache.writes
        if new is not None and not file.committed_inode.nlink and not (self._modes.durable_close or file.is_lost):
            return  # no client will ever open it
        is_hidden = new is not None and (new.request.parent in writes or new.is_claimed) and file.ino in writes
        is_rewritten = new is None and file.ino in writes and _rewrites_later(self._core, self._directories)
        if not file.size_bytes and self._data_steps.takes(file):
            return  # a shell closes a duplicate before it writes, so the truncation waits for the release
        if file.may_commit_later and self.make_step(file):
            return
        try:
            if is_rewritten and file.may_commit_later and self._closes.takes(file):
                file.shown()  # programs may get these times while the commit is on its way
                self._steps.place(file.ino, batch=self._closes.batches + 1)
                await self._closes.add(file)
                return
            if is_hidden and not self._modes.durable_close and not file.is_refused and self._closes.takes(file):
                await self._closes.add(file)
                return
            await self.commit(file, durable=self._modes.durable_close)
        except PosixError:
            file.mark_refusal_reported()
            raise
        self._closes.committed()

    async def release(self, file: FileData) -> None:
        """A handle is released, so no error can be returned any more. What was written through a shared mapping after
        the close is committed now. If that fails it is tried again, and the handle counts as open until then."""
        if self._closes.take_over(file.ino):
            return
        try:
            if not file.size_bytes:
                self.make_step(file)
            if self._core.handles.holders(file.ino) == 1:
                self._steps.place(file.ino)  # the native extension may have answered the close
                file.give_up()
                if file.committed_inode.nlink:
                    await self.commit(file, durable=False)
        except ShoalError as error:
            log.error("inode %d: last close with uncommitted writes: %s", file.ino, error)
            if file.is_dirty and not self._closes.ended:
                self._closes.failed(file)
                return
        except BaseException:
            self._released(file.ino, file)
            raise
        self._released(file.ino, file)

    def forget(self, ino: InodeId) -> bool:
        """No handle on the file counts as open any more. Returns whether its write lease is kept for a while, and
        released from here."""
        self._recalls.closed(ino)
        self._creates.forget(ino)
        return self._entries.closed(ino)

    # --- committing --------------------------------------------------------------------------------------------------

    async def commit(self, file: FileData, *, durable: bool) -> None:
        """Commit what was written to the file, and its creation: for a small new file that is one command."""
        await file.flush(durable=durable)
        if file.ino in self._steps.files:
            await self._commits.commit(file.ino)

    async def wait_closed(self, ino: InodeId | None) -> ShoalError | None:
        """Wait for the commit that follows the close of the file (None: of all that are not new). Returns its error."""
        failure = None
        if self._steps.writes:
            try:
                await self._commits.commit_steps()
            except ShoalError as error:
                failure = error
        return await self._closes.settle(tuple(self._steps.rewritten) if ino is None else (ino,)) or failure

    async def sync(self, handle: Handle, ino: InodeId) -> None:
        """The part of fsync(2) that concerns names: all earlier changes of names are on disk, or it fails."""
        await self._names.sync(handle, ino)

    async def sync_directory(self, handle: Handle, directory: InodeId) -> None:
        """As :meth:`sync`, with the pending files of the directory."""
        if (failure := await self._closes.settle(self._steps.made_in(directory))) is not None:
            raise failure
        await self._commits.commit_these(self._steps.made_in(directory))
        await self._names.sync(handle, directory)

    async def commit_closed(self) -> None:
        """Commit all changes of names and all closed files."""
        await self._commits.commit_closed()

    def end_native_creates(self) -> None:
        """Take over all files that the native extension has created. It creates no more until a lease is granted."""
        self._native.revoke(None)

    async def commit_all(self) -> list[str]:
        """Commit everything durably. Returns what was lost."""
        lost = [f"uncommitted writes are lost: {error}" for error in await self._core.files.flush_all(durable=True)]
        try:
            await self._commits.commit_these(self._steps.files)
        except ShoalError as error:
            lost.append(f"pending creates are lost: {error}")
        try:
            await self._commits.commit_steps()
        except ShoalError as error:
            lost.append(f"changes of names are lost: {error}")
        return lost

    # --- the leader and the session ----------------------------------------------------------------------------------

    async def handle_write_back(self, request: m.WriteBack) -> m.WrittenBack:
        """The leader recalls a write lease."""
        return await self._recalls.handle_write_back(request)

    def leased_inodes(self) -> tuple[InodeId, ...]:
        """Those with uncommitted changes, which a new leader has to know."""
        return self._recalls.kept()

    def inherit(self, left: Inherited) -> None:
        """Take over the changes of the mount's previous process, after its locks."""
        step_list.inherit(self._steps, self._records, left)
        for ino in left.written:
            self._recalls.inherit(ino)
        self._entries.born(*left.leased)

    def meet_new_leader(self) -> None:
        self._recalls.meet_new_leader()

    def session_lost(self) -> None:
        """Nothing here can be committed any more."""
        self._recalls.session_lost()
        self._steps.lose_all(SessionGone())
        self._creates.session_lost()
