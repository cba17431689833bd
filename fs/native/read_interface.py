"""The interface between Python and ``reads.c``. The docstrings of the functions are there. Pure."""

from typing import NamedTuple, Protocol

from shoalfs.fs.engine.interface import Engine


class Seen(NamedTuple):
    """A READ. ``pid``: of the thread that has caused it; 0 if that is in another namespace. ``is_offered``: the
    extension had its extents."""

    node: int
    offset_bytes: int
    size_bytes: int
    pid: int
    is_offered: bool


class Withdrawals(Protocol):
    def withdraw_pieces(self, node: int, /) -> None: ...

    def withdraw_all_pieces(self) -> None: ...


class Reads(Withdrawals, Protocol):
    def begin_reads(self, engine: Engine, extents: int, returned: int, seen: int, /) -> None: ...

    def believe_until(self, boottime_s: float, /) -> None: ...

    def end_reads(self) -> None: ...

    def offer_pieces(self, node: int, size_bytes: int, extents: bytes, /) -> bool: ...

    def is_reading(self, node: int, /) -> bool: ...

    def seen_reads(self) -> list[tuple[int, int, int, int, bool]]: ...

    def read_counts(self) -> tuple[int, int, int]: ...


class NoPieces(Withdrawals):
    """Where there is no native extension."""

    def withdraw_pieces(self, node: int, /) -> None:
        pass

    def withdraw_all_pieces(self) -> None:
        pass
