"""AsyncFile: an open file of the Python client."""

import errno
import os
import stat
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from types import TracebackType
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import MIB
from shoalfs.client.errors import os_errors
from shoalfs.client.metering import metered
from shoalfs.client.paths import Path
from shoalfs.client.shared import Shared
from shoalfs.client.status import FileStatus
from shoalfs.fs.chunks.chunk_reader import GET_BYTES_MAX
from shoalfs.fs.data.file_data import FileData
from shoalfs.mds.messages import LOCK_END, Credentials, Lock, LockKind, SetAttr

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

    from shoalfs.client.client import AsyncClient

_COPY_BYTES: Final = 8 * MIB
_FILL_BYTES_MIN: Final = 2 * MIB  # copying fewer costs less than handing their buffer to another thread
_UNLOCK_S: Final = 10.0  # then the caller goes on, and the lock is released in the background
_WRITE_BYTES: Final = 4 * MIB  # of one write: longer ones would take the memory for written bytes at once
_lock_owners: Final = count(1)


async def _release(shared: Shared, unlock: Lock) -> None:
    """Other clients wait for the lock, so this tries for as long as the client lives."""
    while True:
        with suppress(ShoalError):
            await shared.locks.set(unlock)
            return
        await trio.sleep(_UNLOCK_S)


