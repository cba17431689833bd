"""PythonFile: what `Client.open` returns, below Python's own buffers and text layer."""

import errno
import io
import os
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import IO, TYPE_CHECKING, Any, Final

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import MIB
from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile, writable_bytes
from shoalfs.client.leased_reads import READ_BYTES_MAX
from shoalfs.client.loop_thread import ClientClosed, LoopThread
from shoalfs.client.paths import Path
from shoalfs.client.read_buffer import BufferedFile, RawFile

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer


BUFFER_BYTES: Final = MIB
WRITE_BUFFER_BYTES: Final = 8 * MIB  # each flush of it is a commit
_INHERITED: Final = "opened for writing by the parent process: open it again after fork, or open it to append"

_writers: Final[weakref.WeakSet[PythonFile]] = weakref.WeakSet()
_buffered_writers: Final[set[PythonFile]] = set()
"""Kept alive until they are closed: in a garbage cycle a file might be finalized before the buffer above it."""

_FLAGS: Final = {
    "r": os.O_RDONLY,
    "w": os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
    "a": os.O_WRONLY | os.O_CREAT | os.O_APPEND,
    "x": os.O_WRONLY | os.O_CREAT | os.O_EXCL,
}


def flags_of(mode: str) -> int:
    """The flags of open(2) for a mode of Python's open(). Raises ValueError for an unknown one."""
    kinds = [kind for kind in _FLAGS if kind in mode]
    if len(kinds) != 1 or len(set(mode)) != len(mode) or set(mode) - set("rwaxbt+") or {"b", "t"} <= set(mode):
        raise ValueError(f"invalid mode: {mode!r}")
    flags = _FLAGS[kinds[0]]
    return flags & ~os.O_ACCMODE | os.O_RDWR if "+" in mode else flags


async def open_file(client: AsyncClient, path: Path, flags: int) -> AsyncFile:
    """Open a file for a :class:`PythonFile`."""
    file = await client.open(path, flags)
    await file.offer(0, may_ask=False)
    return file


