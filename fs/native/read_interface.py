"""The interface between Python and ``reads.c``. Pure."""

from typing import Protocol

from shoalfs.base.ids import InodeId
from shoalfs.fs.engine.interface import Engine


class Reads(Protocol):
    def begin_reads(self, engine: Engine, extents: int, returned: int, seen: int, /) -> None:
        """Pass READs to this engine, and keep at most so many offered extents. Two eventfds are signalled until the
        session ends: returned when a READ waits to be served again, seen when seen_reads() has entries."""

    def believe_until(self, boottime_s: float, /) -> None: ...

    def end_reads(self) -> None:
        """As the end of the session: READs in progress are answered with EIO."""

    def offer_pieces(self, node: int, size_bytes: int, extents: bytes, /) -> bool:
        """Set the file's size, and some of its extents, which are packed as struct extent. False if the table is
        full."""

    def expect_mappings(self, has_mappable: bool, /) -> None:
        """Whether a file may be mapped for writing. If so, no thread of the engine replies to a direct READ."""

    def is_reading(self, node: int, /) -> bool:
        """Whether a READ of the file is in progress here. The kernel has its pages locked."""

    def read_ahead_end(self, node: int, offset_bytes: int, /) -> int:
        """How far the stream with a recent READ at this offset is read ahead here; 0 if not at all."""

    def seen_reads(self) -> list[tuple[InodeId, int]]:
        """The file and offset of each READ that has found no extents since the last call: read_log.h."""

    def read_counts(self) -> tuple[int, int, int]:
        """How many READs were answered here, their bytes, and how many were returned to Python."""
