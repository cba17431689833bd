"""PythonFile: what `Client.open` returns, below Python's own buffers and text layer."""

import errno
import io
import os
from collections.abc import Callable
from typing import IO, TYPE_CHECKING, Any, Final

from shoalfs.base.limits import MIB
from shoalfs.client.file import AsyncFile

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

BUFFER_BYTES: Final = MIB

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


class PythonFile(io.RawIOBase):
    """A file with a position. ``call`` runs an async function in the client's loop."""

    def __init__(self, file: AsyncFile, flags: int, call: Callable[..., Any]) -> None:
        super().__init__()
        self.name = file.path
        self._file = file
        self._call = call
        self._access = flags & os.O_ACCMODE
        self._at_end = bool(flags & os.O_APPEND)
        self._position = call(self._size) if self._at_end else 0

    async def _size(self) -> int:
        return (await self._file.status()).size_bytes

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
            base = self._call(self._size)
        if base + offset < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._position = base + offset
        return self._position

    def readinto(self, buffer: "WriteableBuffer", /) -> int:
        self._check()
        if not self.readable():
            raise io.UnsupportedOperation("not readable")
        view = memoryview(buffer).cast("B")
        data = self._call(self._file.read_at, self._position, len(view))
        view[: len(data)] = data
        self._position += len(data)
        return len(data)

    def readall(self) -> bytes:
        self._check()
        if not self.readable():
            raise io.UnsupportedOperation("not readable")
        data = bytes(self._call(self._file.read_at, self._position, max(0, self._call(self._size) - self._position)))
        self._position += len(data)
        return data

    def write(self, data: "ReadableBuffer", /) -> int:
        self._check()
        if not self.writable():
            raise io.UnsupportedOperation("not writable")
        view = memoryview(data).cast("B")
        self._call(self._file.write_at, self._position, view)
        self._position = self._call(self._size) if self._at_end else self._position + len(view)
        return len(view)

    def truncate(self, size: int | None = None, /) -> int:
        self._check()
        size = self._position if size is None else size
        self._call(self._file.truncate, size)
        return size

    def sync(self) -> None:
        """As os.fsync: what was written is on disks when this returns. Flush the buffers above first."""
        self._check()
        self._call(self._file.sync)

    def close(self) -> None:
        if not self.closed:
            super().close()
            self._call(self._file.aclose)

    def _check(self) -> None:
        if self.closed:
            raise ValueError("I/O operation on closed file.")


def buffered(
    raw: PythonFile, mode: str, buffering: int, encoding: str | None, errors: str | None, newline: str | None
) -> IO[Any]:
    """Put the layers of Python's open() on a file."""
    is_text = "b" not in mode
    if buffering == 0:
        if is_text:
            raise ValueError("can't have unbuffered text I/O")
        return raw  # type: ignore[return-value]
    size = BUFFER_BYTES if buffering < 2 else buffering
    layer: Any
    if raw.readable() and raw.writable():
        layer = io.BufferedRandom(raw, size)
    elif raw.writable():
        layer = io.BufferedWriter(raw, size)
    else:
        layer = io.BufferedReader(raw, size)
    if not is_text:
        if encoding is not None or errors is not None or newline is not None:
            raise ValueError("binary mode doesn't take an encoding, errors or newline argument")
        return layer  # type: ignore[no-any-return]
    text = io.TextIOWrapper(layer, encoding, errors, newline, line_buffering=buffering == 1)
    text.mode = mode  # type: ignore[misc]
    return text
