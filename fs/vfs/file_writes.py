"""FileWrites: decides whether a write may stay in memory, and keeps the kernel's pages right.

A write is **kept**, and returns at once, if this mount has the file's write lease and a reservation of space for it.
Then no other client can read the file before the commit, and the commit cannot fail for lack of room. Any other write
is committed before it returns. :meth:`FileWrites._write_at` has this rule; appends and mapped pages are variants of it.
"""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.open_handles import FileHandle
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.fs.vfs.page_stores import PageStores, flush_own
from shoalfs.fs.vfs.refused_stores import RefusedStores
from shoalfs.mds import messages as m
from shoalfs.mds.client import permission
from shoalfs.transport.waiting import Lock

_SET_ID = stat.S_ISUID | stat.S_ISGID


def _note_writer(file: FileData, *, keeps_set_id: bool) -> None:
    """One commit has the bytes of several calls, and keeps the set-id bits only if each of them would."""
    file.opener.keeps_set_id = keeps_set_id and (file.opener.keeps_set_id or not file.is_dirty)


class FileWrites:
    """Carries out write(2) on open files. ``fresh`` is shared with :class:`~shoalfs.fs.vfs.open_files.OpenFiles`."""

    def __init__(self, core: Core, pending: PendingChanges, attributes: Attributes, fresh: set[InodeId]) -> None:
        self.core = core
        self._metadata = core.metadata
        self._handles = core.handles
        self._kernel = core.kernel
        self._changing = core.changing
        self._given = core.handles.mappings.given
        self._pending = pending
        self._attributes = attributes
        self._fresh = fresh
        self._file_table = core.files
        self._stores = PageStores(core, pending, attributes)
        self.refused = RefusedStores(core.handles, pending)
        # Open files that were written past the page cache while no other handle could read from it, with their size
        # before the last such write. Linux drops the outdated pages itself only since 6.6.
        self._bypassed_alone: dict[InodeId, int] = {}

    async def before_reader(self, ino: InodeId) -> None:
        """Drop the pages that a write has bypassed, because the file is being opened for reading.

        The new handle counts as open already.
        """
        if (before_bytes := self._bypassed_alone.pop(ino, None)) is not None:
            await self._changing.bypassed(ino, before_bytes)

    def closed(self, ino: InodeId) -> bool:
        """Forget a file whose last handle is gone. Returns whether the kernel may have pages that lack a write."""
        return self._bypassed_alone.pop(ino, None) is not None

    def are_committed(self, ino: InodeId) -> bool:
        """Whether all that this mount has written to the file is committed."""
        return not self._file_table.is_dirty(ino)

    async def write(
        self, number: int, offset_bytes: int, data: Buffer, flags: int | None = None, keeps_set_id: bool = False
    ) -> int:
        """Write ``data`` through a handle, and return its length.

        With O_APPEND it lands at the end that the file has at the commit, whatever offset the kernel gives. ``flags``
        are those of this call, since fcntl(2) and pwritev2(2) change them; None means those of the open.
        ``keeps_set_id``: the caller is privileged.
        """
        handle = self._handles.file(number)
        _note_writer(handle.file, keeps_set_id=keeps_set_id)
        appends = handle.append if flags is None else bool(flags & os.O_APPEND)
        is_sync = handle.sync or bool((flags or 0) & os.O_DSYNC)  # O_SYNC includes it
        is_cached = not (handle.append or handle.is_direct)
        if appends:
            # The kernel sends the parts of a large asynchronous or O_DIRECT write without waiting for replies. They
            # have to land in the order of their arrival.
            handle.appending = handle.appending or Lock()
            async with handle.appending:
                append = self._append_cached if is_cached else self._append_direct
                await append(handle, offset_bytes, data, is_sync=is_sync)
        elif is_cached:
            with self._changing.writing(handle.file.ino, offset_bytes, data):
                await self._before_write(handle, is_cached=True)
                await self._write_at(handle, offset_bytes, data, is_sync=is_sync, is_cached=True)
        else:
            await self._before_write(handle, is_cached=False)
            before_bytes = handle.file.size_bytes
            await self._write_at(handle, offset_bytes, data, is_sync=is_sync, is_cached=False)
            if not await self._bypassed(handle, before_bytes, offset_bytes, offset_bytes, len(data)):
                self._kernel.forget_pages(handle.file.ino)  # handles that are closed by now may have read some
        return len(data)

    async def _append_direct(self, handle: FileHandle, offset_bytes: int, data: Buffer, *, is_sync: bool) -> None:
        """Append bytes that have bypassed the page cache."""
        await self._before_write(handle, is_cached=False)
        before_bytes = handle.file.size_bytes
        landed = await self._append(handle, data, is_sync=is_sync)
        if not await self._bypassed(handle, before_bytes, offset_bytes, landed, len(data)) and handle.is_direct:
            self._kernel.forget_pages(handle.file.ino)

    async def _bypassed(
        self, handle: FileHandle, before_bytes: int, offset_bytes: int, landed: int, length_bytes: int
    ) -> bool:
        """Drop the file's pages after a WRITE that has bypassed them, if that is needed. Returns whether it was."""
        ino = handle.file.ino
        if (given := self._given.get(ino)) is not None:
            given.outdate(min(landed, before_bytes), landed + length_bytes)
        open_handles = self._handles.holders(ino) - self._pending.closing.released_handles(handle.file)
        if landed == offset_bytes and open_handles <= 1:
            if self._kernel.is_recent():
                return False
            if not (handle.append and handle.read):  # else it may be mapped
                self._bypassed_alone[ino] = before_bytes
                return False
        await self._changing.bypassed(ino, before_bytes)
        return True

    async def _append_cached(self, handle: FileHandle, offset_bytes: int, data: Buffer, *, is_sync: bool) -> None:
        """Append through a handle that got O_APPEND after its open.

        The kernel has put the bytes into its pages, at the size that it knows, which may be the wrong place.
        """
        ino, end_bytes = handle.file.ino, offset_bytes + len(data)
        await self._before_write(handle, is_cached=True)
        with self._handles.waiting_write(ino):
            landed = await self._append(handle, data, is_sync=is_sync)
        if (given := self._given.get(ino)) is not None:
            given.note_bytes(offset_bytes, data)  # also at a wrong place they are no stores of a mapping
            if landed != offset_bytes:
                given.outdate(min(landed, offset_bytes), max(landed + len(data), end_bytes))
        if landed == offset_bytes:
            await self._changing.written(ino, offset_bytes, end_bytes)
        else:
            await self._changing.bypassed(ino, offset_bytes, is_misplaced=True)

    async def write_pages(self, number: int, offset_bytes: int, pages: Buffer) -> int:
        """Accept mapped pages that the kernel writes back. They keep their offset, even if the handle has O_APPEND."""
        handle = self._handles.file(number)
        file, late = handle.file, self._pending.late
        # failpoint: order_mapped_stores
        late.add(file)  # on an older kernel munmap(2) has returned already
        try:
            await self._write_pages(handle, offset_bytes, pages)
        except ShoalError as error:
            if not self.refused.hold_back(handle, error):
                raise
        # failpoint: order_mapped_stores
        late.add(file)
        return len(pages)

    async def _write_pages(self, handle: FileHandle, offset_bytes: int, pages: Buffer) -> None:
        ino = handle.file.ino
        _note_writer(handle.file, keeps_set_id=True)
        with self._unless_fenced(ino), self._handles.waiting_write(ino):
            await self._before_write(handle, is_cached=True)
            await self._pending.credits.reserve(handle.file, offset_bytes + len(pages), len(pages))
            await self._stores.write(handle, self._given[ino], offset_bytes, pages)
            self._pending.written(ino)
            await self._changing.written(ino, offset_bytes, offset_bytes + len(pages))
            if handle.sync:
                await handle.file.flush(durable=True)

    @contextmanager
    def _unless_fenced(self, ino: InodeId) -> Iterator[None]:
        """Refuse a WRITE of pages while a fenced handle may have mapped the file.

        The kernel sends such a WRITE through any handle that has mapped the file. A refused page stays cached with its
        stores, and has to be dropped.
        """
        fenced = self._handles.mappings.fenced.values()
        try:
            if ino in fenced:
                raise PosixError(errno.EIO, "a program that had the file open when a lock was lost may have mapped it")
            yield
        finally:
            if ino in fenced:
                self._changing.recalled(ino, None)

    async def _before_write(self, handle: FileHandle, *, is_cached: bool) -> None:
        """Check that the handle may write, and clear the set-id bits. Raises PosixError."""
        if not handle.write:
            raise PosixError(errno.EBADF)
        if handle.file.committed_inode.is_sealed:
            raise PosixError(errno.EPERM, "the file is sealed")
        handle.check_locks()
        ino = handle.file.ino
        self._fresh.add(ino)
        if is_cached:
            self._changing.expect_writes(ino)  # the handle may have been taken over
            self._changing.filling(ino)
        if handle.file.committed_inode.mode & _SET_ID and not handle.file.opener.keeps_set_id:
            await self._drop_set_id(handle.file.committed_inode)
        await self._pending.before_write(ino)

    async def _append(self, handle: FileHandle, data: Buffer, *, is_sync: bool) -> int:
        """Append ``data``, and return where it lands. It stays in memory if no other client can see or move the end."""
        file, ino, fence = handle.file, handle.file.ino, self._file_table.fence
        if data and not is_sync:
            if not self._metadata.has_write_lease(ino):
                await self._metadata.request_write_lease(ino, appends=True)
            if self._metadata.room.has_quotas and self._metadata.has_write_lease(ino):
                await self._pending.credits.reserve(file, file.size_bytes + len(data), len(data))
            if (known := self._metadata.known(ino)) is None and self._metadata.has_write_lease(ino):
                await self._metadata.getattr(ino)
                known = self._metadata.known(ino)
            if known is not None and self._metadata.has_write_lease(ino):
                if known.version > file.committed_inode.version:
                    file.refresh(known)
                landed = file.size_bytes
                is_reserved = self._pending.credits.is_reserved(file, landed + len(data), len(data))
                may_keep = is_reserved and not (handle.lost or (fence.is_up and fence.is_overtaken()))
                if may_keep and file.append_in_memory(data, is_new=ino in self._pending):
                    self._pending.written(ino)
                    return landed
        if is_sync:
            await self._pending.late.wait(besides=file)
        handle.check_locks()
        if fence.is_up:
            fence.check_call()
        return await file.append(data)

    async def _write_at(
        self, handle: FileHandle, offset_bytes: int, data: Buffer, *, is_sync: bool, is_cached: bool
    ) -> None:
        """Keep a write in memory if a lease and a reservation cover it, requesting these if needed; else commit it.

        With ``is_sync`` it is always committed.
        """
        file, ino, leases = handle.file, handle.file.ino, self._pending.ranges
        end_bytes = offset_bytes + len(data)

        async def accept(*, is_kept: bool) -> None:
            """Hand the bytes to the file. It has room, so nothing comes between the check of the locks and that."""
            handle.check_locks()
            if self._file_table.fence.is_up:
                self._file_table.fence.check_call()
            await file.write(offset_bytes, data, is_kept=is_kept)
            self._pending.written(ino)  # while this waited, a program may have got older times
            if is_cached:
                if (given := self._given.get(ino)) is not None:
                    given.note_bytes(offset_bytes, data)
                await self._changing.written(ino, offset_bytes, end_bytes)

        if not leases.note_write(ino, offset_bytes, end_bytes) and data and not is_sync:
            with self._handles.waiting_write(ino):
                await leases.request(file, offset_bytes, end_bytes)
        if not is_sync and leases.keeps(file, offset_bytes, end_bytes):
            if self._metadata.room.has_quotas:
                await file.wait_room()  # first, because other writers use up the credit meanwhile
            await self._pending.credits.reserve(file, end_bytes, len(data))
            await file.wait_room()
            # The lease may have been recalled meanwhile.
            if leases.keeps(file, offset_bytes, end_bytes) and self._pending.credits.is_reserved(
                file, end_bytes, len(data)
            ):
                await accept(is_kept=True)
                return
            if file.kept:
                await file.flush(durable=False)  # those may use the reserves, and this write may not
        with self._handles.waiting_write(ino), file.kept.paused():
            if is_sync:
                await self._pending.late.wait(besides=file)
            if not leases.covers(ino, offset_bytes, end_bytes):
                await leases.give_up(ino)
            await file.wait_room()
            dropped = file.dropped
            await accept(is_kept=False)
            await flush_own(file, dropped, durable=is_sync)

    async def _drop_set_id(self, inode: m.Inode) -> None:
        """Clear the set-id bits before a write. The commit would do that too, but later. The kernel leaves it to the
        mount (FUSE_HANDLE_KILLPRIV_V2)."""
        mode = permission.without_set_id(inode.mode)
        if mode != inode.mode:
            await self._attributes.setattr(
                m.SetAttr(m.ROOT_CREDENTIALS, inode.ino, mode=stat.S_IMODE(mode), by_handle=True)
            )
