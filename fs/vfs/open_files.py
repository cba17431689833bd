"""OpenFiles: the POSIX calls on open files: open, read, close, fsync.

Each open makes a **handle**. All handles of one file share its :class:`~shoalfs.fs.data.file_data.FileData`, which has
the uncommitted writes. The kernel sends FLUSH at each close(2), and RELEASE when nothing uses the handle any more. The
leader counts a file as open until this mount reports the last release, so that a removed file keeps its bytes until
then.

Writes are in `fs/vfs/file_writes.py`, calls on names in `fs/vfs/vfs.py`, and those on attributes in
`fs/vfs/attributes.py`. A method that is cancelled leaves the mount usable; its mutation may or may not have been
applied.
"""

import errno
import logging
import os
import stat
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import trio
from msgspec import Struct

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import LayoutConflict, PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CLOSED_BYTES_MAX
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.fs.base.settings import Deferred
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.changing_files import with_writes
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.metadata_cache import FetchedFile
from shoalfs.fs.meta.open_handles import OPENED_NATIVELY, FileHandle
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.fs.vfs.directory_loader import DirectoryLoader
from shoalfs.fs.vfs.file_writes import FileWrites
from shoalfs.fs.vfs.native_opens import NativeOpens
from shoalfs.fs.vfs.wal_databases import WalDatabases
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.open_files")

_SET_ID = stat.S_ISUID | stat.S_ISGID
RECORDED_EXTENTS_MAX = 8_192  # with more extents, the first open for reading and writing drops the file's pages


class Caching(Struct, frozen=True):
    """What the kernel may do with the pages of an opened file."""

    keep: bool  # the file's cached pages are still current
    direct: bool  # cache nothing for this handle: one write(2) is one request, also across pages


def _caching(flags: int, *, keep: bool) -> Caching:
    return Caching(keep=keep, direct=bool(flags & os.O_APPEND))


