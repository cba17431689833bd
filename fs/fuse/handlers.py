"""Operations: the FUSE handlers, where the kernel's requests enter Python.

A handler unpacks its request, calls the :class:`~shoalfs.fs.vfs.vfs.Vfs`, and packs the reply with the time for which
the kernel may cache it. What a call means is decided there, not here. Every failure becomes an errno for the kernel
(`fs/base/request_errors.py`): an exception that reached pyfuse3 would end the mount.

The native extension answers the most frequent requests before they get here (docs/internals/native.md). Requests that
pyfuse3 has no method for are in `fs/fuse/raw_handlers.py`. docs/internals/tour.md follows a file from here to the disk.
"""

import errno
import functools
import os
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate

import trio

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import TIME_NS_MAX, TIME_NS_MIN
from shoalfs.fs.base.request_errors import errno_of
from shoalfs.fs.base.root import Root
from shoalfs.fs.base.thread_state import may_have_open
from shoalfs.fs.fuse.binding import loader, pyfuse3
from shoalfs.fs.fuse.bursts import Bursts
from shoalfs.fs.fuse.cleared_tails import ClearedTails
from shoalfs.fs.fuse.credentials import CredentialsCache, overrides_permissions
from shoalfs.fs.fuse.exact_stats import ExactStats
from shoalfs.fs.fuse.kernel_cache import KernelCache
from shoalfs.fs.fuse.page_helper import TOUCH_ATIME_NS
from shoalfs.fs.fuse.readdirplus import Timeouts
from shoalfs.fs.fuse.refused_writes import RefusedWrites
from shoalfs.fs.fuse.user_reports import UserReports
from shoalfs.fs.fuse.written_pages import WrittenPages
from shoalfs.fs.meta.open_handles import OPENED_NATIVELY
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.vfs.attributes import has_claims
from shoalfs.fs.vfs.file_locks import FileLocks
from shoalfs.fs.vfs.mapped_pages import MappedPages
from shoalfs.fs.vfs.open_files import Caching
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.host import mount_attributes, trash_attribute
from shoalfs.mds.messages import NOW, Credentials, Inode, SetAttr

_LONG_WRITE_BYTES = 256 << 10
_MOVED_S = 4.0  # how long a rename waits for a thread that has yet to install the old name
_PROC_S = 0.2
_DOTS = (b".", b"..")

_NEED_CAPABILITIES = trash_attribute.PREFIX, mount_attributes.JOB_QUOTA  # attributes whose reading changes something


