"""MountFile: an open file of a client that works through a mount."""

import errno
import fcntl
import os
import stat
import struct
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import MIB
from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile, writable_bytes
from shoalfs.client.mounted.system_calls import closed_after, copy_file_range, errors_of, in_thread, path_of
from shoalfs.client.mounted.tree import MountedTree
from shoalfs.client.paths import Path
from shoalfs.client.status import FileStatus
from shoalfs.host import mount_attributes
from shoalfs.mds.messages import LOCK_END

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer


PIECE_BYTES: Final = 4 * MIB
_LOCK_AGAIN_S: Final = 0.05  # a thread that waited in the kernel could not be cancelled
_FLOCK: Final = struct.Struct("hhqqi4x")  # struct flock of fcntl(2)


def status_of(found: os.stat_result) -> FileStatus:
    """Convert the result of stat(2).

    stat(2) has no versions, so both are the time of the last change. The time of creation is unknown (0), and so is the
    size of the extended attributes (-1).
    """
    return FileStatus(
        ino=found.st_ino,
        mode=found.st_mode,
        nlink=found.st_nlink,
        uid=found.st_uid,
        gid=found.st_gid,
        size_bytes=found.st_size,
        used_bytes=found.st_blocks * 512,
        atime_ns=found.st_atime_ns,
        mtime_ns=found.st_mtime_ns,
        ctime_ns=found.st_ctime_ns,
        version=found.st_ctime_ns,
        data_version=found.st_ctime_ns,
        btime_ns=0,
        xattr_bytes=-1,
    )


