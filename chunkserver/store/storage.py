"""What a target needs from the store that holds its chunks: on a disk (chunk_store.py), or in an object store.

The methods may run in any thread, and block. A number says what to sync to make a chunk durable: on a disk that of a
segment.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import ShoalError, TargetDown, TargetFull
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.chunkserver.store.index import Row
from shoalfs.chunkserver.store.reader import Blocks
from shoalfs.chunkserver.store.target_dir import ScrubFile


class Usage(NamedTuple):
    capacity_bytes: int
    used_bytes: int
    chunks: int
    segments: int
    quarantined: int
    dead_bytes: int = 0  # disk space of deleted and quarantined chunks
    foreign_bytes: int = 0  # the part of ``used_bytes`` that is not in segments
    whole_bytes: int = 0  # what it registers with, if ``capacity_bytes`` is a share or a limit


class Reads(Protocol):
    """Every byte that is returned was verified."""

    def get_cached(self, chunk: ChunkId, offset_bytes: int, length_bytes: int) -> Blocks | None:
        """Return blocks from memory, without waiting. After None, :meth:`get` waits, or says what is wrong."""

    def get(self, chunk: ChunkId, offset_bytes: int, length_bytes: int) -> Blocks:
        """Return the verified blocks that cover a range. Raises ChunkMissing, ChunkCorrupt, BadMessage, TargetDown."""

    def get_many(self, chunks: Sequence[ChunkId], bytes_max: int, chunk_bytes_max: int) -> list[Blocks | ShoalError]:
        """Each chunk whole, or its error."""


class Storage(Protocol):
    """The store of one target's chunks.

    ``failed``: why nothing is written now. ``given_up``: the same, but its caller has decided it.
    ``has_disk_failed``: the reason is a local disk.
    """

    @property
    def has_disk_failed(self) -> bool: ...

    @property
    def given_up(self) -> str: ...

    @property
    def counters(self) -> Counter[str]: ...

    @property
    def path(self) -> str: ...

    @property
    def uuid(self) -> bytes: ...

    @property
    def media(self) -> str:
        """The class of the target (``Target`` of the cluster map); empty: that of the device."""

    @property
    def failed(self) -> str: ...

    @property
    def withdrawn(self) -> str:
        """Why another server has the target now; empty while it is this one's."""

    withheld_bytes: int  # what only promised chunks may use, besides the reserve

    @property
    def reader(self) -> Reads: ...

    @property
    def is_ours(self) -> bool:
        """Whether no other server can have taken over the target. Does not wait."""

    def put(
        self,
        *,
        chunk: ChunkId,
        ino: InodeId,
        offset_bytes: int,
        data: Sequence[Buffer],
        expected_hash: bytes,
        replaces_other: bool = False,
        fragment: Fragment | None = None,
        is_promised: bool = False,
    ) -> int:
        """Store the chunk. Returns what to sync."""

    def sync(self, segment: int) -> None:
        """Return when everything that was put there before this call is durable."""

    def sync_round(self) -> None:
        """Make everything durable that was not asked for. Called every few seconds."""

    def rows_of(self, chunks: Iterable[ChunkId]) -> list[tuple[ChunkId, Row]]: ...

    def delete(self, chunks: Iterable[ChunkId]) -> None: ...

    def reclaim_space(self) -> bool:
        """Free some of the space of deleted chunks. Called every few seconds."""

    def chunks_after(self, chunk: ChunkId, count: int) -> list[tuple[ChunkId, Row]]: ...

    def verify(self, chunk: ChunkId, *, deep: bool) -> Row: ...

    def read_scrub(self) -> ScrubFile: ...

    def write_scrub(self, scrub: ScrubFile) -> None: ...

    def usage(self) -> Usage: ...

    def give_up(self, reason: str) -> None: ...

    def judge(self, error: Exception) -> TargetDown | TargetFull: ...

    def close(self) -> None: ...

    def abandon(self) -> None: ...