class AsyncFile:
    """Made by :meth:`AsyncClient.open`. Positions are given with each call, so several tasks may use one file.

    What a call has written is committed when it returns: all clients see it, and it survives the end of this process
    and of its session. It is on disks after :meth:`sync`. With ``commit_at_close`` the commit may wait until the file
    is linked, synced or closed. Use it as context manager: the end closes the file. All methods raise OSError.
    """

    def __init__(
        self,
        shared: Shared,
        who: Credentials,
        ino: InodeId,
        number: int,
        path: Path,
        flags: int,
        *,
        commit_at_close: bool = False,
    ) -> None:
        self.path = path
        self._shared = shared
        self._meter = shared.meter
        self._who = who
        self.ino = ino
        self._number = number
        self._flags = flags
        self._commit_at_close = commit_at_close
        self._first_session = shared.metadata.session
        self._is_open = True

    async def reopen(self, client: AsyncClient) -> AsyncFile:
        """The same file for the client of a forked process, also if it was renamed or replaced since it was opened."""
        flags = self._flags & (os.O_ACCMODE | os.O_APPEND)
        with os_errors(self.path):
            number, _ = await client.shared.vfs.files.open(self._who, self.ino, flags)
        return AsyncFile(client.shared, self._who, self.ino, number, self.path, flags)

    async def status(self) -> FileStatus:
        with os_errors(self.path):
            return FileStatus.of(await self._shared.vfs.attributes.getattr(self.ino))

    @metered()
    async def read_at(self, offset_bytes: int, size_bytes: int) -> Buffer:
        """Read at most ``size_bytes`` from this offset, fewer only at the end of the file."""
        self._check_open()
        with os_errors(self.path):
            data = await self._shared.vfs.files.read(self._number, offset_bytes, size_bytes)
        await self._meter.use(read_bytes=self._meter.unpaid(self.ino, len(data)))
        return data

    async def read_into(self, offset_bytes: int, buffer: WriteableBuffer) -> int:
        """Fill a contiguous buffer from this offset, on several threads. Returns how many bytes, fewer only at the end
        of the file. After an error or a cancellation the buffer may hold anything, but no longer changes."""
        view = writable_bytes(buffer)
        if len(view) >= _FILL_BYTES_MIN:
            file = await self._current(offset_bytes)
            if not file.is_dirty and offset_bytes < file.size_bytes:
                return await self._fill_committed(file, offset_bytes, view[: file.size_bytes - offset_bytes])
        data = await self.read_at(offset_bytes, len(view))
        view[: len(data)] = data
        return len(data)

    async def offer(self, offset_bytes: int, *, may_ask: bool) -> None:
        """Let other threads use :meth:`read_here` around this offset, for as long as the file does not change."""
        if self._is_open and self._flags & os.O_ACCMODE == os.O_RDONLY:
            with suppress(ShoalError):  # a read meets the same error
                await self._shared.reads.offer(self.ino, offset_bytes, may_ask=may_ask)

    def read_here(self, offset_bytes: int, view: memoryview) -> int | None:
        """As :meth:`read_into`, in another thread than the loop's, which waits. None: use that."""
        return self._shared.reads.read_into(self.ino, offset_bytes, view, self._meter)

    def offered_size_bytes(self) -> int | None:
        """The size, for any thread. None: use :meth:`status`."""
        return self._shared.reads.size_bytes(self.ino)

    @metered()
    async def _fill_committed(self, file: FileData, start: int, view: memoryview) -> int:
        end = start + len(view)
        with os_errors(self.path):
            is_enough = file.committed.fills_window(len(view)) and len(view) >= file.committed.wide_bytes(start)
            if not is_enough or await file.committed.cold_window_bytes(start, end):
                await file.read_ahead(start, end)
            size_bytes = len(await file.committed.read(start, end, view))
        await self._meter.use(read_bytes=self._meter.unpaid(self.ino, size_bytes))
        return size_bytes

    async def _current(self, offset_bytes: int) -> FileData:
        await self.read_at(offset_bytes, 0)  # checks the handle, and learns what others have changed
        file = self._shared.files.find(self.ino)
        assert file is not None, "open files are kept"
        return file

    async def stream(self, start: int, end: int) -> AsyncGenerator[Buffer]:
        """The bytes [start, end) in pieces of at most 4 MiB; fewer if the file ends before. Faster than
        :meth:`read_at`, which has to guess what follows: the bytes are fetched ahead into the cache, and none beyond
        ``end``."""
        while start < end:
            file = await self._current(start)
            stop = _piece_end(start, min(end, file.size_bytes))
            if stop <= start:
                return
            if file.is_dirty:
                piece = await self.read_at(start, stop - start)
            else:
                piece = await self._read_committed(file, start, stop, end)
            if piece:
                yield piece
                start += len(piece)

    @metered()
    async def _read_committed(self, file: FileData, start: int, stop: int, end: int) -> Buffer:
        with os_errors(self.path):
            await file.read_ahead(start, stop, end)
            piece = await file.committed.read(start, stop)
        await self._meter.use(read_bytes=self._meter.unpaid(self.ino, len(piece)))
        return piece

    @metered()
    async def write_at(self, offset_bytes: int, data: Buffer) -> None:
        """Write all of ``data``, at the end of the file if it was opened with O_APPEND."""
        self._check_open()
        view = memoryview(data).cast("B")
        with os_errors(self.path):
            await self._shared.watch.confirm()
            for start in range(0, len(view), _WRITE_BYTES):
                part = as_bytes(view[start : start + _WRITE_BYTES])  # the caller may change its buffer afterwards
                await self._meter.use(changes=not (start or self._commit_at_close), written_bytes=len(part))
                await self._shared.vfs.files.write(self._number, offset_bytes + start, part)
            if not self._commit_at_close:
                await self._shared.vfs.files.commit(self.ino)

    @metered(changes=1)
    async def truncate(self, size_bytes: int) -> None:
        self._check_open()
        with os_errors(self.path):
            await self._shared.watch.confirm()
            request = SetAttr(self._who, self.ino, size_bytes=size_bytes, by_handle=True)
            await self._shared.vfs.attributes.setattr(request, self._number)
            await self._shared.vfs.files.commit_written(self.ino)

    @metered(changes=1)
    async def sync(self) -> None:
        """As fsync(2): what was written is on the disks of enough servers when this returns."""
        self._check_open()
        with os_errors(self.path):
            await self._shared.watch.confirm()
            await self._shared.vfs.files.fsync(self._number)

    @metered(changes=1)
    async def chmod(self, mode: int) -> None:
        with os_errors(self.path):
            await self._shared.watch.confirm()
            request = SetAttr(self._who, self.ino, mode=stat.S_IMODE(mode))
            await self._shared.vfs.attributes.setattr(request)

    @metered(changes=1)
    async def chgrp(self, gid: int) -> None:
        with os_errors(self.path):
            await self._shared.watch.confirm()
            await self._shared.vfs.attributes.setattr(SetAttr(self._who, self.ino, gid=gid))

    @metered()
    async def get_xattr(self, name: str) -> bytes:
        """Return the value of an extended attribute. Raises OSError(ENODATA) if there is no such attribute."""
        with os_errors(self.path):
            return await self._shared.vfs.xattrs.get(self._who, self.ino, os.fsencode(name))

    @metered(changes=1)
    async def set_xattr(self, name: str, value: bytes) -> None:
        with os_errors(self.path):
            await self._shared.watch.confirm()
            await self._shared.vfs.xattrs.set(self._who, self.ino, os.fsencode(name), value)

    @metered(changes=1)
    async def link(self, path: Path) -> None:
        """Give the file a name, which must be free: its first one after :meth:`AsyncClient.open_unnamed`."""
        with os_errors(path):
            place = await self._shared.walker.find(self._who, path, follow=False)
            if place.inode is not None:
                raise PosixError(errno.EEXIST)
            await self._shared.vfs.files.commit(self.ino)
            self._check_locks()
            await self._shared.vfs.link(self._who, self.ino, place.parent.ino, place.name)

    @asynccontextmanager
    async def locked(self, first_byte: int = 0, last_byte: int = LOCK_END) -> AsyncIterator[None]:
        """Hold an exclusive lock on these bytes, as fcntl(2) with F_OFD_SETLKW. Other clients, mounts and tasks that
        want one wait; reading and writing need none. The end of the block raises EIO if the lock was lost."""
        self._check_open()
        lock = Lock(self.ino, False, next(_lock_owners), first_byte, last_byte, LockKind.WRITE, os.getpid())
        try:
            with os_errors(self.path):
                await self._shared.watch.confirm()
                self._check_locks()
                await self._shared.locks.wait(lock)
                self._check_locks()
            yield
            with os_errors(self.path):
                self._check_locks()
        finally:
            if self._shared.locks.holds(lock.ino, lock.owner, flock=False):
                await self._unlock(lock)

    async def _unlock(self, lock: Lock) -> None:
        unlock = msgspec.structs.replace(lock, kind=LockKind.UNLOCK)
        with trio.move_on_after(_UNLOCK_S, shield=True) as waiting, os_errors(self.path):
            await self._shared.locks.set(unlock)
        if waiting.cancelled_caught:
            self._shared.background.start_soon(_release, self._shared, unlock)

    def _check_locks(self) -> None:
        """Raise PosixError(EIO) if a lost lock has fenced this open file."""
        if self._is_open:
            self._shared.vfs.files.check_locks(self._number)

    @metered(changes=1)
    async def copy_range(
        self, source: AsyncFile, source_offset_bytes: int, offset_bytes: int, length_bytes: int
    ) -> int:
        """Copy from another file of this client by sharing its chunks; where that is impossible the bytes are read and
        written. Returns how many bytes, fewer than ``length_bytes`` only at the end of the source."""
        self._check_open()
        with os_errors(self.path):
            await self._shared.watch.confirm()
            done = 0
            while done < length_bytes:
                at, to = source_offset_bytes + done, offset_bytes + done
                try:
                    copied = await self._shared.ranges.copy(source._number, at, self._number, to, length_bytes - done)
                except PosixError as error:
                    if error.errno != errno.EOPNOTSUPP:
                        raise
                    copied = await self._copy_bytes(source, at, to, min(_COPY_BYTES, length_bytes - done))
                if not copied:
                    break
                done += copied
        return done

    async def _copy_bytes(self, source: AsyncFile, source_offset_bytes: int, offset_bytes: int, size: int) -> int:
        data = await source.read_at(source_offset_bytes, size)
        await self.write_at(offset_bytes, data)
        return len(data)

    async def aclose(self) -> None:
        """Commit what was written. Raises the error if that fails; the file is closed in any case."""
        if not self._is_open:
            return
        self._is_open = False
        with os_errors(self.path):
            try:
                if self._flags & os.O_ACCMODE != os.O_RDONLY:
                    await self._commit_closed()
            finally:
                with trio.CancelScope(shield=True):
                    await self._shared.vfs.files.release(self._number)
                self._shared.reads.closed(self.ino)

    @metered()
    async def _commit_closed(self) -> None:
        """Files that tasks close at the same time share one request. Raises ShoalError."""
        await self._shared.vfs.files.flush(self._number)
        if self._commit_at_close and self._shared.metadata.session != self._first_session:
            await self._shared.vfs.attributes.getattr(self.ino)  # raises if its creation was lost with the session

    async def __aenter__(self) -> AsyncFile:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.aclose()

    def _check_open(self) -> None:
        if not self._is_open:
            raise ValueError("the file is closed")


def writable_bytes(buffer: WriteableBuffer) -> memoryview:
    """Return a writable, contiguous buffer as a view of bytes. Raises TypeError."""
    view = memoryview(buffer)
    if view.readonly or not view.c_contiguous:
        raise TypeError(f"cannot read into this {type(buffer).__name__}: pass a writable, contiguous buffer")
    return view.cast("B") if view.nbytes else memoryview(bytearray())


def as_bytes(view: memoryview) -> bytes:
    """Return a view's bytes; without a copy if the view is all of a bytes object."""
    return view.obj if isinstance(view.obj, bytes) and len(view.obj) == len(view) else bytes(view)


def _piece_end(start: int, end: int) -> int:
    """Pieces of a stream end where chunks usually do."""
    return min(end, start - start % GET_BYTES_MAX + GET_BYTES_MAX)
