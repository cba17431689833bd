"""The functions of the extension. Pure."""

from typing import Protocol


class Extension(Protocol):
    def pack_names(
        self,
        commit: tuple[bytes, int],
        first: bytes,
        finds_kinds: bool,
        after: int,
        count_max: int,
        bytes_max: int,
        /,
    ) -> tuple[bytes, bytes, int, int, bool] | None:
        """Reads a directory's rows ``D`` or ``E`` from the key ``first`` on, within the limits. ``commit``: of an open
        view, which keeps its pages from being used again. Returns the packed ``names`` and the ``kinds`` after the
        cookie ``after``, in order; their last cookie; how many rows were read; and whether that was all.
        None: something is damaged or cannot be read, or the file has a later commit."""
