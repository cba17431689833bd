"""The interface between Python and ``reads.c`` and ``lines.c``. The docstrings of the functions are there. Pure."""

from enum import IntEnum
from typing import NamedTuple, Protocol


class Piece(NamedTuple):
    """An extent, and where its chunk is: in a record of a segment, or at a target that a line leads to. ``segment`` and
    ``line`` are the keys under which these were added; one of them is 0."""

    offset_bytes: int
    length_bytes: int
    chunk_offset_bytes: int
    chunk_bytes: int
    chunk_hash: bytes
    segment: int = 0
    position_bytes: int = 0
    hashes_offset_bytes: int = 0
    data_offset_bytes: int = 0
    line: int = 0
    target: int = 0
    chunk: int = 0
    permit: bytes = b""


class LineState(IntEnum):
    OPEN = 0
    CLOSED = 1  # by the server or the network
    LATE = 2  # an answer has not come in time
    GARBLED = 3  # something came that is no answer to a GET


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


class Lines(Protocol):
    def use_tls(self, library: bytes, /) -> bool: ...

    def add_line(self, key: int, fd: int, finished: bytes, timeout_ms: int, /) -> bool: ...

    def recall_line(self, key: int, /) -> None: ...

    def line_status(self, key: int, /) -> tuple[int, int]: ...


class Reads(Withdrawals, Lines, Protocol):
    def begin_reads(
        self, xxhash: bytes, threads: int, pieces: int, cache_blocks: int, returned: int, seen: int, /
    ) -> bool: ...

    def believe_until(self, boottime_s: float, /) -> None: ...

    def end_reads(self) -> None: ...

    def offer_pieces(self, node: int, size_bytes: int, start: int, end: int, pieces: list[Piece], /) -> bool: ...

    def add_segment(self, key: int, fd: int, /) -> None: ...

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
