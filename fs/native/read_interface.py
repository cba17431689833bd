"""What Python and ``reads.c`` say to each other. The docstrings of the functions are there. Pure."""

from typing import NamedTuple, Protocol


class Piece(NamedTuple):
    """An extent, and where the record of its chunk lies. ``segment``: the key under which that is lent."""

    offset_bytes: int
    length_bytes: int
    chunk_offset_bytes: int
    chunk_bytes: int
    chunk_hash: bytes
    segment: int
    position_bytes: int
    hashes_offset_bytes: int
    data_offset_bytes: int


class Seen(NamedTuple):
    """A READ. ``pid``: of the thread that has caused it; 0 if that is in another namespace. ``is_taken``: by the
    extension."""

    node: int
    offset_bytes: int
    size_bytes: int
    pid: int
    is_taken: bool


class Withdrawals(Protocol):
    def withdraw_pieces(self, node: int, /) -> None: ...

    def withdraw_all_pieces(self) -> None: ...


class Reads(Withdrawals, Protocol):
    def begin_reads(self, xxhash: bytes, threads: int, pieces: int, returned: int, seen: int, /) -> bool: ...

    def believe_until(self, boottime_s: float, /) -> None: ...

    def end_reads(self) -> None: ...

    def offer_pieces(self, node: int, size_bytes: int, start: int, end: int, pieces: list[Piece], /) -> bool: ...

    def lend_segment(self, key: int, fd: int, /) -> None: ...

    def recall_segments(self) -> None: ...

    def is_reading(self, node: int, /) -> bool: ...

    def give_up_reads(self, waited_s: float, /) -> None: ...

    def seen_reads(self) -> list[tuple[int, int, int, int, bool]]: ...

    def read_counts(self) -> tuple[int, int, int]: ...


class NoPieces(Withdrawals):
    """Where there is no native extension."""

    def withdraw_pieces(self, node: int, /) -> None:
        pass

    def withdraw_all_pieces(self) -> None:
        pass
