"""Joins the result of a read from bytes in memory, bytes from chunks, and zeros for holes. Pure."""

from collections.abc import Iterable, Iterator

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import ShoalError
from shoalfs.base.limits import MIB
from shoalfs.fs.data.extent_map import Span
from shoalfs.mds.messages import Extent


def extents_of(spans: Iterable[Span]) -> list[Extent]:
    """The extents, without the holes."""
    return [span for span in spans if isinstance(span, Extent)]


def place(extents: Iterable[Extent], read: Iterable[list[memoryview] | ShoalError]) -> Iterator[tuple[int, Buffer]]:
    """The bytes that were read from extents, each buffer with its offset in the file."""
    for extent, views in zip(extents, read, strict=True):
        assert not isinstance(views, ShoalError)
        offset = extent.offset_bytes
        for view in views:
            yield offset, view
            offset += len(view)


def gaps_in(pieces: Iterable[tuple[int, Buffer]], start: int, end: int) -> list[tuple[int, int]]:
    """The parts of [start, end) that ``pieces``, in order, do not cover."""
    gaps: list[tuple[int, int]] = []
    for offset, data in pieces:
        if start < offset:
            gaps.append((start, offset))
        start = offset + len(data)
    if start < end:
        gaps.append((start, end))
    return gaps


def clear(buffer: memoryview) -> None:
    """Fill it with zeros, without taking as much memory again."""
    zeros = memoryview(bytes(min(MIB, len(buffer))))
    for at in range(0, len(buffer), MIB):
        buffer[at : at + MIB] = zeros[: len(buffer) - at]


def join(start: int, end: int, pieces: list[tuple[int, Buffer]]) -> Buffer:
    """The pieces at their offsets, zeros between them. Not copied if one piece is all."""
    if len(pieces) == 1 and pieces[0][0] == start and len(pieces[0][1]) == end - start:
        return pieces[0][1]
    whole = bytearray(end - start)
    for offset, data in pieces:
        whole[offset - start : offset - start + len(data)] = data
    return whole