class OpenFiles:
    """Opens, reads, syncs and closes the files of one mount. Handles are passed as their ``number``."""

    def __init__(
        self, core: Core, pending: PendingChanges, attributes: Attributes, scans: DirectoryLoader, native: NativeOpens
    ) -> None:
        self._defers = core.settings.defers
        self._session = core.session
        self._cache = core.cache
        self._metadata = core.metadata
        self._file_table = core.files
        self._handles = core.handles
        self._releases = core.releases
        self._pages = core.pages
        self._changing = core.changing
        self._pending = pending
        self._attributes = attributes
        self._scans = scans
        self._given = core.handles.mappings.given
        self.native = native
        self.late = pending.late
        self._opening: Counter[InodeId] = Counter()  # opens in progress, which hold the inode already
        # Open files of which the kernel has no outdated pages from before. An opener drops these only when its thread
        # runs next, so each has to do that until a request on one of the handles has arrived.
        self.fresh: set[InodeId] = set()
        self.writes = FileWrites(core, pending, attributes, self.fresh)
        self.databases = WalDatabases(core)
        self.opens_here = 0  # opens without a request to the leader

    # --- opening and closing -----------------------------------------------------------------------------------------

    def made(self, inode: m.Inode, flags: int) -> tuple[m.Inode, int, Caching]:
        """Open a new file, which the leader counts as open here, or will when the file is committed."""
        self._attributes.seen(inode)
        file = self._file_table.file(inode)
        file.refresh(inode, b"")
        file.opener.users |= {inode.uid}
        self._handles.hold(file.ino)
        self._attributes.watch_unless_leased(inode)
        self.fresh.add(file.ino)
        return inode, self._add(file, flags, keep=False), _caching(flags, keep=False)

    async def open(self, who: m.Credentials, ino: InodeId, flags: int) -> tuple[int, Caching]:
        """Open an existing file. Returns the handle, and what the kernel may cache."""
        if is_shown(ino) and flags & (os.O_ACCMODE | os.O_TRUNC):
            raise PosixError(errno.EROFS, "a snapshot cannot be changed")
        # Before the request to the leader: otherwise the last close of another handle could be reported after this
        # open, and the leader would count the file as closed.
        self._handles.hold(ino)
        self._opening[ino] += 1
        try:
            self.native.missed(ino)
            # Without steps the client does not know how its ids are mapped, and so who may write.
            may_know = self._session.takes_steps or flags & os.O_ACCMODE == os.O_RDONLY
            only_appends = flags & (os.O_ACCMODE | os.O_APPEND | os.O_TRUNC) == os.O_WRONLY | os.O_APPEND
            is_contended = ino in self._metadata.contended or ino in self._cache.shared.leased
            needs_bytes = not (only_appends and is_contended)  # else the leader finds the end
            wants_pages = needs_bytes and flags & (os.O_ACCMODE | os.O_TRUNC) != os.O_WRONLY | os.O_TRUNC
            is_pageless = self._changing.opening(ino, wants_pages=wants_pages)
            if flags & os.O_ACCMODE != os.O_WRONLY:
                await self.writes.before_reader(ino)
            inode, inline = self._open_here(who, ino, flags, needs_bytes=needs_bytes) if may_know else None, None
            is_scanned = inode is None and flags & os.O_ACCMODE != os.O_WRONLY and self._scans.missed(ino)
            if inode is None and not flags & (os.O_ACCMODE | os.O_TRUNC):
                inode = await self._open_missed(who, ino, flags, is_scanned=is_scanned)
            if inode is None:
                inode, inline = await self._ask_open(who, ino, flags & os.O_ACCMODE)
            file = self._file_table.file(inode)
            if inode.is_sealed and flags & os.O_ACCMODE != os.O_RDONLY:
                raise PosixError(errno.EPERM, "the file is sealed")
            if flags & os.O_ACCMODE != os.O_RDONLY:
                file.opener.uid, file.opener.users = who.uid, file.opener.users | {who.uid}
            is_open = self._handles.holders(ino) > self._opening[ino]
            keep = not (is_pageless or file.is_mixed) and (ino in self.fresh or self._pages.still_good(inode))
            if is_open:
                self._attributes.seen(inode)
            file.refresh(inode, inline)
            self._changing.opened(inode)
            if flags & os.O_TRUNC:
                await self._truncate(who, file, flags)
                keep = False
                self._changing.before_attributes(ino)
            else:
                keep = await self._prepare_pages(file, flags, keep=keep, is_open=is_open)
            if not keep and not is_open:
                file.pages_dropped()
        except BaseException:
            self.unhold(ino, None)
            raise
        finally:
            self._opening[ino] -= 1
            if not self._opening[ino]:
                del self._opening[ino]
        self._attributes.watch_unless_leased(self._attributes.seen(inode))
        if inode.watched_ns:
            self._note_use(ino, inode)
        if keep:
            self.fresh.add(ino)
        return self._add(file, flags, keep=keep), _caching(flags, keep=keep)

    def _note_use(self, ino: InodeId, known: m.Inode | None) -> None:
        if (times := self._attributes.access_times) is not None:
            times.uses.add_unless_unwatched(ino, known)

    async def _prepare_pages(self, file: FileData, flags: int, *, keep: bool, is_open: bool) -> bool:
        """Bring the kernel up to date for a new handle, and return whether it may keep its pages.

        If the pages can be mapped for writing from now on, their extents must be known (`fs/meta/given_pages.py`).
        """
        if flags & os.O_ACCMODE == os.O_RDONLY and file.has_uncommitted_hole:
            await file.flush(durable=False)  # SEEK_HOLE would, and `tar` fails if the ctime moves while it reads
        ino, mappings, before = file.ino, self._handles.mappings, file.foreign_changes
        is_recorded = flags & os.O_ACCMODE == os.O_RDWR and mappings.is_recording
        if is_recorded:
            mappings.forget_offered(file)
        if keep and is_recorded and ino not in self._given:
            keep = file.committed_inode.extents <= RECORDED_EXTENTS_MAX
            if keep:
                # failpoint: open_without_extents
                with suppress(LayoutConflict):  # then they are not known below
                    await file.committed.extents(0, file.size_bytes)
            keep = keep and file.foreign_changes == before
        if not keep and not is_open:
            self._changing.extend_at_open(ino, file.size_bytes)
        if is_open or ino in self._changing.inodes:
            await self._attributes.update_kernel(ino, is_for_read=True)
        if is_recorded:
            mappings.forget_offered(file)
        if keep and is_recorded and ino not in self._given:  # the extents may have been invalidated meanwhile
            end = min(file.size_bytes, file.committed_inode.size_bytes)
            keep = file.foreign_changes == before and (not end or file.committed.known(0, end) is not None)
        return keep and not file.is_mixed

    async def _truncate(self, who: m.Credentials, file: FileData, flags: int) -> None:
        """Empty a file for O_TRUNC. For a small file that waits for the commit of its new bytes, if there are any."""
        ino, inode, session = file.ino, file.committed_inode, self._session
        self._file_table.fence.check_call()
        self._pending.forget_loss(ino)
        if flags & os.O_ACCMODE and not flags & (os.O_APPEND | os.O_DSYNC) and self._pending.sizes.resize(file, 0):
            return  # no committed byte is cut off
        is_small = inode.storage is m.Storage.INLINE or (
            self._defers(Deferred.SMALL_CHANGES) and inode.size_bytes <= CLOSED_BYTES_MAX
        )
        may_wait = session.takes_steps and is_small
        may_wait = may_wait and flags & os.O_ACCMODE != os.O_RDONLY and not flags & (os.O_APPEND | os.O_DSYNC)
        may_wait = may_wait and not session.room.is_store_full  # it refuses to change what a snapshot has
        if may_wait:
            await self._pending.before_overwrite(inode)
        known = self._metadata.known(ino) if may_wait and self._metadata.has_write_lease(ino) else None
        is_plain = known is not None and not (known.mode & _SET_ID or known.xattr_bytes or known.is_sealed)
        may_wait = is_plain and self._handles.holders(ino) == 1
        if known is not None and may_wait and ino not in self._pending:
            file.refresh(known)
            self._handles.invalidator.invalidate((ino,))
            self._pending.written(ino)
        else:
            may_wait = False
        with file.kept.paused():
            await self._pending.ranges.give_up(ino)
            self._file_table.fence.check_call()
            await file.setattr(m.SetAttr(who, ino, size_bytes=0, by_handle=True), may_wait=may_wait)
        self._metadata.offer_bare(ino)  # the kernel asks before the first write

    def _open_here(self, who: m.Credentials, ino: InodeId, flags: int, *, needs_bytes: bool = True) -> m.Inode | None:
        """Open a file without a request, and return its inode; None unless all that OPEN returns is leased here.

        The leader need not know of the open: before the inode's last name is removed it recalls all leases on the
        inode, and the mount then reports that it is open.

        The kernel has checked the permission, with leased attributes and access control lists, but without the grants.
        """
        inode = self._metadata.known(ino) or (None if needs_bytes else self._attributes.last_shown(ino))
        access = flags & os.O_ACCMODE
        if inode is None or not self._session.ids.may_open(who, inode, access != os.O_WRONLY, access != os.O_RDONLY):
            return None
        if ino in self._handles.unlinking or (needs_bytes and not self._has_bytes(inode, reads=access != os.O_WRONLY)):
            return None
        taken_back = self._releases.take_back(ino)
        if taken_back is None:
            return None
        if taken_back:
            self._handles.registered.add(ino)
        self.opens_here += 1
        return inode

    async def _open_missed(self, who: m.Credentials, ino: InodeId, flags: int, *, is_scanned: bool) -> m.Inode | None:
        """As :meth:`_open_here`, for a reader of a file whose content is unknown. OPEN would bring no extents, so a
        file that has some does without it."""
        if is_scanned:
            await self._scans.fetch_alone(ino)
            if (inode := self._open_here(who, ino, flags)) is not None:
                return inode
        known = self._metadata.known(ino)
        return self._open_here(who, ino, flags, needs_bytes=False) if known is not None and known.extents else None

    def _has_bytes(self, inode: m.Inode, *, reads: bool = True) -> bool:
        """Whether everything else is known that an open would fetch. A reader misses even an empty file, which may
        start the prefetch of its directory."""
        fetched = self._scans.take(inode)  # in any case: only a FileData notices that a chunk has moved
        table = self._file_table
        file = table.file(inode) if inode.ino in table.written.chunks else table.find(inode.ino)
        if (file is not None and file.is_complete(inode)) or table.written.get(inode) is not None:
            return True
        if fetched is None and not (reads or inode.size_bytes):
            fetched = FetchedFile(inode, b"", ())
        if fetched is None or not inode.is_file:
            return False
        table.file(inode).fetched(inode, fetched.data, fetched.extents)
        return True

    async def _ask_open(self, who: m.Credentials, ino: InodeId, access: int) -> tuple[m.Inode, Buffer]:
        """Open the file at the leader. Returns the inode, and the bytes of a small file."""
        await self._releases.settle(ino)
        request = m.Open(who, self._metadata.session, ino, access != os.O_WRONLY, access != os.O_RDONLY)
        reply = await self._metadata.open(request)
        self._handles.registered.add(ino)
        return reply.body.inode, reply.payload

    @asynccontextmanager
    async def unlinked_here(self, who: m.Credentials, parent: InodeId, name: bytes) -> AsyncIterator[None]:
        """Enclose the removal of a name: if its inode is open here, report that to the leader first.

        The leader would not learn it otherwise, since it recalls nothing from the session that sends the mutation.
        """
        found = await self._metadata.lookup(who, parent, name) if self._handles.has_unregistered() else None
        ino = self._cache.name(parent, name) if found is None else found.ino  # a shared directory caches few names
        if not isinstance(ino, int):
            yield  # it is checked afterwards; the leader does not remove the inode so soon
            return
        self._handles.unlinking[ino] += 1
        try:
            await self.report_open(ino)
            yield
        finally:
            self._handles.unlinking[ino] -= 1
            if not self._handles.unlinking[ino]:
                del self._handles.unlinking[ino]

    async def register(self, ino: InodeId) -> None:
        """Make sure that the leader counts the inode as open here, if it is."""
        await self._releases.settle(ino)
        await self.report_open(ino)

    async def report_open(self, ino: InodeId) -> None:
        """Report to the leader that the inode is open here, if it is and the leader does not know."""
        if self._handles.holders(ino) and ino not in self._handles.registered:
            session = self._metadata.session
            await self._metadata.open(m.Open(m.ROOT_CREDENTIALS, session, ino, read=True, write=False, check=False))
            self._handles.registered.add(ino)

    def _add(self, file: FileData, flags: int, *, keep: bool) -> int:
        """Make a handle for the file, and return its number."""
        if flags & os.O_ACCMODE != os.O_RDONLY:
            self._changing.expect_writes(file.ino)
        handle = FileHandle.opened(file, flags, self._pending.losses)
        handle.has_pages = keep
        return self._handles.add_file(handle)

    def has_handle(self, number: int) -> bool:
        return self._handles.has(number)

    async def adopt(self, number: int, ino: InodeId) -> FileData:
        """Take over a handle that the native extension has opened, because something is to be done with it. Returns the
        current data of the file."""
        self._handles.invalidator.opens(ino)
        inode = self._attributes.newest(await self._attributes.getattr(ino))
        if not self._handles.has(number) and self._metadata.known(ino) is not None and not self._has_bytes(inode):
            self._scans.missed(ino, is_open=True)
        file = self._file_table.file(inode)
        if not self._handles.has(number) or self._handles.file(number).file is not file:
            self._handles.adopt(number, FileHandle.opened(file, os.O_RDONLY, self._pending.losses))
        return file

    def size_bytes(self, number: int) -> int:
        """The size of the handle's file, as last known here."""
        return self._handles.file(number).file.size_bytes

    async def read(self, number: int, offset_bytes: int, size_bytes: int, *, fills_pages: bool = False) -> Buffer:
        """Read through a handle. Without a lease the attributes are fetched first, so that others' writes show.

        ``fills_pages``: the kernel puts the result into its page cache.
        """
        handle = self._handles.file(number)
        if not handle.read and not handle.write:
            raise PosixError(errno.EBADF)
        handle.check_locks()
        file, ino = handle.file, handle.file.ino
        self.fresh.add(ino)
        if ino in self._changing.inodes or self._metadata.known(ino) is None:
            self._attributes.watch_unless_leased(await self._attributes.getattr(ino))
            self._changing.filling(ino, is_leased=self._metadata.known(ino) is not None)
        self._changing.reading(ino, offset_bytes, offset_bytes + size_bytes)
        writes, foreign_changes = self._changing.writes(ino), file.foreign_changes
        found = await file.read(offset_bytes, size_bytes)
        data = with_writes(offset_bytes, found, writes + self._changing.writes(ino)) if fills_pages else found
        if fills_pages and (given := self._given.get(ino)) is not None:
            given.note_read(offset_bytes, offset_bytes + size_bytes, data, foreign_changes if data is found else None)
        if ino in self._changing.inodes:
            await self._changing.before_read_reply(ino)
        return data

    async def write(self, number: int, offset_bytes: int, data: Buffer) -> int:
        """Write through a handle: see :meth:`FileWrites.write`."""
        return await self.writes.write(number, offset_bytes, data)

    def has_changed(self, number: int) -> bool:
        """Whether a close of the handle may have something to commit: it is for writing, or has created its file."""
        if not self._handles.has(number):
            return False
        return (handle := self._handles.file(number)).write or self._pending.closing.is_only_created(handle.file)

    def is_only_truncated(self, number: int) -> bool:
        return self._pending.closing.is_only_truncated(self._handles.file(number).file)

    async def flush(self, number: int, *, may_queue: bool = True, is_last: bool = False) -> None:
        """Handle close(2) of any descriptor: commit what was written, or queue it. Raises the error of the writes."""
        if number >= OPENED_NATIVELY and not self._handles.has(number):
            return  # nothing was done with the handle
        handle = self._handles.file(number)
        if handle.write:  # the writers get the errors of their writes
            was_closed, handle.was_closed = handle.was_closed, True
            await self._pending.closing.close(handle.file, may_queue=may_queue, is_last=is_last)
            handle.check_locks()
            if handle.refusal:
                self.writes.refused.report(handle, is_heeded=not was_closed)
        elif self._pending.closing.is_only_created(handle.file):
            await self._pending.closing.close(handle.file, may_queue=may_queue)

    async def fsync(self, number: int) -> None:
        """Make durable what any client has written to the file, and this mount's earlier changes, as fsync(2) must."""
        handle = self._handles.file(number)
        # failpoint: fsync_begins
        self._pending.make_step(handle.file)
        await self._pending.commit(handle.file, durable=True)
        if handle.refusal or handle.file.ino in self._handles.unreported:
            self.writes.refused.report(handle)
        await self._pending.sync(handle, handle.file.ino)
        # Other clients commit before the leader shows the attributes. A commit waits only for ranges that it overlaps.
        # failpoint: fsync_other_writers
        if not self._pending.is_leased(handle.file.ino):
            await self._attributes.getattr(handle.file.ino)
        handle.check_locks()

    async def release(self, number: int, ino: InodeId | None = None) -> None:
        """End a handle that the kernel has released. ``ino`` is needed if the native extension has opened it."""
        if number >= OPENED_NATIVELY and not self._handles.has(number):
            assert ino is not None
            self.unhold(ino, self._file_table.find(ino))  # nothing was done with the handle
        else:
            if (fenced := self._handles.mappings.fenced.get(number)) is not None:
                await self._changing.kernel.wait_for_pages(fenced)  # the pages with the handle's refused stores
            if (handle := self._handles.pop_file(number)).refusal:
                self.writes.refused.released(handle)
            await self._pending.closing.release(handle.file)

    def unhold(self, ino: InodeId, file: FileData | None) -> None:
        """Stop counting one handle as open. After the last one, clean up, and report the close to the leader.

        ``file`` is None if the open has failed.
        """
        if not self._handles.unhold(ino):
            return
        if self._session.use_ms:
            self._note_use(ino, self._cache.inode(ino) if file is None else file.committed_inode)
        self.fresh.discard(ino)
        self._file_table.closed(ino)
        is_outdated = self._changing.closed(ino) | self.writes.closed(ino)
        if not (is_kept := self._pending.forget(ino)):
            self._metadata.closed(ino)
        is_removed = file is not None and not file.committed_inode.nlink
        if is_removed:
            self.forget_removed(ino)
        elif file is not None:
            file.closed()
            if file.is_mixed or is_outdated:
                self._pages.spoiled(ino)
            else:
                # The kernel wrote what this mount committed, so it knows that size.
                self._pages.valid_at(ino, file.committed_inode.data_version)
        elif (kept := self._file_table.find(ino)) is not None:
            kept.closed()
        if is_kept:
            self._handles.registered.discard(ino)
            self.native.released((ino,))
        elif ino in self._handles.registered:
            self._handles.registered.remove(ino)
            self._releases.add(ino)
        elif not is_removed:
            self.native.offer(ino)

    def removed(self, inode: m.Inode) -> None:
        """Drop what is kept of an inode if the name that this mount has removed was its last, and it is not open."""
        if inode.is_dir and not inode.nlink:
            self._cache.drop(directories=(inode.ino,))
        elif not inode.nlink and not self._handles.holders(inode.ino):
            self.forget_removed(inode.ino)

    def forget_removed(self, *inos: InodeId) -> None:
        """Drop what is kept of files that are not open, and cannot be opened again."""
        for ino in inos:
            self._file_table.removed(ino)
            self._scans.removed(ino)
            self._pages.spoiled(ino)

    # --- for locks ---------------------------------------------------------------------------------------------------

    def check_locks(self, number: int) -> None:
        """Raise PosixError(EIO) for a handle that a lost lock has fenced: see :meth:`OpenHandles.lose`."""
        self._handles.file(number).check_locks()

    async def commit(self, ino: InodeId) -> None:
        """Commit what this mount has written to the file."""
        file = self._file_table.find(ino)
        if file is not None:
            await self._pending.commit(file, durable=False)

    async def commit_written(self, ino: InodeId) -> None:
        """As :meth:`commit`, but an empty pending file stays pending."""
        if self._file_table.is_dirty(ino):
            await self.commit(ino)

    async def commit_closed(self) -> None:
        """Wait for the commits that closes have not waited for. After a failure the files keep their write leases,
        so that their readers wait."""
        try:
            await self._pending.commit_written()
        except ShoalError as error:
            log.warning("a lock is released before earlier closes are committed: %s", error)

    async def revalidate(self, lock: m.Lock) -> None:
        """Bring the kernel's pages up to date, also mapped ones, after a lock was granted.

        That cannot be cancelled, since the program has the lock already.
        """
        ino, inode = lock.ino, self._session.locks.take_inode(lock)
        if not (inode or ino in self._changing.inodes or self._changing.is_dropping(ino)) and self._metadata.known(ino):
            return
        with trio.CancelScope(shield=True):
            if inode is None:
                await self._attributes.stat(ino, is_for_read=True)
            else:
                self._attributes.seen(inode)
                await self._attributes.update_kernel(ino, is_for_read=True)
