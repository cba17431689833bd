"""ExtentMap: the extents of one file, as far as this mount knows them. Pure.

A map may be partial: it records for which offsets the extent or hole is known, and returns the ranges that are not. All
that it has is of one version of the file; `fs/data/committed_state.py` ensures that.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from shoalfs.base.limits import FILE_SIZE_BYTES_MAX
from shoalfs.base.range_map import RangeMap
from shoalfs.mds.messages import Extent


class Hole(NamedTuple):
    """A range without an extent, which reads as zeros below the file's size."""

    offset_bytes: int
    end_bytes: int


type Span = Extent | Hole


def cut(extent: Extent, start: int, end: int) -> Extent:
    """The part of ``extent`` that lies in [start, end) of the file."""
    assert extent.offset_bytes <= start < end <= extent.end_bytes, (extent, start, end)
    if start == extent.offset_bytes and end == extent.end_bytes:
        return extent
    return extent.part(start, end)


def first_data(found: bytes | Iterable[Span], start: int) -> int | None:
    """The first offset from ``start`` on that has data. ``found``: the inline bytes from there on, or the extents and
    holes of a range that begins there."""
    if isinstance(found, bytes):
        return start if found else None
    return next((span.offset_bytes for span in found if isinstance(span, Extent)), None)


def first_hole(found: bytes | Iterable[Span], start: int, end: int) -> int | None:
    """The first offset in [start, end) without data. ``found``: as for :func:`first_data`."""
    if isinstance(found, bytes):
        return start + len(found) if start + len(found) < end else None
    return next((span.offset_bytes for span in found if isinstance(span, Hole)), None)


class ExtentMap:
    """Maps the known ranges of one file to their extents.

    Invariant: every extent lies within a known range. ``kept`` is called with the change in the number of bytes that
    inline extents hold here.
    """

    def __init__(self, kept: Callable[[int], None] = lambda change_bytes: None) -> None:
        self._kept = kept
        self.inline_bytes = 0
        self._extents: RangeMap[Extent] = RangeMap()
        self._known: RangeMap[None] = RangeMap()

    def __len__(self) -> int:
        return len(self._extents)

    def __iter__(self) -> Iterator[Extent]:
        return (cut(piece.value, piece.start, piece.end) for piece in self._extents.pieces(0, FILE_SIZE_BYTES_MAX))

    def overlay(self, extent: Extent) -> None:
        """Put a newer extent over what was there; its range is known from now on."""
        start, end = extent.offset_bytes, extent.end_bytes
        if extent.data or self.inline_bytes:
            self._count(len(extent.data) - self._inline_in(start, end))
        self._extents.set(start, end, extent)
        self.know(start, end)

    def know(self, start: int, end: int) -> None:
        """Mark [start, end) as known: what no extent covers there is a hole."""
        for gap in self._known.gaps(start, end):
            self._known.set(*gap, None)

    def unknown(self, start: int, end: int) -> list[tuple[int, int]]:
        """The parts of [start, end) that have to be fetched before they can be looked up."""
        return self._known.gaps(start, end)

    def covering(self, start: int, end: int) -> Extent | None:
        """The one extent that covers all of [start, end), if it is known; None: use :meth:`lookup`. Other parts of the
        extent may be overwritten."""
        return self._extents.covering(start, end)

    def lookup(self, offset_bytes: int, length_bytes: int) -> list[Span]:
        """The extents and holes of this range, in order and without gaps. All of it must be known."""
        start, end = offset_bytes, offset_bytes + length_bytes
        assert not self._known.gaps(start, end), (start, end)
        spans: list[Span] = []
        for piece in self._extents.pieces(start, end):
            if start < piece.start:
                spans.append(Hole(start, piece.start))
            spans.append(cut(piece.value, piece.start, piece.end))
            start = piece.end
        if start < end:
            spans.append(Hole(start, end))
        return spans

    def truncate(self, size_bytes: int) -> None:
        """The file was cut to ``size_bytes``: from there on it has only holes."""
        self._count(-self._inline_in(size_bytes, FILE_SIZE_BYTES_MAX))
        self._extents.clear(size_bytes, FILE_SIZE_BYTES_MAX)
        self.know(size_bytes, FILE_SIZE_BYTES_MAX)

    def forget(self) -> None:
        """Mark everything as unknown."""
        if self._known:
            self._count(-self.inline_bytes)
            self._extents, self._known = RangeMap(), RangeMap()

    def _inline_in(self, start: int, end: int) -> int:
        if not self.inline_bytes:
            return 0
        pieces = self._extents.pieces(start, end)
        return sum(piece.end - piece.start for piece in pieces if piece.value.is_inline)

    def _count(self, change_bytes: int) -> None:
        if change_bytes:
            self.inline_bytes += change_bytes
            self._kept(change_bytes)
