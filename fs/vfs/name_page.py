"""NamePage: a page of a listing without attributes, as the kernel reads it. Needs the native extension."""

from collections.abc import Sequence
from functools import cached_property
from typing import Final, Self

import msgspec

from shoalfs.fs.native import loader
from shoalfs.mds import messages as m

_COOKIE_MAX: Final = (1 << 64) - 1


class NamePage:
    """``names``, still packed, and ``kinds`` are those of a Listing that begins after the cookie ``after``.
    Methods raise ValueError if they are not."""

    def __init__(self, names: bytes, kinds: bytes, after: int = 0, *, eof: bool = False) -> None:
        assert loader.shim is not None, "without it the kernel sends no READDIR"
        self._pack = loader.shim.pack_dirents
        self._names, self._kinds = names, kinds
        self._after = after
        self.eof = eof

    @classmethod
    def of(cls, entries: Sequence[m.DirEntry], after: int = 0, *, eof: bool = False) -> Self:
        names = msgspec.msgpack.encode([(entry.cookie, entry.name, entry.inode.ino) for entry in entries])
        return cls(names, bytes([entry.inode.mode >> 12 for entry in entries]), after, eof=eof)

    @cached_property
    def last(self) -> int:
        """The cookie after which the next page begins."""
        return self._pack(self._names, self._kinds, _COOKIE_MAX, 0)[1] or self._after

    def covers(self, cookie: int) -> bool:
        """Whether it says what follows this cookie."""
        return self._after <= cookie and (self.eof or cookie < self.last)

    def reply(self, cookie: int, size_bytes: int, handle: int = 0) -> bytes:
        """The entries after ``cookie`` that fit. With a ``handle``, the extension may give it those that follow."""
        return self._pack(self._names, self._kinds, cookie, size_bytes, handle, self.eof)[0]