class PythonFile(RawFile):
    """A file with a position. ``running`` returns the client's loop in the calling process.

    A forked process opens the same inode again, and has a position of its own. So it may read and append, but not
    write at its position, where the parent writes too."""

    def __init__(self, file: AsyncFile, flags: int, running: Callable[[], LoopThread[AsyncClient]]) -> None:
        super().__init__()
        self.name = file.path
        self._file = file
        self._running = running
        self._loop = running()
        self._pid = os.getpid()
        self._access = flags & os.O_ACCMODE
        self._at_end = bool(flags & os.O_APPEND)
        self._position = self._call(self._size) if self._at_end else 0
        if self.writable():
            _writers.add(self)

    def keep_until_closed(self) -> None:
        """Call this when a buffer is put above the file: only that buffer's finalizer closes it then."""
        if self.writable():
            _buffered_writers.add(self)

    def _call(self, function: Callable[..., Awaitable[Any]], *args: Any) -> Any:
        """Run ``function`` in the client's loop. It must get ``_file`` when it runs: that is replaced after fork."""
        return self._own_loop().call(function, *args)

    def _own_loop(self) -> LoopThread[AsyncClient]:
        if self._loop.is_inherited:
            loop = self._running()
            self._file, self._loop = loop.call(self._file.reopen, loop.client), loop
        return self._loop

    def run_with[T](self, work: Callable[[AsyncFile], Awaitable[T]]) -> T:
        """Run ``work`` in the client's loop."""
        self._check()
        result: T = self._call(lambda: work(self._file))
        return result

    async def _size(self) -> int:
        return (await self._file.status()).size_bytes

    def _size_here(self) -> int:
        size_bytes = self._file.offered_size_bytes() if self._own_loop().can_wait else None
        return self._call(self._size) if size_bytes is None else size_bytes

    async def _read_into(self, position: int, view: memoryview) -> int:
        size_bytes = await self._file.read_into(position, view)
        if len(view) <= READ_BYTES_MAX:
            await self._file.offer(position, may_ask=True)
        return size_bytes

    async def _read_rest(self, position: int) -> Buffer:
        return await self._file.read_at(position, max(0, await self._size() - position))

    async def _write_at(self, position: int, data: memoryview) -> int:
        """Write at a position, and return the position afterwards."""
        await self._file.write_at(position, data)
        return await self._size() if self._at_end else position + len(data)

    def readable(self) -> bool:
        return self._access != os.O_WRONLY

    def writable(self) -> bool:
        return self._access != os.O_RDONLY

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        self._check()
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        self._check()
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._position}.get(whence)
        if base is None:
            if whence != os.SEEK_END:
                raise ValueError(f"invalid whence ({whence}): 0, 1 or 2")
            base = self._size_here()
        if base + offset < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._position = base + offset
        return self._position

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        self._check()
        if not self.readable():
            raise io.UnsupportedOperation("not readable")
        # The views end here, so that the caller can resize or close its buffer at once.
        with writable_bytes(buffer) as whole, whole[: self.fill_bytes(self._position)] as view:
            loop = self._own_loop()
            size_bytes = self._file.read_here(self._position, view) if loop.can_wait else None
            if size_bytes is None:
                size_bytes = loop.call_or_cancel(partial(self._read_into, self._position, view))
        self.filled(self._position, size_bytes)
        self._position += size_bytes
        return size_bytes

    def readall(self) -> bytes:
        self._check()
        if not self.readable():
            raise io.UnsupportedOperation("not readable")
        data = self._rest_here() if self._own_loop().can_wait else None
        if data is None:
            data = bytes(self._call(self._read_rest, self._position))
        self._position += len(data)
        return data

    def _rest_here(self) -> bytes | None:
        size_bytes = self._file.offered_size_bytes()
        if size_bytes is None or not 0 <= (left_bytes := size_bytes - self._position) <= READ_BYTES_MAX:
            return None
        view = memoryview(bytearray(left_bytes + 1))  # the file may have changed since
        return bytes(view[:left_bytes]) if self._file.read_here(self._position, view) == left_bytes else None

    def write(self, data: ReadableBuffer, /) -> int:
        self._check()
        if not self.writable():
            raise io.UnsupportedOperation("not writable")
        view = memoryview(data).cast("B")
        self._refuse_inherited()
        if self._loop.is_current:
            self._loop.call_later(partial(self._file.write_at, self._position, bytes(view)))
            self._position += len(view)
        else:
            self._position = self._call(self._write_at, self._position, view)
        return len(view)

    def truncate(self, size: int | None = None, /) -> int:
        self._check()
        size = self._position if size is None else size
        self._refuse_inherited()
        self._call(lambda: self._file.truncate(size))
        return size

    def sync(self) -> None:
        """As os.fsync: what was written is on disks when this returns. Flush the buffers above first."""
        self._check()
        self._call(lambda: self._file.sync())

    def close(self) -> None:
        if self.closed:
            return
        super().close()
        _buffered_writers.discard(self)
        if self._loop.is_current:
            self._loop.call_later(self._file.aclose)
        elif not self._loop.is_inherited:
            with suppress(ClientClosed):  # all writes were committed before
                # A reader's close cannot fail, and later calls begin after it.
                (self._loop.call if self.writable() else self._loop.begin)(self._file.aclose)

    def _refuse_inherited(self) -> None:
        if self._pid != os.getpid() and not self._at_end:
            raise OSError(errno.EBADF, _INHERITED, self.name)

    def _check(self) -> None:
        if self.closed:
            raise ValueError("I/O operation on closed file.")


def open_writers(loop: LoopThread[AsyncClient]) -> list[PythonFile]:
    """The files that are open for writing in this loop."""
    return [file for file in list(_writers) if file._loop is loop and not file.closed]


def buffered(
    raw: PythonFile, mode: str, buffering: int, encoding: str | None, errors: str | None, newline: str | None
) -> IO[Any]:
    """Put the layers of Python's open() on a file."""
    is_text = "b" not in mode
    if buffering == 0:
        if is_text:
            raise ValueError("can't have unbuffered text I/O")
        return raw  # type: ignore[return-value]
    size = buffering if buffering > 1 else BUFFER_BYTES if raw.readable() else WRITE_BUFFER_BYTES
    raw.keep_until_closed()
    layer: Any
    if raw.readable() and raw.writable():
        layer = io.BufferedRandom(raw, size)
    elif raw.writable():
        layer = io.BufferedWriter(raw, size)
    else:
        layer = BufferedFile(raw, size)
    if not is_text:
        if encoding is not None or errors is not None or newline is not None:
            raise ValueError("binary mode doesn't take an encoding, errors or newline argument")
        return layer  # type: ignore[no-any-return]
    text = io.TextIOWrapper(layer, encoding, errors, newline, line_buffering=buffering == 1)
    text.mode = mode  # type: ignore[misc]
    return text
