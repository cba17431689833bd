"""Permits: the tokens that the leader gives a restricted client, which presents them to chunkservers. Pure."""

from bisect import bisect_right, insort
from collections.abc import Callable, Sequence
from typing import Final

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import ChunkId, chunk_sequence
from shoalfs.mds import messages as m
from shoalfs.mds.messages.grants import PermittedChunks

PERMITS_KEPT_MAX: Final = 131_072  # 25 MiB. A read of a chunk whose permit was dropped fetches its extents again


class Permits:
    """Keeps a restricted client's permits, by chunk. It stays empty for other clients."""

    def __init__(self, on_first: Callable[[], None] = lambda: None) -> None:
        self.has_any = False
        self._on_first = on_first  # is called before the first permit is kept
        self._of_chunks = BoundedDict[ChunkId, bytes](PERMITS_KEPT_MAX)
        self._of_ranges: list[tuple[int, int, bytes]] = []  # first and end of reserved sequence numbers, in order

    def learn(self, reply: object) -> None:
        """Keep the permits in a reply of the metadata service, if it has any."""
        if isinstance(reply, m.ExtentMap):
            self._keep(reply.extents, reply.permits)
        elif isinstance(reply, m.FetchedMany):
            for item in reply.items:
                self._keep(item.extents, item.permits)
        elif isinstance(reply, PermittedChunks) and reply.permit:
            self._note_one()
            insort(self._of_ranges, (reply.first_sequence, reply.first_sequence + reply.count, reply.permit))

    def of(self, chunk: ChunkId) -> bytes:
        """Return the permit for a chunk, or empty bytes if there is none."""
        if self._of_ranges:
            sequence = chunk_sequence(chunk)
            first, end, permit = self._of_ranges[bisect_right(self._of_ranges, (sequence + 1,)) - 1]
            if first <= sequence < end:
                return permit
        return self._of_chunks.get(chunk, b"")

    def of_all(self, chunks: Sequence[ChunkId]) -> tuple[bytes, ...]:
        return tuple(map(self.of, chunks)) if self._of_ranges or self._of_chunks else ()

    def _note_one(self) -> None:
        if not self.has_any:
            self.has_any = True
            self._on_first()

    def _keep(self, extents: Sequence[m.Extent], permits: Sequence[bytes]) -> None:
        for extent, permit in zip(extents, permits, strict=False):
            self._note_one()
            self._of_chunks[extent.chunk] = permit