def _handler[**P, T](
    function: Callable[Concatenate[Operations, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Operations, P], Coroutine[Any, Any, T]]:
    """Wrap a handler so that each failure becomes an errno, and only its own request fails.

    That includes the cancellation at the end of the mount: programs, and threads that wait for a page, need an answer.
    """

    @functools.wraps(function)
    async def handle(self: Operations, /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return await function(self, *args, **kwargs)
        except Exception as error:
            raise pyfuse3.FUSEError(errno_of(function.__name__, args[0] if args else "", error)) from None
        except trio.Cancelled:  # pyfuse3 makes the worker wait next, which cancels it again
            raise pyfuse3.FUSEError(errno.EIO) from None

    return handle


def _file_info(number: int, caching: Caching) -> pyfuse3.FileInfo:
    return pyfuse3.FileInfo(fh=number, keep_cache=caching.keep, direct_io=caching.direct)


def _current() -> tuple[int, int, int, bytes, int]:
    """Return the current request, with the fields that pyfuse3 does not provide.

    Call it before the handler's first await: afterwards the current request is another one.
    """
    current = loader.shim.current()
    assert current is not None, "the request has bypassed the native extension"
    return current


async def _has_closed(thread: int, ino: InodeId) -> bool:
    """Whether a FLUSH is of the thread's last descriptor of the file. The kernel does not say."""
    with trio.move_on_after(_PROC_S):
        return not await may_have_open(thread, ino)
    return True  # /proc may be waiting for an execve(2), which waits for this close


def _time(time_ns: int, *, now: bool) -> int:
    """Return the nearest time that the metadata service can store, or NOW for the leader's present time."""
    return NOW if now else min(max(time_ns, TIME_NS_MIN), TIME_NS_MAX)


class Operations(pyfuse3.Operations):
    """The handlers of one mount: one method for each FUSE request."""

    supports_dot_lookup = True
    enable_writeback_cache = False  # the kernel would control size and mtime
    enable_acl = True

    def __init__(
        self,
        vfs: Vfs,
        locks: FileLocks,
        credentials: CredentialsCache,
        kernel: KernelCache,
        root: Root,
        timeouts: Timeouts,
        mapped: MappedPages,
        written: WrittenPages,
        *,
        always: int = 0,
        reports: UserReports | None = None,
        bursts: Bursts | None = None,
    ) -> None:
        """Bind the handlers to a mount's parts. Every file is opened with the flags in ``always``."""
        super().__init__()
        self._reading = kernel.reading
        self._always = always
        self._reports = reports
        self._bursts = bursts or Bursts()
        self.begun = trio.Event()  # the kernel has sent INIT
        self.init_body = b""  # the body of INIT
        self._kernel = kernel
        self._ino = self.inode_of = root.to_inode
        self._node = root.node
        self._mapped = mapped
        self._written = written
        self._tails = ClearedTails(vfs.files.writes.core, kernel)
        self.refused = RefusedWrites(vfs.files.writes.core, kernel, vfs.attributes)
        self._exact = ExactStats(vfs.files.writes.core, kernel)
        self._vfs = vfs
        self._locks = locks
        self._credentials = credentials
        self._process = credentials.processes.of
        self._timeouts = timeouts

    def init(self) -> None:
        """Keep the body of the kernel's INIT, and let the mount go on."""
        if (current := loader.shim.current()) is not None:  # otherwise the mount ends
            self.init_body = current[3]
        self.begun.set()

    # --- packing -----------------------------------------------------------------------------------------------------

    async def _who(self, ctx: pyfuse3.RequestContext) -> Credentials:
        """Return the credentials of the calling process, with its supplementary groups."""
        caller = ctx.pid, ctx.uid, ctx.gid
        return self._credentials.cached(*caller) or await self._credentials.of(*caller)

    def _packed(
        self, ctx: pyfuse3.RequestContext, inode: Inode, entry_s: float, attr_s: float, *, is_new: bool = False
    ) -> pyfuse3.EntryAttributes:
        """Convert an inode for the kernel, which may cache its name for ``entry_s`` and the rest for ``attr_s``."""
        attributes = pyfuse3.EntryAttributes()
        attributes.st_ino = inode.ino
        attributes.entry_timeout = entry_s
        attributes.attr_timeout = min(attr_s, self._timeouts.attr_s)
        attributes.st_mode = inode.mode
        attributes.st_nlink = inode.nlink
        attributes.st_uid = self._vfs.outsiders.shown(inode, ctx.uid, is_new=is_new).uid
        attributes.st_gid = inode.gid
        attributes.st_rdev = inode.rdev
        attributes.st_size = inode.size_bytes
        attributes.st_blksize = wire.BLOCK_SIZE_BYTES
        attributes.st_blocks = -(-inode.used_bytes // wire.SECTOR_BYTES)
        attributes.st_atime_ns = inode.atime_ns
        attributes.st_mtime_ns = inode.mtime_ns
        attributes.st_ctime_ns = inode.ctime_ns
        attributes.st_birthtime_ns = inode.btime_ns
        return attributes

    def _pack_entry(
        self, ctx: pyfuse3.RequestContext, parent: int, name: bytes, inode: Inode, *, is_new: bool = False
    ) -> pyfuse3.EntryAttributes:
        """Pack a reply that gives the kernel a name with its inode, and record that this reply is in flight."""
        seen, left_s = self._vfs.attributes.for_kernel(inode)
        if not self._vfs.replies.sent(ctx.pid, (inode.ino,), is_unconditional=is_new, size_bytes=seen.size_bytes):
            self._vfs.repeats.attributes(seen)  # for the GETATTR that follows
            left_s = 0.0
        is_created = is_new and (seen.nlink == 1 or seen.is_dir)  # not linked
        return self._packed(ctx, seen, self._entry_timeout(parent, name, seen), left_s, is_new=is_created)

    def _pack_new_entry(
        self, ctx: pyfuse3.RequestContext, parent: int, name: bytes, inode: Inode
    ) -> pyfuse3.EntryAttributes:
        """Pack the reply to a call that has added a name, and invalidate the directory's attributes."""
        self._vfs.changed(self._ino(parent))
        return self._pack_entry(ctx, parent, name, inode, is_new=True)

    def _entry_timeout(self, parent: int, name: bytes, seen: Inode | None) -> float:
        """Return how long the kernel may cache that the name leads to ``seen``; for None, that it does not exist."""
        directory = self._ino(parent)
        if seen is not None:
            self._vfs.repeats.single(directory, name, seen)
        if not self._kernel.keeps_names:
            self._vfs.repeats.name(directory, name, seen)
            return 0.0
        ino = None if seen is None else seen.ino
        return min(self._timeouts.entry_s, self._vfs.attributes.name_left_s(directory, name, ino))

    def _absent(self, parent: int, name: bytes) -> pyfuse3.EntryAttributes:
        """Pack a negative entry: the kernel may cache that the name does not exist."""
        attributes = pyfuse3.EntryAttributes()
        attributes.st_ino = 0
        attributes.entry_timeout = self._entry_timeout(parent, name, None)
        return attributes

    # --- names -------------------------------------------------------------------------------------------------------

    @_handler
    async def lookup(self, parent: int, name: bytes, ctx: pyfuse3.RequestContext) -> pyfuse3.EntryAttributes:
        """Resolve one name of a path, for any call that takes a path."""
        if name in _DOTS:
            return await self._by_handle(ctx, self._ino(parent), name)
        if name.startswith(trash_attribute.RENEWAL):
            return await self._renewed(ctx, self._ino(parent), name)
        inode = await self._vfs.lookup_or_none(await self._who(ctx), self._ino(parent), name)
        if inode is None:
            return self._absent(parent, name)
        attributes = self._pack_entry(ctx, parent, name, inode)
        if inode.is_dir and self._kernel.keeps_names:  # a mkdir looks even a cached name up, as in os.makedirs()
            self._vfs.repeats.name(self._ino(parent), name, inode)
        if (expiring := self._vfs.replies.names).timeout_s:
            left_s = self._vfs.attributes.name_left_s(self._ino(parent), name, inode.ino)
            attributes.entry_timeout = expiring.grant(ctx.pid, self._ino(parent), [name], left_s)
        return attributes

    async def _renewed(self, ctx: pyfuse3.RequestContext, parent: InodeId, name: bytes) -> pyfuse3.EntryAttributes:
        """Make the kernel discard its inode for a restored directory (fuse_iget() in Linux's fs/fuse/inode.c)."""
        inode = await self._vfs.trash.to_renew(await self._who(ctx), parent, name)
        attributes = self._packed(ctx, inode, 0.0, 0.0)
        attributes.generation = 1
        return attributes

    async def _by_handle(self, ctx: pyfuse3.RequestContext, ino: InodeId, name: bytes) -> pyfuse3.EntryAttributes:
        """Look up "." or "..", which the kernel does for a handle of name_to_handle_at(2), as NFS servers use.

        It does so if the handle is of another mount, or it has forgotten the file; programs never do. It follows ".."
        up to the root, which must have the kernel's number of the root.
        """
        inode = await (self._vfs.attributes.by_handle(ino) if name == b"." else self._vfs.parent_of(ino))
        if not inode.nlink:
            raise PosixError(errno.ESTALE)
        attributes = self._packed(ctx, self._vfs.attributes.for_kernel(inode)[0], 0.0, 0.0)
        attributes.st_ino = self._node(inode.ino)  # not cacheable: programs may see another number
        return attributes

    @_handler
    async def getattr(self, inode: int, ctx: pyfuse3.RequestContext) -> pyfuse3.EntryAttributes:
        """Answer stat(2), and the kernel's own check of the attributes before it reads or checks a permission."""
        is_for_read = wire.is_of_a_handle(_current()[3])
        if self._vfs.still.opened:
            await self._vfs.still.before_stat(self._ino(inode), ctx.pid)
        found = await self._vfs.attributes.stat(self._ino(inode), is_for_read=is_for_read, thread=ctx.pid)
        if has_claims(found) and await self._exact.is_due(ctx.pid, found.ino):
            found = await self._vfs.attributes.settled(found)
            self._exact.waited(ctx.pid, found.ino)
        self._vfs.files.native.missed(found.ino)
        seen, left_s = self._vfs.attributes.for_kernel(found, ctx.pid)
        if not self._kernel.keeps_names:
            self._vfs.repeats.attributes(seen)
        return self._packed(ctx, seen, 0.0, left_s)

    @_handler
    async def setattr(
        self,
        inode: int,
        attr: pyfuse3.EntryAttributes,
        fields: pyfuse3.SetattrFields,
        fh: int | None,
        ctx: pyfuse3.RequestContext,
    ) -> pyfuse3.EntryAttributes:
        """Change the mode, owner, size or times, as for chmod(2), chown(2), truncate(2) and utimensat(2)."""
        if fields.update_atime and attr.st_atime_ns == TOUCH_ATIME_NS:
            return self._packed(ctx, self._written.answer(self._ino(inode)), 0.0, 0.0)
        atime_now, mtime_now = wire.present_times(_current()[3])
        request = SetAttr(
            who=await self._who(ctx),
            ino=self._ino(inode),
            mode=attr.st_mode & 0o7777 if fields.update_mode else None,
            uid=attr.st_uid if fields.update_uid else None,
            gid=attr.st_gid if fields.update_gid else None,
            size_bytes=attr.st_size if fields.update_size else None,
            atime_ns=_time(attr.st_atime_ns, now=atime_now) if fields.update_atime else None,
            mtime_ns=_time(attr.st_mtime_ns, now=mtime_now) if fields.update_mtime else None,
            by_handle=fh is not None,
        )
        changed = await self._set_attributes(request, fh, ctx.pid)
        if fh is None or not fields.update_size:  # ftruncate(2) counts as a write
            await self._bursts.changed(ctx.pid, changed.ino)
        if not fields.update_size:  # during a truncation the kernel writes no dirty page back, so it cannot drop one
            await self._vfs.attributes.before_unconditional_reply(changed.ino)
        seen, left_s = self._vfs.attributes.for_kernel(changed)
        is_tracked = self._vfs.replies.sent(ctx.pid, (changed.ino,), is_unconditional=True, size_bytes=seen.size_bytes)
        return self._packed(ctx, seen, 0.0, left_s if is_tracked else 0.0)

    async def _set_attributes(self, request: SetAttr, fh: int | None, thread: int) -> Inode:
        if request.size_bytes is None:
            return await self._vfs.attributes.setattr(request)
        # failpoint: ignore_rollback
        kept = None if fh is None else await self.refused.ignore_rollback(request.ino, fh, request.size_bytes, thread)
        self._tails.truncating(request.ino, request.size_bytes)
        changed = kept or await self._vfs.attributes.setattr(request, fh)
        self._tails.truncated(request.ino, changed.size_bytes)
        return changed

    @_handler
    async def readlink(self, inode: int, ctx: pyfuse3.RequestContext) -> bytes:
        return await self._vfs.readlink(self._ino(inode))

    @_handler
    async def mknod(
        self, parent: int, name: bytes, mode: int, rdev: int, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        inode = await self._vfs.mknod(await self._who(ctx), self._ino(parent), name, mode, rdev, umask=ctx.umask)
        return self._pack_new_entry(ctx, parent, name, inode)

    @_handler
    async def mkdir(self, parent: int, name: bytes, mode: int, ctx: pyfuse3.RequestContext) -> pyfuse3.EntryAttributes:
        inode = await self._vfs.mkdir(await self._who(ctx), self._ino(parent), name, mode & 0o7777, umask=ctx.umask)
        await self._bursts.changed(ctx.pid, self._ino(parent))
        return self._pack_new_entry(ctx, parent, name, inode)

    @_handler
    async def symlink(
        self, parent: int, name: bytes, target: bytes, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        inode = await self._vfs.symlink(await self._who(ctx), self._ino(parent), name, target)
        await self._bursts.changed(ctx.pid, self._ino(parent))
        return self._pack_new_entry(ctx, parent, name, inode)

    @_handler
    async def link(
        self, inode: int, new_parent: int, new_name: bytes, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        linked = await self._vfs.link(await self._who(ctx), self._ino(inode), self._ino(new_parent), new_name)
        await self._bursts.changed(ctx.pid, self._ino(new_parent))
        await self._vfs.attributes.before_unconditional_reply(linked.ino)
        attributes = self._pack_new_entry(ctx, new_parent, new_name, linked)
        attributes.attr_timeout = 0.0  # the kernel would cache the attributes even after a later change on this mount
        return attributes

    @_handler
    async def unlink(self, parent: int, name: bytes, ctx: pyfuse3.RequestContext) -> None:
        await self._vfs.unlink(await self._who(ctx), self._ino(parent), name, await self._process(ctx.pid))
        await self._bursts.changed(ctx.pid, self._ino(parent))
        self._vfs.changed(self._ino(parent))

    @_handler
    async def rmdir(self, parent: int, name: bytes, ctx: pyfuse3.RequestContext) -> None:
        await self._vfs.rmdir(await self._who(ctx), self._ino(parent), name, await self._process(ctx.pid))
        await self._bursts.changed(ctx.pid, self._ino(parent))
        self._vfs.changed(self._ino(parent))

    @_handler
    async def rename(
        self,
        parent_old: int,
        name_old: bytes,
        parent_new: int,
        name_new: bytes,
        flags: int,
        ctx: pyfuse3.RequestContext,
    ) -> None:
        """Rename, and see to it that the entry which the kernel moves does not outlast a lease."""
        old, new = (self._ino(parent_old), name_old), (self._ino(parent_new), name_new)
        moved = await self._vfs.rename(await self._who(ctx), *old, *new, flags)
        await self._bursts.changed(ctx.pid, new[0])
        if (expiring := self._vfs.replies.names).timeout_s:
            if flags & pyfuse3.RENAME_EXCHANGE:
                await expiring.wait_out([old, new], _MOVED_S, holds_lock=True)
            else:
                is_leased = bool(self._vfs.attributes.name_left_s(*new, moved)) or self._vfs.moved.covers(moved, new)
                await expiring.moved(ctx.pid, old, new, is_leased=is_leased, within_s=_MOVED_S)
        self._vfs.changed(*{old[0], new[0]})

    # --- files -------------------------------------------------------------------------------------------------------

    @_handler
    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, ctx: pyfuse3.RequestContext
    ) -> tuple[pyfuse3.FileInfo, pyfuse3.EntryAttributes]:
        """Create a file and open it: open(2) with O_CREAT, for a name that the kernel has not found."""
        inode, number, caching = await self._vfs.create(
            await self._who(ctx), self._ino(parent), name, mode & 0o7777, flags | self._always, umask=ctx.umask
        )
        return _file_info(number, caching), self._pack_new_entry(ctx, parent, name, inode)

    @_handler
    async def open(self, inode: int, flags: int, ctx: pyfuse3.RequestContext) -> pyfuse3.FileInfo:
        """Open an existing file, and tell the kernel whether its cached pages are still current."""
        ino = self._ino(inode)
        number, caching = await self._vfs.files.open(await self._who(ctx), ino, flags | self._always)
        self._vfs.attributes.opened(ino, flags, keeps_pages=caching.keep)
        self._mapped.note_cached(number)
        return _file_info(number, caching)

    async def _adopt(self, fh: int) -> None:
        """Take over the handle of the current request, if the native extension has opened it."""
        if fh >= OPENED_NATIVELY and not self._vfs.files.has_handle(fh):
            await self._vfs.files.adopt(fh, self._ino(_current()[2]))

    @_handler
    async def read(self, fh: int, off: int, size: int) -> Any:
        """Return bytes of a file, for the page cache or for a direct read."""
        current = _current()
        ino = self._ino(current[2])
        with self._reading(ino, off, size) as reading:
            await self._adopt(fh)
            self._mapped.note_cached(fh)
            before_bytes = min(size, self._vfs.files.size_bytes(fh) - off)
            fills_pages = wire.fills_pages(current[3])
            is_last_page = fills_pages and before_bytes < size and self._vfs.attributes.may_grow(ino)
            is_last_page = is_last_page and self._kernel.may_be_one_folio(off, size)
            reader = await self._kernel.last_pages.reader(current[4], ino) if is_last_page else None
            data = await self._vfs.files.read(fh, off, size, fills_pages=fills_pages)
            expected_bytes = max(wire.expected_bytes(current[3]), before_bytes if reading.is_late else 0)
            is_at_risk = self._kernel.may_ignore_short_reads(ino) and self._vfs.attributes.has_shrunk(ino)
            if is_at_risk and not self._kernel.may_be_retry(ino, off, size):
                expected_bytes = size
            if len(data) < expected_bytes and fills_pages:
                self._kernel.refuse_read(ino, off, off + size)
                raise PosixError(errno.ESTALE, "the file was shortened")  # see fs/fuse/reads_in_progress.py
            if fills_pages:
                self._tails.filled(ino, off + len(data))
            if not data:
                await reading.wait_turn()
            if reader is not None and len(data) < size:
                self._kernel.last_pages.sent(reader)
            if not fills_pages:
                await self._kernel.answer_direct_read(current[1], data)
            return data

    @_handler
    async def write(self, fh: int, off: int, buf: bytes) -> int:
        """Accept bytes of write(2), or pages of a mapping that the kernel writes back."""
        _, _, node, body, thread = _current()
        if (flags := wire.write_flags(body)) is None:
            return await self._tails.write_pages(fh, off, buf, functools.partial(self._mapped.write, fh, off))
        accept = functools.partial(self._vfs.files.writes.write, fh, off, buf, flags, wire.keeps_set_id(body))
        if wire.is_direct_write(body):
            count = await accept()
        else:
            count = await self._tails.write(fh, off, buf, accept, thread, appends=bool(flags & os.O_APPEND))
        if self._vfs.files.writes.are_committed(self._ino(node)):
            loader.shim.count_commit(node)
        if len(buf) >= _LONG_WRITE_BYTES:
            await trio.lowlevel.cancel_shielded_checkpoint()  # or quick writers starve the tasks that send their bytes
        return count

    @_handler
    async def flush(self, fh: int) -> None:
        """Handle close(2). The kernel sends FLUSH for each descriptor, and the program gets its error."""
        current = _current()
        try:
            if self._vfs.files.has_changed(fh):
                is_last = self._vfs.files.is_only_truncated(fh) and await _has_closed(current[4], self._ino(current[2]))
                await self._vfs.files.flush(fh, may_queue=self._bursts.has(current[4]), is_last=is_last)
                self._bursts.count(current[4])
            self._tails.check_repeated(fh)
            await self._written.keep(fh)
        finally:
            await self._locks.closed(self._ino(current[2]), wire.flush_owner(current[3]))

    @_handler
    async def fsync(self, fh: int, datasync: bool) -> None:
        """Handle fsync(2) and fdatasync(2), which do the same here."""
        await self._adopt(fh)
        self._tails.syncing(fh)
        await self._vfs.files.fsync(fh)
        self._tails.check_repeated(fh)

    @_handler
    async def release(self, fh: int) -> None:
        """End a handle whose last descriptor and mapping are gone. No program waits for this, or gets its error."""
        current = _current()
        ino = self._ino(current[2])
        with self._locks.closing(ino):
            await self._vfs.files.release(fh, ino)
            await self._locks.released(ino, fh, wire.flock_owner_released(current[3]))

    # --- directories -------------------------------------------------------------------------------------------------

    @_handler
    async def opendir(self, inode: int, ctx: pyfuse3.RequestContext) -> int:
        flags = wire.open_flags(_current()[3])
        return self._vfs.opendir(await self._who(ctx), self._ino(inode), flags, ctx.pid)

    @_handler
    async def releasedir(self, fh: int) -> None:
        self._vfs.releasedir(fh)

    @_handler
    async def fsyncdir(self, fh: int, datasync: bool) -> None:
        await self._vfs.fsyncdir(fh)

    # --- the rest ----------------------------------------------------------------------------------------------------

    @_handler
    async def access(self, inode: int, mode: int, ctx: pyfuse3.RequestContext) -> bool:
        return await self._vfs.access(await self._who(ctx), self._ino(inode), mode)

    @_handler
    async def getxattr(self, inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> bytes:
        who = await self._who(ctx)
        if self._reports and (value := await self._reports.get(who, self._ino(inode), name)) is not None:
            return value
        if not ctx.uid and name.startswith(_NEED_CAPABILITIES) and not await overrides_permissions(ctx.pid):
            raise PosixError(errno.EPERM)  # the kernel checks nothing here, and the leader allows root everything
        return await self._vfs.xattrs.get(who, self._ino(inode), name)

    @_handler
    async def removexattr(self, inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> None:
        await self._vfs.xattrs.remove(await self._who(ctx), self._ino(inode), name)
        self._vfs.changed(self._ino(inode))

    @_handler
    async def listxattr(self, inode: int, ctx: pyfuse3.RequestContext) -> tuple[bytes, ...]:
        return await self._vfs.xattrs.list(await self._who(ctx), self._ino(inode))
