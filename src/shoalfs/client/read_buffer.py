"""A buffered reader that fetches only as much as its program is likely to read. Python's own would fill its whole
buffer after each seek, also for one small record."""

import io
from typing import TYPE_CHECKING, Final

from shoalfs.base.limits import KIB

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_FILL_BYTES_MIN: Final = 4 * KIB
_HEAD_BYTES: Final = 128 * KIB  # a read at the start of a file is more likely to go on


class RawFile(io.RawIOBase):
    """A file below a :class:`BufferedFile`. Its ``readinto`` asks :meth:`fill_bytes`, and calls :meth:`filled`."""

    wanted_bytes: int | None = None  # the size of the program's last read. None: there is no buffer above
    _stream = range(0)  # what was read since the last jump

    def fill_bytes(self, position: int) -> int | None:
        """How much to read at most: what the program waits for, or twice what it has read in a row. None: all."""
        if self.wanted_bytes is None:
            return None
        streamed_bytes = len(self._stream) if position == self._stream.stop else 0
        return max(self.wanted_bytes, 2 * streamed_bytes, _FILL_BYTES_MIN if position else _HEAD_BYTES)

    def filled(self, position: int, size_bytes: int) -> None:
        self._stream = range(self._stream.start if position == self._stream.stop else position, position + size_bytes)


class BufferedFile(io.BufferedReader):
    """Tells the file below how much the program wants."""

    def __init__(self, raw: RawFile, buffer_bytes: int) -> None:
        super().__init__(raw, buffer_bytes)
        self._file, raw.wanted_bytes = raw, 0

    def read(self, size: int | None = -1, /) -> bytes:
        self._file.wanted_bytes = size or 0
        return super().read(size)

    def read1(self, size: int = -1, /) -> bytes:
        self._file.wanted_bytes = size
        return super().read1(size)

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        self._file.wanted_bytes = memoryview(buffer).nbytes
        return super().readinto(buffer)
