"""The tail of a file: small writes at its end that travel in their commits, as inline extents. Pure.

A chunk has to be on disk before the log entry that links it: two requests and two syncs, one after the other. An inline
extent needs only the entry. It stays in the metadata until it is merged into a chunk with its neighbours, in the
background (docs/internals/data_path.md).

The main rule: bytes go there only if they survive as many lost disks as in the file's pool.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from shoalfs.base.buffers import Buffer
from shoalfs.base.checksum import block_hashes, chunk_hash
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import KIB, MERGED_BYTES_MAX, MERGED_EXTENTS_MAX
from shoalfs.fs.data.extent_map import Span
from shoalfs.mds.messages import Extent, Inode, Pool

TAIL_BYTES: Final = 256 * KIB  # a tail is merged each time the file has grown by so much
TAIL_BYTES_MAX: Final = 4 * TAIL_BYTES  # if merging fails or lags, writes go into chunks again, and get their errors
TAIL_PIECES_MAX: Final = 4 * MERGED_EXTENTS_MAX  # the same bound, in extents


def is_as_durable(voters: int, pool: Pool) -> bool:
    """Whether this many metadata nodes lose bytes no sooner than the pool: when the commit is acknowledged, which takes
    a majority of them and ``min_ack`` targets, and when all have the bytes."""
    return voters // 2 >= pool.min_ack - pool.data and voters > pool.parity


def inline_extent(offset_bytes: int, data: Buffer) -> Extent:
    digest = chunk_hash(block_hashes([data]))
    return Extent(offset_bytes, len(data), ChunkId(0), 0, len(data), digest, data=bytes(data))


def is_due(inode: Inode, added: Extent) -> bool:
    """Whether the tail is to be merged now that ``added`` is committed. This depends on the file alone, so it also
    holds if many clients append a little each."""
    has_grown = added.offset_bytes // TAIL_BYTES != added.end_bytes // TAIL_BYTES
    return has_grown or inode.extents % MERGED_EXTENTS_MAX == 0


def runs(spans: Iterable[Span]) -> Iterator[list[Extent]]:
    """All inline extents, as runs of neighbours that one merge can take."""
    run: list[Extent] = []
    for span in spans:
        if not isinstance(span, Extent) or not span.is_inline:
            continue
        if run and not _continues(run, span):
            yield run
            run = []
        run.append(span)
    if run:
        yield run


def _continues(run: list[Extent], extent: Extent) -> bool:
    has_room = len(run) < MERGED_EXTENTS_MAX and extent.end_bytes - run[0].offset_bytes <= MERGED_BYTES_MAX
    return has_room and extent.offset_bytes == run[-1].end_bytes


class Tail:
    """Where this client has committed inline extents of one file, as far as it has not merged them."""

    __slots__ = ("_pieces", "_size_bytes")

    def __init__(self) -> None:
        self._pieces: list[range] = []
        self._size_bytes = 0  # Invariant: the sum of their lengths

    def __bool__(self) -> bool:
        return bool(self._pieces)

    @property
    def has_room(self) -> bool:
        return self._size_bytes < TAIL_BYTES_MAX and len(self._pieces) < TAIL_PIECES_MAX

    @property
    def bounds(self) -> tuple[int, int]:
        """The first byte, and the one behind the last. There must be some."""
        return min(piece.start for piece in self._pieces), max(piece.stop for piece in self._pieces)

    def add(self, extent: Extent) -> None:
        self._pieces.append(range(extent.offset_bytes, extent.end_bytes))
        self._size_bytes += extent.length_bytes

    def within(self, start: int, end: int) -> list[range]:
        return [piece for piece in self._pieces if start <= piece.start and piece.stop <= end]

    def remove(self, pieces: Collection[range]) -> None:
        """Remove what :meth:`within` has returned, but not what was written to the same places since."""
        gone = set(map(id, pieces))
        self._pieces = [piece for piece in self._pieces if id(piece) not in gone]
        self._size_bytes = sum(map(len, self._pieces))

    def clear(self) -> None:
        self.remove(self._pieces)
