"""FileRanges: fallocate(2), lseek(2) with SEEK_HOLE and SEEK_DATA, and copy_file_range(2)."""

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress

from shoalfs.base.errors import LayoutConflict, PosixError
from shoalfs.base.ids import InodeId
from shoalfs.fs.data.extent_map import Hole
from shoalfs.fs.meta.open_handles import FileHandle, OpenHandles
from shoalfs.fs.vfs.mapped_pages import MappedPages
from shoalfs.fs.vfs.preallocation import Preallocation
from shoalfs.mds.messages import Allocate, AllocateMode, CloneRange, Inode, Storage

_HOLE = AllocateMode.PUNCH_HOLE | AllocateMode.ZERO_RANGE
_KNOWN = _HOLE | AllocateMode.KEEP_SIZE


class FileRanges:
    """The calls that work on ranges of an open file without moving its bytes.

    ``look`` requests the attributes of a file, so that writes of other clients are committed and known. The kernel does
    that before a read, but not before these calls. ``mapped`` None: this client has no kernel.
    """

    def __init__(
        self,
        handles: OpenHandles,
        room: Preallocation,
        look: Callable[[InodeId], Awaitable[Inode]],
        mapped: MappedPages | None = None,
    ) -> None:
        self._handles = handles
        self._room = room
        self._look = look
        self._mapped = mapped

    async def allocate(
        self, number: int, offset_bytes: int, length_bytes: int, mode: int, *, keeps_set_id: bool = False
    ) -> None:
        """As fallocate(2). Raises PosixError: EOPNOTSUPP for collapsing and inserting ranges, ENOSPC and EDQUOT if the
        room for the range cannot be reserved."""
        handle, end_bytes = self._writable(number), offset_bytes + length_bytes
        file = handle.file
        if mode & ~_KNOWN:
            raise PosixError(errno.EOPNOTSUPP)
        if not mode & _HOLE and await self._room.sizes.allocate(handle, end_bytes, keeps_size=bool(mode)):
            return
        if not mode & AllocateMode.PUNCH_HOLE:
            await self._room.reserve(file, offset_bytes, length_bytes)
        handle.check_locks()
        await file.allocate(Allocate(file.ino, offset_bytes, length_bytes, mode, file.opener.uid, keeps_set_id))
        if mode & _HOLE and (given := self._handles.mappings.given.get(file.ino)) is not None:
            given.note_span(Hole(offset_bytes, end_bytes))  # the kernel zeroes parts of pages
        if mode & AllocateMode.ZERO_RANGE:
            with suppress(PosixError):  # the bytes are gone: the kernel must learn that, even if their room is taken
                await self._room.reserve(file, offset_bytes, length_bytes)

    async def seek(self, number: int, offset_bytes: int, whence: int) -> int:
        """As lseek(2) with SEEK_DATA or SEEK_HOLE; the kernel handles the other values. It does not write
        mapped pages back first, so what is a hole here may have data there."""
        if whence not in (os.SEEK_DATA, os.SEEK_HOLE):
            raise PosixError(errno.EINVAL)
        handle, mappings = self._handles.file(number), self._handles.mappings
        file = handle.file
        await self._look(file.ino)
        is_for_hole = whence == os.SEEK_HOLE
        if self._mapped is not None and mappings.is_mappable(file.ino):
            hole_bytes = await file.seek(offset_bytes, hole=True)
            meets_hole = hole_bytes < file.size_bytes if is_for_hole else hole_bytes == offset_bytes
            # Collecting the stores changes the file's times, and tar(1) fails if that happens while it reads.
            is_copier = not handle.write and mappings.may_fill_holes(file.ino)
            if not meets_hole or is_copier or not await self._mapped.collect(file.ino):
                return file.size_bytes if is_for_hole else offset_bytes  # lseek(2) may always take a hole for data
        return await file.seek(offset_bytes, hole=is_for_hole)

    async def copy(
        self,
        number: int,
        offset_bytes: int,
        target_number: int,
        target_bytes: int,
        length: int,
        *,
        keeps_set_id: bool = False,
    ) -> int:
        """As copy_file_range(2), by sharing chunks. Returns the number of bytes. Raises PosixError(EOPNOTSUPP) where
        that is not possible; the kernel then reads and writes, as it does for filesystems without this call."""
        source, target = self._handles.file(number), self._writable(target_number)
        if not source.read:
            raise PosixError(errno.EBADF)
        inode = await self._look(source.file.ino)
        if self._mapped is not None and inode.storage is Storage.INLINE and inode.size_bytes <= inode.inline_bytes_max:
            raise PosixError(errno.EOPNOTSUPP, "there is no chunk to share")  # and a write needs no log entry
        if source.file.is_dirty:
            await source.file.flush(durable=False)
        target.check_locks()
        length = min(length, max(0, max(inode.size_bytes, source.file.size_bytes) - offset_bytes))
        request = CloneRange(
            source.file.ino, target.file.ino, offset_bytes, target_bytes, length, target.file.opener.uid, keeps_set_id
        )
        try:
            done = await target.file.clone(request)
        except LayoutConflict as error:
            raise PosixError(errno.EOPNOTSUPP, str(error)) from error
        if target.sync:
            await target.file.flush(durable=True)
        return done

    def _writable(self, number: int) -> FileHandle:
        handle = self._handles.file(number)
        if not handle.write:
            raise PosixError(errno.EBADF)
        handle.check_locks()
        return handle
