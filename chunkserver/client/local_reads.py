"""LocalReads: lets the read engine read chunks from the disks of this machine, without their chunkserver.

The chunkserver says where a chunk lies, and gives a read-only descriptor of its segment. Nothing of that is trusted or
ever recalled: the engine verifies every block against the hash in the metadata (fs/engine/local.c).

Chunks are read past the page cache if they were written so. A client without a page cache of its own has that of the
machine keep them from their second use on.

An open descriptor keeps a removed segment on its disk, and the disk mounted. So all are given up after KEPT_MS, and
requested again. The event loop never waits for a disk, not even to close a file.
"""

import logging
import os
import threading
from collections.abc import Awaitable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, Never, Protocol
from weakref import WeakSet

import msgspec
import trio

from shoalfs.base.errors import ChunkMissing, NotAllowed, ProtocolViolation
from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.base.limits import DIRECT_BYTES_MIN
from shoalfs.base.method import Method
from shoalfs.chunkserver.client.local_messages import LOCATE, OPEN_SEGMENT, LocateChunks, OpenSegment
from shoalfs.mds.messages import Target
from shoalfs.transport.carriers.descriptors import Taker
from shoalfs.transport.carriers.tcp import is_elsewhere
from shoalfs.transport.rpc.server import Reply

KEPT_MS: Final = 2_000
SEGMENTS_OPEN_MAX: Final = 128
REFUSED_MS: Final = 60_000  # a target that gives no descriptors is not asked for this long

_log: Final = logging.getLogger("shoal.chunkserver.local_reads")


class Call(Protocol):
    def __call__[Q: msgspec.Struct, A: msgspec.Struct](
        self, address: str, method: Method[Q, A], request: Q
    ) -> Awaitable[Reply[A]]: ...


class SegmentReader(Protocol):
    """Reads segments from duplicates of the descriptors."""

    def set_location(
        self, target: int, chunk: int, segment: int, position: int, hashes_offset: int, data_offset: int, /
    ) -> None: ...

    def add_segment(self, key: int, fd: int, /) -> None: ...

    def recall_segments(self) -> None: ...


class _Segment(NamedTuple):
    target: TargetId
    number: int
    direct: bool  # read past the page cache

    @property
    def key(self) -> int:
        """The segment's key in the engine. If two segments have the same, reads of one of them find wrong hashes."""
        return hash(self) % (1 << 63)


class LocalReads:
    """Lets the read engine read chunks from this machine's disks.

    :meth:`run` must be running. ``has_page_cache``: the kernel caches what this client reads, as for a mount.
    """

    def __init__(self, call: Call, reader: SegmentReader, *, has_page_cache: bool) -> None:
        self._call = call
        self._reader = reader
        self._has_page_cache = has_page_cache
        self._descriptors: dict[_Segment, int] = {}
        self._opened = trio.Event()
        _all.add(self)

    async def locate(self, target: Target, sizes: Mapping[ChunkId, int]) -> bool:
        """Give the reader what it needs for these chunks, as far as the target has them. False: the target gives no
        descriptors to this client. One task at a time for a target. Raises ShoalError."""
        if is_elsewhere(target.address):
            return False  # asking would delay the first read by a connection of its own
        try:
            locations = (await self._call(target.address, LOCATE, LocateChunks(target.id, tuple(sizes)))).body.locations
            if len(locations) != len(sizes):
                raise ProtocolViolation(f"{target.address} located {len(locations)} chunks of {len(sizes)}")
            for (chunk, size_bytes), at in zip(sizes.items(), locations, strict=True):
                if at is not None:
                    direct = size_bytes >= DIRECT_BYTES_MIN and (self._has_page_cache or not at.is_repeated)
                    segment = _Segment(target.id, at.segment, direct)
                    await self._open(target, segment)
                    offsets = at.position_bytes, at.hashes_offset_bytes, at.data_offset_bytes
                    self._reader.set_location(target.id, chunk, segment.key, *offsets)
        except (NotAllowed, OSError) as error:
            _log.debug("target %d is read through its chunkserver: %s", target.id, error)
            return False
        return True

    async def _open(self, target: Target, segment: _Segment) -> None:
        """Get a descriptor of a segment from its server, and give it to the engine.

        Raises NotAllowed if the server refuses.
        """
        if segment in self._descriptors or len(self._descriptors) >= SEGMENTS_OPEN_MAX:
            return
        with suppress(ChunkMissing), Taker() as taker:  # its chunks may have been moved or deleted
            request = OpenSegment(target.id, segment.number, segment.direct, taker.ticket)
            refusal = (await self._call(target.address, OPEN_SEGMENT, request)).body.refusal
            if refusal or (fd := taker.take()) is None:
                raise NotAllowed(refusal or "no file descriptor was received")
            self._descriptors[segment] = fd
            self._reader.add_segment(segment.key, fd)
            self._opened.set()

    async def run(self) -> Never:
        """Give up descriptors until cancelled, and then all of them."""
        try:
            while True:
                await self._opened.wait()
                await trio.sleep(KEPT_MS / 1000)
                self._opened = trio.Event()
                self._give_up()
        finally:
            self._give_up()

    def _give_up(self) -> None:
        self._reader.recall_segments()  # first: only the last close of a file can wait for the disk
        descriptors, self._descriptors = self._descriptors.values(), {}
        if descriptors:
            try:
                trio.lowlevel.start_thread_soon(partial(_close_all, descriptors), lambda result: result.unwrap())
            except threading.ThreadError:
                _close_all(descriptors)

    def close_inherited(self) -> None:
        """Close the descriptors in a forked process, which would keep the files open for as long as it runs."""
        _close_all(self._descriptors.values())
        self._descriptors = {}


def _close_all(descriptors: Iterable[int]) -> None:
    for fd in descriptors:
        with suppress(OSError):  # nothing was written, and the descriptor is gone in any case
            os.close(fd)


def _after_fork() -> None:
    for reads in _all:
        reads.close_inherited()


_all: Final[WeakSet[LocalReads]] = WeakSet()
os.register_at_fork(after_in_child=_after_fork)