def open_regular(tree: MountedTree, path: Path, flags: int, mode: int = 0) -> tuple[int, os.stat_result]:
    """Open a regular file, and nothing else: a FIFO would block. Raises as :meth:`MountedTree.open`."""
    descriptor = tree.open(path, flags | os.O_NONBLOCK, stat.S_IMODE(mode))
    try:
        found = os.fstat(descriptor)
        if stat.S_ISDIR(found.st_mode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
        if not stat.S_ISREG(found.st_mode):
            raise OSError(errno.ENXIO, "the client opens only regular files")
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor, found


def read_all(descriptor: int, offset_bytes: int, size_bytes: int) -> bytes:
    """Fewer bytes only at the end of the file."""
    if size_bytes > PIECE_BYTES:  # pread takes the memory before it knows the size of the file
        size_bytes = min(size_bytes, os.fstat(descriptor).st_size - offset_bytes)
    pieces = []
    while size_bytes > 0 and (piece := os.pread(descriptor, size_bytes, offset_bytes)):
        pieces.append(piece)
        offset_bytes, size_bytes = offset_bytes + len(piece), size_bytes - len(piece)
    return b"".join(pieces)


def fill(descriptor: int, offset_bytes: int, view: memoryview) -> int:
    """Read into ``view``, and return the number of bytes: fewer than fit only at the end of the file."""
    done = 0
    while done < len(view) and (count := os.preadv(descriptor, [view[done:]], offset_bytes + done)):
        done += count
    return done


def write_all(descriptor: int, offset_bytes: int, data: Buffer) -> None:
    view = memoryview(data).cast("B")
    done = 0
    while done < len(view):
        done += os.pwrite(descriptor, view[done:], offset_bytes + done)


def commit(descriptor: int) -> None:
    """Wait until the file is committed. The mount's close(2) of a new file does not, and so cannot return its error."""
    os.getxattr(descriptor, mount_attributes.COMMIT)


class MountFile(AsyncFile):
    """See :class:`AsyncFile`. It owns ``descriptor``."""

    def __init__(self, tree: MountedTree, path: Path, flags: int, descriptor: int, found: os.stat_result) -> None:
        self.path = path
        self.ino = InodeId(found.st_ino)
        self._tree = tree
        self._descriptor = descriptor
        self._is_written = flags & (os.O_ACCMODE | os.O_CREAT) != os.O_RDONLY
        self._is_open = True
        self._calls = 0  # in threads now. Closed before their end, the descriptor could name another file
        self._call_ended = trio.lowlevel.ParkingLot()

    async def reopen(self, client: AsyncClient) -> MountFile:
        """A forked process has inherited the descriptor, but not the threads that were using it."""
        self._calls, self._call_ended = 0, trio.lowlevel.ParkingLot()
        return self

    async def offer(self, offset_bytes: int, *, may_ask: bool) -> None:
        pass

    def read_here(self, offset_bytes: int, view: memoryview) -> int | None:
        return None  # only the loop knows whether the descriptor is still this file's

    def offered_size_bytes(self) -> int | None:
        return None

    @contextmanager
    def _in_use(self) -> Iterator[int]:
        self._check_open()
        self._calls += 1
        try:
            yield self._descriptor
        finally:
            self._calls -= 1
            self._call_ended.unpark_all()

    async def _call[T](self, call: Callable[[int], T], path: Path | None = None) -> T:
        with self._in_use() as descriptor, errors_of(path or self.path):
            return await in_thread(partial(call, descriptor))

    async def status(self) -> FileStatus:
        return status_of(await self._call(os.fstat))

    async def read_at(self, offset_bytes: int, size_bytes: int) -> Buffer:
        return await self._call(lambda file: read_all(file, offset_bytes, size_bytes))

    async def read_into(self, offset_bytes: int, buffer: WriteableBuffer) -> int:
        """The mount's threads fetch ahead. A piece at a time, so that a cancellation need not wait for all."""
        view, done = writable_bytes(buffer), 0
        while True:
            with view[done : done + PIECE_BYTES] as piece:  # the thread may keep it a moment longer than the call
                count = await self._call(partial(fill, offset_bytes=offset_bytes + done, view=piece))
            done += count
            if count < PIECE_BYTES or done == len(view):
                return done

    async def stream(self, start: int, end: int) -> AsyncGenerator[Buffer]:
        while start < end and (piece := await self.read_at(start, min(PIECE_BYTES, end - start))):
            yield piece
            start += len(piece)

    async def write_at(self, offset_bytes: int, data: Buffer) -> None:
        await self._call(lambda file: write_all(file, offset_bytes, data))

    async def truncate(self, size_bytes: int) -> None:
        await self._call(lambda file: os.ftruncate(file, size_bytes))

    async def sync(self) -> None:
        await self._call(os.fsync)

    async def chmod(self, mode: int) -> None:
        await self._call(lambda file: os.fchmod(file, stat.S_IMODE(mode)))

    async def chgrp(self, gid: int) -> None:
        await self._call(lambda file: os.fchown(file, -1, gid))

    async def get_xattr(self, name: str) -> bytes:
        return await self._call(lambda file: os.getxattr(file, name))

    async def set_xattr(self, name: str, value: bytes) -> None:
        await self._call(lambda file: os.setxattr(file, name, value))

    async def link(self, path: Path) -> None:
        def link(file: int) -> None:
            with self._tree.parent(path) as (directory, name):
                os.link(path_of(file), name, dst_dir_fd=directory)

        await self._call(link, path)

    @asynccontextmanager
    async def locked(self, first_byte: int = 0, last_byte: int = LOCK_END) -> AsyncIterator[None]:
        length_bytes = 0 if last_byte >= LOCK_END else last_byte - first_byte + 1

        def set_lock(owner: int, kind: int) -> bool:
            try:
                fcntl.fcntl(owner, fcntl.F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, first_byte, length_bytes, 0))
            except BlockingIOError:
                return False
            return True

        def unlock(owner: int) -> None:
            with closed_after(owner):
                set_lock(owner, fcntl.F_UNLCK)  # the lock would outlast close(2) by a moment

        # A lock belongs to an open file, so each needs one of its own to exclude other tasks.
        owner = await self._call(lambda file: os.open(path_of(file), os.O_WRONLY | os.O_CLOEXEC))
        try:
            while not await self._call(lambda _: set_lock(owner, fcntl.F_WRLCK)):  # noqa: ASYNC110 - see _LOCK_AGAIN_S
                await trio.sleep(_LOCK_AGAIN_S)
            yield
        finally:
            with trio.CancelScope(shield=True), errors_of(self.path):
                await in_thread(lambda: unlock(owner))

    async def copy_range(
        self, source: AsyncFile, source_offset_bytes: int, offset_bytes: int, length_bytes: int
    ) -> int:
        assert isinstance(source, MountFile), "not a file of this client"
        done = 0
        with source._in_use() as old:
            while done < length_bytes:
                at, to = source_offset_bytes + done, offset_bytes + done
                copied = await self._call(partial(copy_some, old, at, to, length_bytes - done))
                if not copied:
                    break
                done += copied
        return done

    async def aclose(self) -> None:
        if not self._is_open:
            return
        self._is_open = False
        with trio.CancelScope(shield=True), errors_of(self.path):
            while self._calls:
                await self._call_ended.park()
            await in_thread(self._close)

    def _close(self) -> None:
        with closed_after(self._descriptor):
            if self._is_written:
                commit(self._descriptor)


def copy_some(source: int, source_offset_bytes: int, offset_bytes: int, size_bytes: int, target: int) -> int:
    """Copy some of these bytes; none only at the end of the source. Within one mount the files share their chunks."""
    try:
        return copy_file_range(source, source_offset_bytes, target, offset_bytes, size_bytes)
    except OSError as error:
        if error.errno not in (errno.EXDEV, errno.EOPNOTSUPP):
            raise
    data = os.pread(source, min(size_bytes, PIECE_BYTES), source_offset_bytes)
    write_all(target, offset_bytes, data)
    return len(data)
