"""PendingChanges: all that a mount has changed under write leases and not committed yet, behind one class.

A call that no other client can observe returns without a request (docs/internals/steps.md). The parts, from the
bottom up:

=================== ===========================================================================================
`step_list`         the changes in the order of the calls, and their sending
`deferred_close`    closed new files: stores their chunks in batches, and hands them to the list with their content
`leased_view`       directories and files as the list has left them
`native_creates`    takes over the files that the native extension has created
`commits`           what has to be committed before a request
`directory_leases`  and `entry_leases` request and release write leases
`local_create`      and `local_names` put new files, and other changes, into the list
`claimed_names`     puts new files there in shared directories; `name_pattern` predicts their names
`range_leases`      requests write leases for writes, in shared files on byte ranges
`unlink_run`        does that for many unlinks at a time
`write_recalls`     commits when the leader recalls a write lease
`cache_listener`    is how the metadata cache calls all of these
=================== ===========================================================================================
"""

import logging
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

from shoalfs.base.errors import PosixError, SessionGone, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.native.interface import Creates
from shoalfs.fs.pending.cache_listener import CacheListener
from shoalfs.fs.pending.claimed_names import ClaimedNames
from shoalfs.fs.pending.commits import Commits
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


class PendingChanges:
    """:meth:`run` must be running. ``released`` is called once for each handle that was given to :meth:`release`, when
    it no longer counts as open. ``native``: the extension, if it may create files. ``creates_locally`` False: the
    leader creates all files. ``is_ordered``: other changes of names return before their commit, too. ``durable_close``:
    a close is an fsync of the file.

    Methods that wait raise ShoalError. Those that return None for a request leave it to the leader."""

    def __init__(
        self,
        core: Core,
        released: Callable[[InodeId, FileData | None], None],
        on_page: OnPage,
        native: Creates | None,
        *,
        creates_locally: bool,
        is_ordered: bool,
        durable_close: bool,
    ) -> None:
        self._core = core
        self._released = released
        self._creates_locally = creates_locally
        self._durable_close = durable_close
        returns_early = creates_locally and not durable_close
        # A part calls those that are made after it through these functions.
        hooks = Hooks(
            is_coming=lambda ino: self._closes.is_due(ino),
            created_empty=lambda request: self._creates.created_empty(request),
            revoke_native=self.end_native_creates,
        )
        self._steps = steps = StepList(core, hooks, is_ordered=is_ordered and returns_early)
        self.stepped = steps.inodes  # those that steps have changed
        self._closes: DeferredCloses = DeferredCloses(
            steps, core.files, lambda file: self.commit(file, durable=False), released
        )
        view = LeasedView(core, steps)
        self._native: NativeCreates = NativeCreates(
            native if returns_early else None,
            core,
            self._closes,
            steps,
            view,
            prepare=lambda: self._commits.prepare(),
            make_steps=lambda requests: self._names.make_closed(requests),
            make_pending=lambda *file: self._creates.add(*file),
        )
        self.make_room = self._native.make_room
        self.checks_rights = self._native.checks_rights
        self._commits: Commits = Commits(core, steps, self._closes, self._native)
        self._directories = DirectoryLeases(core, steps, self._native, self._commits, on_page)
        self._entries = EntryLeases(core, steps, self._directories)
        self.listed = self._entries.listed
        below = (core, steps, view, self._native, self._commits)
        self._creates: LocalCreates = LocalCreates(*below, self._directories)
        self._names: LocalNames = LocalNames(*below, self._directories, self._entries)
        self.begin_unlinks = self._names.begin_unlinks
        self.remove_now = self._names.remove_now
        self.claims: ClaimedNames = ClaimedNames(*below, self._creates)
        self.ranges = RangeLeases(core, is_enabled=creates_locally)
        self._recalls = WriteRecalls(*below, self._directories, self.ranges)
        directories = self._directories if creates_locally else None
        self.listener = CacheListener(core, below[1:], directories, self._creates, self._names, self.claims)

    async def run(self) -> None:
        """Commit in the background until cancelled."""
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
        if not self._creates_locally:
            return None
        return await self._creates.make(request) or await self.claims.create(request)

    async def change_name(self, request: m.Mkdir | m.Symlink | m.Link | m.Unlink | m.Rmdir) -> m.Inode | None:
        """The inode after it has got or lost the name."""
        if isinstance(request, (m.Unlink, m.Rmdir)):
            return await self._names.remove(request)
        return await (self._names.link(request) if isinstance(request, m.Link) else self._names.make(request))

    async def rename(self, request: m.Rename, sync_source: Callable[[], Awaitable[None]]) -> m.Renamed | InodeId | None:
        """A number: that pending file will be created under the new name. None: the leader has to rename.
        ``sync_source`` makes durable what was written to the source; it is called unless that is a pending file that
        gets a free name."""
        if (pending := self._creates.rename(request) or await self.claims.rename(request)) is not None:
            return pending
        if self._core.cache.name(request.parent, request.name) in self._steps.files:
            renamed = await self._names.rename(request, is_synced=False)
            if renamed is not None:
                return renamed
        await sync_source()
        return await self._names.rename(request, is_synced=True)

    async def set_attributes(self, request: m.SetAttr) -> m.Inode | None:
        """For an inode that the leader knows, or a directory."""
        return await self._names.set_attributes(request)

    def set_file_attributes(self, request: m.SetAttr) -> m.Inode | None:
        """For a pending file, which is committed with them."""
        file = self._core.files.find(request.ino)
        if file is None or (changed := self._creates.set_attributes(request, file.committed_inode)) is None:
            return None
        return file.attributes_set(changed, mtime=request.mtime_ns is not None)

    async def closed_attributes(self, file: FileData) -> m.Inode | None:
        """The times that a program gets of a closed file must not change with its commit. Returns attributes that the
        commit will contain. None: no commit is due any more."""
        if file.ino in self._closes:
            if file.is_solid and self._creates.settle_times(file.dated_inode):
                return file.attributes_set(file.dated_inode, mtime=True)
            await self._closes.settle((file.ino,))
        return None

    # --- writing and closing -----------------------------------------------------------------------------------------

    async def before_overwrite(self, file: m.Inode) -> None:
        """Request the write lease of a small file that is being truncated. A program that replaces one after the other
        gets those of their neighbours with one request. Not where the leader creates all files: a holder's next process
        would not know that it has to release them."""
        if not self._creates_locally:
            return
        self._directories.changed_attributes()
        if not self._core.metadata.has_write_lease(file.ino):
            await self._entries.ask_beside(file.parent)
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
        is_hidden = new is not None and (new.request.parent in writes or new.is_claimed) and file.ino in writes
        try:
            if is_hidden and not self._durable_close and not file.is_refused and self._closes.takes(file):
                await self._closes.add(file)
                return
            await self.commit(file, durable=self._durable_close)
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

    def forget(self, ino: InodeId) -> None:
        """No handle on the file counts as open any more."""
        self._recalls.closed(ino)
        self._entries.closed(ino)
        self._creates.forget(ino)

    # --- committing --------------------------------------------------------------------------------------------------

    async def commit(self, file: FileData, *, durable: bool) -> None:
        """Commit what was written to the file, and its creation: for a small new file that is one command."""
        await file.flush(durable=durable)
        if file.ino in self._steps.files:
            await self._commits.commit(file.ino)

    async def wait_closed(self, ino: InodeId) -> ShoalError | None:
        """Wait for the commit that follows the close of the file. Returns its error."""
        return await self._closes.settle((ino,))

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

    def inherit(self, ino: InodeId) -> None:
        """The mount's previous process has left uncommitted bytes of this file."""
        self._recalls.inherit(ino)

    def meet_new_leader(self) -> None:
        self._recalls.meet_new_leader()

    def session_lost(self) -> None:
        """Nothing here can be committed any more."""
        self._recalls.session_lost()
        self._steps.lose_all(SessionGone())
        self._creates.session_lost()
