"""NamePage: a page of a listing without attributes, as the kernel reads it."""

from shoalfs.base.buffers import Buffer
from shoalfs.fs.vfs.packed_replies import names_of
from shoalfs.mds import messages as m


class NamePage:
    """One page of names. It begins after the cookie ``after``, and the next one after ``last``."""

    def __init__(self, page: m.Listing, payload: Buffer = b"", after: int = 0) -> None:
        from shoalfs.fs.native.loader import shim  # only here: the client's wheel imports this module, and has no mount

        self._pack = shim.pack_dirents
        self._names = names_of(page, payload)
        self._kinds = page.kinds or bytes([entry.inode.mode >> 12 for entry in page.entries])
        self._after = after
        self.last = page.entries[-1].cookie if page.entries else page.last_cookie
        self.eof, self.end_cookie = page.eof, page.end_cookie

    def covers(self, cookie: int) -> bool:
        """Whether it says what follows this cookie."""
        return self._after <= cookie and (self.eof or cookie < self.last)

    def reply(self, cookie: int, size_bytes: int, handle: int = 0) -> bytes:
        """The entries after ``cookie`` that fit. With a ``handle``, the extension may give it those that follow.
        Raises ValueError if the page is malformed."""
        return self._pack(self._names, self._kinds, cookie, size_bytes, handle, self.eof)
