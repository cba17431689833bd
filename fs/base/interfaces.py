"""Interfaces between the parts of a mount: the metadata session, the chunkservers and the kernel.

`mds/client/session.py` and `chunkserver/client/chunk_client.py` implement the first two over the network. Tests
implement them over a dictionary and over the real state machine. Both interfaces raise only errors of
`base/errors.py`.
"""

from collections import Counter
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from operator import attrgetter
from typing import NamedTuple, Protocol

import msgspec

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import ShoalError
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import NO_SESSION, ChunkId, InodeId, SessionId, TargetId
from shoalfs.base.method import Message, Method
from shoalfs.chunkserver.client.messages import ChainLink, Put, PutChain, Wanted
from shoalfs.mds.client.outages import Outages
from shoalfs.mds.messages import ClusterMap, Extent, Inode, Op, Receipt, Room, Target


class Stored(NamedTuple):
    """A chunk that at least ``min_ack`` targets have stored. ``fragments``: as in the chunk's extents."""

    chunk: ChunkId
    chunk_hash: bytes
    receipts: tuple[Receipt, ...]
    fragments: bytes = b""

    @property
    def is_durable(self) -> bool:
        """Whether it is on their disks. Only then may it be committed."""
        return all(map(attrgetter("durable"), self.receipts))

    @property
    def holders(self) -> tuple[TargetId, ...]:
        return tuple(receipt.target for receipt in self.receipts)

    def extent(self, size_bytes: int) -> Extent:
        """The extent of a file that consists of this chunk."""
        return Extent(0, size_bytes, self.chunk, 0, size_bytes, self.chunk_hash, self.fragments)

    def is_current(self, epochs: Mapping[TargetId, int]) -> bool:
        """Whether each receipt has its target's current epoch. ``epochs``: those in the cluster map."""
        return all(epochs.get(receipt.target) == receipt.target_epoch for receipt in self.receipts)


class Answer[BodyT: msgspec.Struct](Protocol):
    """The reply to a read request: the message, and the raw bytes that came with it."""

    @property
    def body(self) -> BodyT: ...

    @property
    def payload(self) -> memoryview: ...


class Metadata(Protocol):
    """One session with the metadata service."""

    @property
    def session(self) -> SessionId: ...

    @property
    def map(self) -> ClusterMap:
        """The newest cluster map that this session has received."""

    @property
    def voters(self) -> int:
        """How many metadata nodes would store an inline extent. 0: the cluster takes none."""

    @property
    def outages(self) -> Outages: ...

    @property
    def room(self) -> Room:
        """The room for uncommitted writes, as the leader has last reported it."""

    def now_ns(self) -> int:
        """The cluster's time of day, for a change that is made here."""

    async def refresh_map(self) -> ClusterMap:
        """Fetch the current cluster map."""

    async def read[Q: msgspec.Struct, A: msgspec.Struct](self, method: Method[Q, A], request: Q) -> Answer[A]:
        """Ask the leader, again until it answers or the session's timeout ends."""

    async def mutate[M: Message](self, op: Op, request: Message, reply: type[M], session: SessionId = NO_SESSION) -> M:
        """Apply a change at most once, even if the leader changes meanwhile. ``session``: under this one, or never.

        Raises the error of the change; SessionGone if the session has ended; PeerUnreachable or DeadlineExceeded if no
        leader answered in time, which never happens on a mount. After these two, or when cancelled, the change may have
        been applied.
        """

    async def chunk_sequence(self) -> int:
        """A chunk sequence number that is reserved for this session and was never returned before."""

    async def wait_closed(self, ino: InodeId) -> None:
        """Return when the closes of the file that did not wait are committed, or lost. Raises ShoalError."""

    async def report_removals(self) -> None:
        """Return when the leader knows of all removals and closes that have returned. Raises ShoalError."""

    def keep_times(self, inode: Inode) -> None:
        """Make the next commit of a file keep these times. The file is empty, or has uncommitted bytes."""

    def limit_buffers(self) -> None:
        """The reservation has shrunk, so the native extension must accept fewer bytes."""

    def renew_soon(self) -> None:
        """Renew the session at once, for a new :attr:`room`."""


