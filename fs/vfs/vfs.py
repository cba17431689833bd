"""Vfs: the POSIX calls of one mount, independent of the kernel.

Each FUSE handler calls one method of Vfs, of its ``files`` or of its ``attributes``. The Python client and the tests
call the same methods. Names are bytes, inodes are :class:`~shoalfs.mds.messages.Inode` values, and failures are
:class:`~shoalfs.base.errors.ShoalError`.

Most changes of names have two routes. The method first offers the request to ``pending``, which applies it locally if
this mount has the write leases (docs/internals/steps.md). If that returns None, the request goes to the leader, and the
call waits for the reply.

A method that is cancelled leaves the mount usable; its mutation may or may not have been applied.
"""

import errno
import os
from collections.abc import Iterable, Sequence
from functools import partial
from stat import S_ISDIR

import trio

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CLOSED_BYTES_MAX, HEARTBEAT_MS, STATFS_ABOVE_MAX
from shoalfs.fs.meta.core import Core
from shoalfs.fs.native.interface import Shown
from shoalfs.fs.pending.changes import PendingChanges, UnlinkRun
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.fs.vfs.derived_attributes import DerivedAttributes
from shoalfs.fs.vfs.directory_loader import DirectoryLoader
from shoalfs.fs.vfs.directory_stream import DirectoryStreams
from shoalfs.fs.vfs.job_quotas import JobQuotas
from shoalfs.fs.vfs.link_targets import LinkTargets
from shoalfs.fs.vfs.open_files import Caching, OpenFiles
from shoalfs.fs.vfs.outsiders import Outsiders
from shoalfs.fs.vfs.own_snapshots import OwnSnapshots
from shoalfs.fs.vfs.removals import Process, Removals
from shoalfs.fs.vfs.repeated_answers import RepeatedAnswers
from shoalfs.fs.vfs.still_directories import StillDirectories
from shoalfs.fs.vfs.trash_requests import TrashRequests
from shoalfs.fs.vfs.trimming import again_after_trim
from shoalfs.fs.vfs.whole_files import WholeFiles
from shoalfs.fs.vfs.xattrs import Xattrs
from shoalfs.mds import messages as m


