"""The functions of the extension. Pure."""

from typing import Protocol


class Extension(Protocol):
    def pack_names(
        self, commit: tuple[bytes, int], first: bytes, finds_kinds: bool, count_max: int, bytes_max: int, /
    ) -> tuple[bytes, bytes, int, bool] | None:
        """Reads a directory's rows ``E`` from the key ``first`` on, within the limits. ``commit``: of an open view,
        which keeps its pages from being used again. Returns the payload, ``kinds``, ``last_cookie`` and ``eof`` of a
        Listing. None: something is damaged or cannot be read, or the file has a later commit."""

    def own_pages(self, commit: tuple[bytes, int], keys: bytes, /) -> bytes:
        """``keys``: each of a letter and a number, joined. Returns where in the file their values begin, as native
        64-bit numbers: of the first 256 that have a page of their own, as far as the tree can be read."""