class DiskCache(Protocol):
    """The cache on this machine's disk (`chunkserver/client/node_cache.py`). It returns None instead of any error."""

    missed_bytes: Counter[TargetId]

    async def get(
        self, target: TargetId, wanted: Wanted, start: int, end: int, *, is_fragment: bool
    ) -> memoryview | None:
        """Exactly this range of a chunk that ``target`` has."""

    async def get_many(self, target: TargetId, wanted: Sequence[Wanted]) -> list[memoryview | None]:
        """Whole chunks, within the limits of GET_MANY."""

    async def keep(self, target: TargetId, wanted: Wanted, start: int, end: int, *, is_fragment: bool) -> bool:
        """Have the chunk fetched unless it is there. Returns whether the cache, or its group, has it then."""


class Chunks(Protocol):
    """Requests to the chunkservers."""

    @property
    def node_cache(self) -> DiskCache | None:
        """The cache on this machine's disk, if any. Readers ask it before any target."""

    async def put(
        self,
        target: Target,
        *,
        chunk: ChunkId,
        ino: InodeId,
        offset_bytes: int,
        payload: Buffer | Sequence[Buffer],
        chunk_hash: bytes,
        durable: bool,
        fragment: Fragment | None = None,
        is_promised: bool = False,
        timeout_ms: int,
    ) -> Receipt:
        """Store a chunk, or a fragment of one, on one target. The buffers must not change until this returns."""

    def begin_put(self, target: Target, put: Put, done: Callable[[Receipt | ShoalError], None]) -> bool:
        """As :meth:`put` without a task: ``done`` gets the result later. False: nothing was sent; use :meth:`put`."""

    async def put_many(self, target: Target, puts: Sequence[Put]) -> list[Receipt | ShoalError]:
        """Store small chunks on one target with one request. Returns the result of each, in their order."""

    async def put_chain(
        self, target: Target, request: PutChain, payload: Buffer | Sequence[Buffer]
    ) -> Sequence[ChainLink]:
        """Store a chunk on all targets of the request; ``target`` is the first of them. Returns the result of each, in
        their order. The buffers must not change until this returns."""

    async def get(
        self,
        target: Target,
        *,
        chunk: ChunkId,
        chunk_bytes: int,
        chunk_hash: bytes,
        offset_bytes: int,
        length_bytes: int,
    ) -> memoryview:
        """Fetch exactly this range of the chunk, verified against its hash. Raises ChunkMissing, ChunkCorrupt."""

    async def get_many(self, target: Target, wanted: Sequence[Wanted]) -> list[memoryview | ShoalError]:
        """Fetch small chunks whole. Returns for each, in order, its verified bytes, or ChunkMissing or ChunkCorrupt."""

    async def sync(self, target: Target, chunks: Sequence[ChunkId]) -> tuple[Receipt, ...]:
        """Write chunks that the target holds to its disk. Returns a receipt for each chunk that it has."""


class ThreadState(NamedTuple):
    state: str  # R: runnable; D: waits for a lock, a page or memory; S: sleeps; X: has ended; ...
    cpu_ticks: int


class Kernel(Protocol):
    """Invalidates what the kernel has cached. Except where noted, no method waits for a lock that a program's request
    may hold."""

    # Built-in containers with all inodes for which :meth:`is_forgetting` holds.
    stale_tables: tuple[Container[InodeId], ...]

    def is_recent(self) -> bool:
        """Whether an invalidation holds even if the inode is evicted, and built again from an earlier reply; and
        whether a direct write drops the pages that it outdates."""

    def forget_names(self) -> None:
        """Make the kernel look up every name again before its next use."""

    def forget_attributes(self, ino: InodeId) -> bool:
        """Make the kernel request the attributes again, the size included. False: it does not have the inode."""

    def forget_pages(self, ino: InodeId) -> None:
        """Invalidate pages and attributes soon."""

    async def wait_for_pages(self, ino: InodeId) -> None:
        """Wait until the invalidations that were requested so far are done. Not in a request that holds pages."""

    def is_forgetting(self, ino: InodeId) -> bool:
        """Whether an invalidation of pages is still in progress."""

    async def wait_for_recalled_pages(self, inodes: Sequence[InodeId]) -> None:
        """As :meth:`wait_for_pages`, but returns after a second if a page stays locked."""

    async def drop_range(self, ino: InodeId, offset_bytes: int, length_bytes: int) -> bool:
        """Drop these pages in ascending order. False: it has got only as far as one that is locked."""

    async def extend(self, ino: InodeId, size_bytes: int) -> None:
        """Raise the kernel's size of the file to this, if it is smaller."""

    def extend_closed(self, ino: InodeId, size_bytes: int) -> None:
        """As :meth:`extend`, for a file that no program has open."""

    async def thread_states(self, threads: Collection[int]) -> dict[int, ThreadState]:
        """The states of threads that have sent requests."""