class Vfs:
    """The calls on names and directories. ``files`` has those on open files, and ``attributes`` those on inodes."""

    def __init__(
        self,
        core: Core,
        pending: PendingChanges,
        attributes: Attributes,
        files: OpenFiles,
        listings: DirectoryStreams,
        scans: DirectoryLoader,
        outsiders: Outsiders,
    ) -> None:
        self.files = files
        self.attributes = attributes
        self.listings = listings
        self.whole_files = WholeFiles(core)
        derived = DerivedAttributes(core, pending, files, attributes)
        self.trash = trash = TrashRequests(core.metadata, pending)
        self.snapshots = snapshots = OwnSnapshots(core, pending)
        jobs = JobQuotas(core, pending)
        self.xattrs = Xattrs(
            core.metadata, pending, derived, trash, jobs, snapshots, attributes.seen, files.commit_written
        )
        self.repeats = RepeatedAnswers(core.handles, attributes)
        self.removals = Removals(core.metadata.now_ns)
        self.still = StillDirectories(core.metadata)
        self.outsiders = outsiders
        self.replies = core.metadata.replies
        self.is_wanted_elsewhere = core.metadata.kept.is_wanted
        self.moved = core.metadata.moved
        self.kernel = core.kernel
        self._cache = core.cache
        self._metadata = core.metadata
        self._file_table = core.files
        self._handles = core.handles
        self._changing = core.changing
        self._pending = pending
        self._scans = scans
        self._targets = LinkTargets()

    # --- names -------------------------------------------------------------------------------------------------------

    async def lookup(self, who: m.Credentials, parent: InodeId, name: bytes) -> m.Inode:
        """Return the inode of a name. Raises PosixError(ENOENT) if there is none."""
        inode = await self.lookup_or_none(who, parent, name)
        if inode is None:
            raise PosixError(errno.ENOENT)
        return inode

    async def lookup_or_none(self, who: m.Credentials, parent: InodeId, name: bytes) -> m.Inode | None:
        """Return the inode of a name, as programs on this mount should see it, or None if there is none."""
        if self._cache.shared.leased:
            ino = self._cache.shared.name(parent, name) or self._cache.name(parent, name)
            if isinstance(ino, int) and (shared := self.attributes.last_shown(InodeId(ino))) is not None:
                return self.attributes.seen(shared)
        inode = await self._metadata.lookup(who, parent, name, with_content=self._scans.expects_opens)
        if inode is None and await self._pending.make_room(parent):
            inode = await self._metadata.lookup(who, parent, name)
        if inode is None:
            self._pending.offer_missing(parent, name)
            return None
        return self.attributes.seen(inode)

    async def mknod(
        self, who: m.Credentials, parent: InodeId, name: bytes, mode: int, rdev: int, *, umask: int = 0
    ) -> m.Inode:
        """Create a special file or an empty regular one, always at the leader."""
        return await self.attributes.change(m.Op.MKNOD, m.Mknod(who, parent, name, mode, rdev, umask))

    async def mkdir(self, who: m.Credentials, parent: InodeId, name: bytes, mode: int, *, umask: int = 0) -> m.Inode:
        """Create a directory, and return its inode."""
        request = m.Mkdir(who, parent, name, mode, umask)
        return await self._pending.change_name(request) or await self.attributes.change(m.Op.MKDIR, request)

    async def symlink(self, who: m.Credentials, parent: InodeId, name: bytes, target: bytes) -> m.Inode:
        """Create a symlink, and return its inode."""
        request = m.Symlink(who, parent, name, target)
        made = await self._pending.change_name(request) or await self.attributes.change(m.Op.SYMLINK, request)
        self._targets.put(made, target)
        return made

    async def readlink(self, ino: InodeId) -> bytes:
        """Return the target of a symlink, from memory if its inode is leased."""
        known = self._metadata.known(ino)
        if known is not None and (target := self._targets.get(known)) is not None:
            return target
        target = (await self._metadata.read(m.READLINK, m.ReadLink(ino))).body.target
        if known is not None:
            self._targets.put(known, target)
        return target

    async def link(self, who: m.Credentials, ino: InodeId, new_parent: InodeId, new_name: bytes) -> m.Inode:
        """Give an inode one more name, and return the inode."""
        request = m.Link(who, ino, new_parent, new_name)
        if (file := self._file_table.peek(ino)) is not None and file.size_bytes > CLOSED_BYTES_MAX:
            await self._file_table.sync(file.inode)  # a successor might lack its bytes, and show it under the new name
        if (linked := await self._pending.change_name(request)) is not None:
            return self.attributes.seen(linked)
        link = partial(self.attributes.change, m.Op.LINK, request)
        return await again_after_trim(link, partial(self._metadata.getattr, ino))

    async def unlink(self, who: m.Credentials, parent: InodeId, name: bytes, by: Process | None = None) -> m.Inode:
        """Remove the name of a file, and return its inode as it is afterwards. ``by`` None: this process."""
        request = await self._pending.credits.removal(m.Unlink(who, parent, name, removal=self.removals.of(parent, by)))
        removed = await self._pending.change_name(request)
        if removed is None:
            async with self.files.unlinked_here(who, parent, name):
                removed = (await self._metadata.mutate(m.Op.UNLINK, request, m.Unlinked)).inode
            await self.files.report_open(removed.ino)
        seen = self.attributes.seen(removed)
        self.files.removed(removed)
        return seen

    def begin_unlinks(self, who: m.Credentials, parent: InodeId) -> UnlinkRun | None:
        """Begin a run of unlinks in the directory. Returns None if each needs :meth:`unlink`."""
        return self._pending.begin_unlinks(who, parent)

    async def rmdir(self, who: m.Credentials, parent: InodeId, name: bytes, by: Process | None = None) -> m.Inode:
        """Remove an empty directory, and return its inode as it is afterwards."""
        request = m.Rmdir(who, parent, name, self.removals.of(parent, by))
        removed = await self._pending.change_name(request)
        if removed is None:
            removed = (await self._metadata.mutate(m.Op.RMDIR, request, m.Unlinked)).inode
        self.trash.removed(removed.ino)
        self.files.removed(removed)
        return self.attributes.seen(removed)

    def rmdir_now(self, who: m.Credentials, parent: InodeId, name: bytes, by: Process | None = None) -> m.Inode | None:
        """As :meth:`rmdir`, without waiting. Returns None if that is not possible."""
        if (removed := self._pending.remove_now(m.Rmdir(who, parent, name, self.removals.of(parent, by)))) is not None:
            self.trash.removed(removed.ino)
            self.files.removed(removed)
        return removed

    async def rename(
        self,
        who: m.Credentials,
        parent: InodeId,
        name: bytes,
        new_parent: InodeId,
        new_name: bytes,
        flags: int,
    ) -> InodeId:
        """Rename as renameat2(2) does, and return the inode that has moved.

        What this mount has written to the source is durable no later than the rename, so after any crash the new name
        leads to the old bytes or to the new ones.
        """
        request = m.Rename(who, parent, name, new_parent, new_name, flags)
        was_uncached = all(
            one in self._cache.shared.leased and one not in self._cache.reduced for one in (parent, new_parent)
        )
        renamed = await self._pending.rename(request, partial(self._harden, who, parent, name))
        if isinstance(renamed, int):
            self.changed(renamed)
            return renamed
        is_step = renamed is not None
        if renamed is None:
            moved = m.names_of(request)[: 2 if flags & m.RenameFlags.EXCHANGE else 1]
            looks = [partial(self._metadata.lookup, who, *one) for one in moved]
            renamed = await again_after_trim(partial(self._rename_at_leader, request), *looks)
            if parent != new_parent:
                self._file_table.reservation.accounts_changed()
        is_uncached = was_uncached and self._cache.shared.leased >= {parent, new_parent}
        has_timeout = not is_uncached or renamed.moved.ino in self.moved  # with which the kernel moves the entry
        is_unleased = has_timeout and not self._metadata.keeps_name(new_parent, new_name, renamed.moved.ino)
        if is_unleased and not self.moved.add(request, renamed.moved):
            self.kernel.forget_names()
        await self._replaced(renamed, is_step=is_step)
        self.changed(*(inode.ino for inode in (renamed.moved, renamed.other) if inode is not None))
        return renamed.moved.ino

    async def _rename_at_leader(self, request: m.Rename) -> m.Renamed:
        async with self.files.unlinked_here(request.who, request.new_parent, request.new_name):
            return await self._metadata.mutate(m.Op.RENAME, request, m.Renamed)

    async def put_file(self, directory: m.Inode, request: m.PutFile) -> m.Inode | None:
        """Create or replace a whole file with one command (:meth:`WholeFiles.put`), for clients without a kernel."""
        async with self.files.unlinked_here(request.who, request.parent, request.name):
            reply = await self.whole_files.put(directory, request)
        if reply is None:
            return None
        await self._replaced(reply)
        return reply.moved

    async def _replaced(self, renamed: m.Renamed, *, is_step: bool = False) -> None:
        """Record the inodes in the reply to a rename, and forget the one that has lost its name."""
        self.attributes.seen(renamed.moved)
        if renamed.other is not None:
            if not is_step:
                await self.files.report_open(renamed.other.ino)
            if renamed.other.is_dir and not renamed.other.nlink:
                self.trash.removed(renamed.other.ino)
            self.attributes.seen(renamed.other)
            self.files.removed(renamed.other)

    async def _harden(self, who: m.Credentials, parent: InodeId, name: bytes) -> None:
        """Make durable what this mount wrote to the file with that name, open or closed."""
        # Not lookup(), because the kernel does not get this reply.
        found = await self._metadata.lookup(who, parent, name)
        if found is not None:
            await self._file_table.sync(found)

    # --- the rest of inodes ------------------------------------------------------------------------------------------

    def changed(self, *inos: InodeId) -> None:
        """Invalidate the kernel's attributes of inodes that a call has changed without returning them.

        The kernel does that itself, but would still install a reply from before (fuse_dir_changed() in Linux's
        fs/fuse/dir.c).
        """
        for ino in inos:
            self.kernel.forget_attributes(ino)

    def attributes_changed(self, ino: InodeId) -> None:
        """Invalidate as :meth:`changed` does, and let the extension answer the kernel's next GETATTR of a file."""
        self.changed(ino)
        if (known := self._metadata.known(ino)) is not None and known.is_file:
            self.repeats.written(known)

    async def access(self, who: m.Credentials, ino: InodeId, mask: int) -> bool:
        """Ask the leader whether the user has the permissions in ``mask``, as for access(2)."""
        try:
            await self._metadata.read(m.ACCESS, m.Access(who, ino, mask))
        except PosixError as error:
            if error.errno != errno.EACCES:
                raise
            return False
        return True

    async def statfs(self, ino: InodeId, *, only_pool: bool = False) -> m.FsStat:
        """Return the space of an inode's pool, within the quotas above it.

        An inode that is not committed yet has the pool and the quotas of its directory.
        """
        path = [ino]
        while (path[-1] in self._pending or self._pending.has_changed(path[-1])) and len(path) <= STATFS_ABOVE_MAX:
            if (inode := self._metadata.known(path[-1])) is None or inode.parent in path:
                break
            path.append(inode.parent)
        request = m.StatFs(InodeId(0), tuple(path), only_pool) if only_pool else m.StatFs(ino, tuple(path[1:]))
        while (found := (await self._metadata.read(m.STATFS, request)).body).is_early:  # noqa: ASYNC110 - it polls
            await trio.sleep(HEARTBEAT_MS / 4000)
        return found

    # --- directories -------------------------------------------------------------------------------------------------

    def opendir(self, who: m.Credentials, ino: InodeId, flags: int = os.O_DIRECTORY, thread: int = 0) -> int:
        """Begin a listing, and return its handle."""
        number = self.listings.open(who, ino)
        self.removals.listed(ino, thread, number)
        if not flags & os.O_DIRECTORY:
            self.still.open(number, ino, thread)
        return number

    async def readdir(self, number: int, cookie: int) -> tuple[m.DirEntry, ...]:
        """Return the entries after ``cookie`` (0: from the start), without "." and ".."; none at the end.

        They may have been fetched some time ago: see :meth:`Attributes.newest`.
        """
        listing = self.listings.get(number)
        entries, just_came = await listing.after(cookie)
        if just_came:
            self.listed(listing.ino, entries)
            if not cookie and entries and not listing.ends_at(entries[-1].cookie):
                self._scans.listed_in_part(listing.ino)
        return entries

    def listed(self, directory: InodeId, entries: Sequence[m.DirEntry]) -> None:
        """Pass the inodes in a new page of a listing to those files whose data this mount keeps."""
        if kept := self._file_table.kept_among([entry.inode.ino for entry in entries]):
            for entry in entries:
                if entry.inode.ino in kept and not entry.damaged:
                    self.attributes.seen(entry.inode)

    def shown(self, directory: InodeId, entries: Sequence[m.DirEntry]) -> list[Shown]:
        """Return what the kernel gets for these entries now: each with its newest inode, and what may be cached.

        This does in one loop what ``newest``, ``view``, ``attributes_left_s`` and ``name_left_s`` of
        :class:`~shoalfs.fs.vfs.attributes.Attributes` do for one entry.
        """
        believed = self.left_s() > 0
        cached, find, view = self._cache.inode, self._file_table.find, self._metadata.view
        names = self._cache.names(directory) if believed else {}
        is_forgetting, changing, stepped = self.kernel.is_forgetting, self._changing.inodes, self._pending.stepped
        kept = self._file_table.kept_among([entry.inode.ino for entry in entries])
        shown: list[Shown] = []
        for entry in entries:
            inode = entry.inode
            ino = inode.ino
            if entry.damaged:
                shown.append((entry.name, inode, entry.cookie, False, False))
                continue
            known = cached(ino) if believed else None
            keeps = known is not None and known.version >= inode.version
            if known is not None and keeps:
                inode = view(known) if ino in stepped or S_ISDIR(known.mode) else known
            if ino in kept and (file := find(ino)) is not None:
                inode = self.attributes.of_file(file, inode)
                keeps = keeps and not file.is_dirty and not is_forgetting(ino)
                keeps = keeps and not self._handles.mappings.is_mappable(ino)  # left to `view` and `for_kernel`
            shown.append((entry.name, inode, entry.cookie, names.get(entry.name) == ino, keeps and ino not in changing))
        return shown

    async def fetch_named(self, who: m.Credentials, directory: InodeId, paths: Iterable[bytes]) -> None:
        """Fetch the files at these paths below ``directory`` before they are opened, as far as there is memory."""
        await self._scans.fetch_named(who, directory, paths)

    def offer_listed(self, directory: InodeId, entries: Iterable[m.DirEntry]) -> None:
        """Let the native extension answer the lookups of these entries, except for files that this mount has in use."""
        find = self._file_table.find
        shown = self.shown(directory, [one for one in entries if find(one.inode.ino) is None])
        access_times = self.attributes.access_times
        self.repeats.listed(directory, shown if access_times is None else access_times.listed(shown))

    def left_s(self) -> float:
        """How long leases are still valid."""
        return self._metadata.left_s()

    def releasedir(self, number: int) -> None:
        self.still.close(number)
        self.removals.closed(number, was_listing=True)
        self.listings.close(number)
        self.replies.listing_continued(number)

    async def parent_of(self, ino: InodeId) -> m.Inode:
        """The inode behind `..` of an open directory."""
        return await self.attributes.directory((await self.attributes.directory(ino)).parent)

    async def fsyncdir(self, number: int) -> None:
        """Commit the pending files of the directory, and all earlier changes of names."""
        listing = self.listings.get(number)
        self.removals.closed(number, was_listing=False)
        await self._pending.sync_directory(listing, listing.ino)

    async def syncfs(self) -> None:
        """Commit all writes, closes and changes of names that have returned."""
        await self._pending.sync_all()

    # --- files -------------------------------------------------------------------------------------------------------

    async def create(
        self, who: m.Credentials, parent: InodeId, name: bytes, mode: int, flags: int, *, umask: int = 0
    ) -> tuple[m.Inode, int, Caching]:
        """Create a file and open it, as open(2) with O_CREAT. Returns the inode, the handle, and what the kernel may
        cache.

        If another client has created the name meanwhile, that file is opened, unless the flags have O_EXCL.
        """
        request = m.Create(who, parent, name, mode, exclusive=bool(flags & os.O_EXCL), umask=umask)
        made = await self._pending.create(request)
        if made is not None:
            return self.files.made(made, flags)
        created = await self._metadata.mutate(m.Op.CREATE, request, m.Created)
        if not created.created:
            # The kernel takes the file for new, and has not checked whether the user may open it.
            unjudged = m.Credentials(who.uid, who.gid, who.groups)
            number, caching = await self.files.open(unjudged, created.inode.ino, flags)
            return self._handles.file(number).file.inode, number, caching
        self._handles.registered.add(created.inode.ino)
        return self.files.made(created.inode, flags)

    async def tmpfile(
        self, who: m.Credentials, parent: InodeId, mode: int, flags: int, umask: int
    ) -> tuple[m.Inode, int, Caching]:
        """Create a file without a name and open it, as open(2) with O_TMPFILE. Returns as :meth:`create`."""
        request = m.Tmpfile(who, parent, mode, linkable=not flags & os.O_EXCL, umask=umask)
        made = (await self._metadata.mutate(m.Op.TMPFILE, request, m.Entry)).inode
        self._handles.registered.add(made.ino)
        return self.files.made(made, flags)
