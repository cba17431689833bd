"""NamePage: a page of a listing without attributes, as the kernel reads it. Pure. Needs the native extension."""

from bisect import bisect_right
from collections.abc import Sequence
from typing import Self

import msgspec

from shoalfs.fs.native import loader
from shoalfs.mds import messages as m


class NamePage:
    """``names``, still packed, and ``kinds`` are those of a Listing that begins after the cookie ``after``. Raises
    ValueError if they are not."""

    def __init__(self, names: bytes, kinds: bytes, after: int = 0, *, eof: bool = False) -> None:
        assert loader.shim is not None, "without it the kernel sends no READDIR"
        self._dirents, index = loader.shim.pack_dirents(names, kinds)
        numbers = memoryview(index).cast("Q")
        self._cookies, self._ends = numbers[::2], numbers[1::2]
        self._after = after
        self.last = self._cookies[-1] if kinds else after
        self.eof = eof

    @classmethod
    def of(cls, entries: Sequence[m.DirEntry], after: int = 0, *, eof: bool = False) -> Self:
        names = msgspec.msgpack.encode([(entry.cookie, entry.name, entry.inode.ino) for entry in entries])
        return cls(names, bytes([entry.inode.mode >> 12 for entry in entries]), after, eof=eof)

    def covers(self, cookie: int) -> bool:
        """Whether it says what follows this cookie."""
        return self._after <= cookie and (self.eof or cookie < self.last)

    def reply(self, cookie: int, size_bytes: int) -> bytes:
        """The entries after ``cookie`` that fit."""
        first = bisect_right(self._cookies, cookie)
        start = self._ends[first - 1] if first else 0
        count = bisect_right(self._ends, start + size_bytes)
        return self._dirents[start : self._ends[count - 1] if count else 0]
