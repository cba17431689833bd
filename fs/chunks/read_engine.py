"""ReadEngine: supplies the native read engine (fs/engine/engine.h), and reads through it.

The engine only chooses among copies. It gets the cluster map from here, connections that were dialled and greeted as
any other, and the locations of chunks on local disks. What it fails to read, `fs/chunks/chunk_reader.py` requests again
in Python, and learns why. Each network path to a chunkserver is a server of its own for the engine.
"""

import errno
import logging
import os
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import count
from typing import Final, Never, cast

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.fragments import cut
from shoalfs.base.ids import ChunkId, TargetId
from shoalfs.base.limits import BLOCK_BYTES, DISK_SHED_MS, MIB
from shoalfs.base.machine_memory import room_bytes
from shoalfs.base.machine_processors import processors
from shoalfs.base.speeds import REQUEST_BYTES, Work
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.chunkserver.client.local_reads import REFUSED_MS, LocalReads
from shoalfs.fs.base.gather import all_of
from shoalfs.fs.base.memory import Budget
from shoalfs.fs.chunks.block_cache import Cache, PieceId, Run
from shoalfs.fs.chunks.degraded_read import Piece, fragment
from shoalfs.fs.chunks.node_cache_misses import NodeCacheMisses
from shoalfs.fs.chunks.placement import Placement
from shoalfs.fs.chunks.slowness import Done
from shoalfs.fs.engine.interface import COUNTERS, EXTENT, RANGE, Engine, Module, Result
from shoalfs.mds.client.session import MdsClient
from shoalfs.mds.messages import OBJECT_STORE, Extent
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.native import loading
from shoalfs.transport.rpc.path_state import PathState
from shoalfs.transport.waiting import Bell

log = logging.getLogger("shoal.fs.read_engine")

# The limit for a dial, and for a read without progress; then the next copy is tried, and after the last one Python.
TIMEOUT_MS: Final = 2_000
IDLE_MS: Final = 30_000  # the time until an unused connection is closed, and an unused buffer freed
REDIAL_MS: Final = 5_000  # the pause after a dial has failed
UNFIT_MS: Final = 600_000  # the pause after a connection could not be handed over
_SPENT_BYTES: Final = 8 * MIB  # bytes that stay cached for readers that follow each other closely, past the page cache
_LOOK_S: Final = 1.0
_REVIEW_S: Final = 0.025
_NO_CHUNK: Final = (0, 0, 0, 0, 0, 0, b"", b"")

type _Server = tuple[str, PathState | None]  # an address, and one of its paths or any

type Span = tuple[Piece, int, int]
"""The bytes [start, end) of a chunk or a fragment."""


def _key(piece: PieceId) -> tuple[int, int]:
    return (piece, 0) if isinstance(piece, int) else (piece[0], piece[1] + 1)


class EngineCache(Cache):
    """The read engine's cache, for what Python has fetched, rebuilt or written. So a client has only one."""

    def __init__(self, engine: Engine, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._engine = engine

    def get(self, chunk: PieceId, block: int) -> memoryview | None:
        return self._engine.peek(*_key(chunk), block * BLOCK_BYTES, (block + 1) * BLOCK_BYTES)

    def span(self, chunk: PieceId, start: int, end: int, *, keep: bool = False) -> memoryview | None:
        view = self._engine.peek(*_key(chunk), start, end)
        if view is None or len(view) < end - start:
            return None
        if not keep:
            self.were_read(chunk, start, end)
        return view

    def were_read(self, chunk: PieceId, start: int, end: int) -> None:
        self._engine.spend(*_key(chunk), start, end)

    def __contains__(self, key: tuple[PieceId, int]) -> bool:
        return self.get(*key) is not None

    def put(self, run: Run) -> None:
        self._engine.put(*_key(run.chunk), run.first * BLOCK_BYTES, run.data, False)

    def put_written(self, run: Run) -> None:
        self._engine.put(*_key(run.chunk), run.first * BLOCK_BYTES, run.data, True)

    def clear(self) -> None:
        self._engine.clear()


@dataclass(slots=True)
class _Waiter:
    done: trio.Event = field(default_factory=trio.Event)
    result: Result | None = None


class ReadEngine:
    """Supplies the native read engine, and reads through it.

    :meth:`run` must be running. ``has_page_cache``: the kernel keeps what programs have read. ``read_ahead_end``: that
    of a mount's extension, which reads ahead through this engine.
    """

    has_threads = True  # so writes may use some too; a simulation's stand-in has none

    def __init__(
        self,
        session: MdsClient,
        chunks: ChunkClient,
        budget: Budget,
        *,
        has_page_cache: bool,
        read_ahead_end: Callable[[int, int], int] = lambda ino, offset_bytes: 0,
    ) -> None:
        module = load_module()
        self.counters: Counter[str] = Counter()
        self.read_ahead_end = read_ahead_end
        self._has_page_cache = has_page_cache
        self._session = session
        self._chunks = chunks
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        spent_bytes = _SPENT_BYTES if has_page_cache else budget.cache_bytes
        self.native = module.new_engine(
            budget.cache_bytes, spent_bytes, budget.gets, processors(), TIMEOUT_MS, self._wake
        )
        self._budget = budget
        self._limit_extra()
        self.cache = EngineCache(self.native, budget.cache_bytes)
        self._local = LocalReads(chunks.call, self.native, has_page_cache=has_page_cache)
        self._placement: Placement | None = None
        self._salt = session.session
        self._servers: dict[_Server, int] = {}  # the engine's numbers, in their order
        self._server_at: dict[PathState, int] = {}  # the engine's number of each path
        self._paths: dict[int, int] = {}  # how many paths each target has
        self._groups = array("I")
        self._locating: set[int] = set()  # targets that are being asked where their chunks lie
        self._waiters: dict[int, _Waiter] = {}
        self._tickets = count()
        self._signalled = Bell()
        chunks.cleartext.on_change = self.native.end_links
        on_disk = chunks.node_cache
        self._misses = None if on_disk is None else NodeCacheMisses(on_disk, self.native, direct=has_page_cache)

    # --- reading -----------------------------------------------------------------------------------------------------

    async def read(self, spans: Sequence[Span], *, is_ahead: bool = False) -> list[list[memoryview] | None]:
        """The verified bytes of each span; None where Python has to read them. Cancelled: they reach the cache."""
        self.placement()
        ticket = next(self._tickets)
        result = self.native.submit(ticket, b"".join([RANGE.pack(*self._range(*span)) for span in spans]), is_ahead)
        if result is None:
            result = await self._finished(ticket) or [[] for _ in spans]
        pairs = zip(spans, result, strict=True)
        return [views if sum(map(len, views)) == end - start else None for (_, start, end), views in pairs]

    async def fill(self, extent: Extent, buffer: memoryview, *, bypasses_cache: bool) -> bool:
        """Put the extent's verified bytes into ``buffer``. False: Python has to read them, and the buffer may hold
        anything. No thread touches it after this call, even if that is cancelled."""

        async def fill_one(span: Span, part: memoryview) -> bool:
            ticket = next(self._tickets)
            sink = self.native.fill(ticket, RANGE.pack(*self._range(*span)), part, bypasses_cache)
            if sink is None:
                return False
            try:
                await self._finished(ticket)
            finally:
                is_filled = sink.end()
            return is_filled

        calls, at = [], 0
        for piece, start, end in spans_of(extent, self.placement()):
            calls.append(partial(fill_one, (piece, start, end), buffer[at : at + end - start]))
            at += end - start
        return at == len(buffer) and all(await all_of(calls))

    async def _finished(self, ticket: int) -> Result | None:
        waiter = self._waiters[ticket] = _Waiter()
        try:
            await waiter.done.wait()
        finally:
            del self._waiters[ticket]
        return waiter.result

    def wide_bytes(self, extent: Extent) -> int:
        """The readahead window for chunks like this one, if they need more than the usual one; else 0."""
        for piece, _, _ in spans_of(extent, self.placement()):
            return self.native.wide_bytes(piece.piece_bytes, piece.place is not None)
        return 0

    def trouble(self, piece: Piece) -> tuple[int, bool]:
        """The target because of which the engine has not read it, or 0; and whether that was merely slow."""
        return self.native.trouble(piece.chunk, 0 if piece.place is None else piece.place + 1)

    def forget_error(self, piece: Piece) -> None:
        """Python takes over the copy whose reply was an error, or wrong."""
        self.native.forget_error(piece.chunk, 0 if piece.place is None else piece.place + 1)

    def _range(self, piece: Piece, start: int, end: int) -> tuple[int | bytes, ...]:
        permit, which = self._session.permits.of(piece.chunk), 0 if piece.place is None else piece.place + 1
        return piece.chunk, piece.piece_bytes, start, end - start, which, len(permit), piece.piece_hash, permit

    def pack(self, extents: Iterable[Extent], start: int, end: int) -> bytes:
        """All extents of the bytes [start, end) of a file, for the mount's extension."""
        placement, packed = self.placement(), []
        for extent in extents:
            at = extent.offset_bytes
            for piece, low, high in spans_of(extent, placement):
                if start < at:
                    packed.append(EXTENT.pack(start, at, *_NO_CHUNK))
                packed.append(EXTENT.pack(at, at + high - low, *self._range(piece, low, high)))
                start = at = at + high - low
        if start < end:
            packed.append(EXTENT.pack(start, end, *_NO_CHUNK))
        return b"".join(packed)

    def count(self) -> None:
        """Bring ``counters`` up to date."""
        self.counters.update({name: n for name, n in zip(COUNTERS, self.native.take_counts(), strict=True) if n})

    def take_done(self) -> list[Done]:
        """What the targets have sent since the last call. The paths to a server are busy at the same time."""
        return [
            Done(
                TargetId(target),
                Work(size_bytes + replies * REQUEST_BYTES, wait_us / 1e6),
                busy_us / 1e6 / self._paths[target],
            )
            for target, replies, size_bytes, wait_us, busy_us in self.native.take_work()
        ]

    # --- supplying ---------------------------------------------------------------------------------------------------

    def placement(self) -> Placement:
        """The index of the current map, which the engine has, too."""
        cluster_map, salt = self._session.map, self._session.session
        if self._placement is None or self._placement.epoch != cluster_map.epoch or self._salt != salt:
            self._placement, self._salt = Placement(cluster_map), salt
            self._groups = array("I")
            for group in cluster_map.groups:
                self._groups.extend((group.id, len(group.targets), *group.targets))
            self._set_map(self._placement)
        return self._placement

    def _set_map(self, placement: Placement) -> None:
        targets = array("I")
        for target in sorted(self._session.map.targets, key=lambda target: target.id):
            if target.media != OBJECT_STORE and not placement.is_doubtful(target, ()):
                paths: Sequence[PathState | None] = self._chunks.router.working(target.address) or (None,)
                self._paths[target.id] = len(paths)
                for path in paths:
                    targets.extend((target.id, self._servers.setdefault((target.address, path), len(self._servers))))
        self.native.set_map(self._salt, targets.tobytes(), self._groups.tobytes())
        for (address, path), server in self._servers.items():
            if path is None:  # it stands in only while no path is known
                self.native.set_cut(server, bool(self._chunks.router.working(address)))
            else:
                self._server_at[path] = server
                self.native.set_cut(server, bool(path.failure))

    def work_on(self, path: PathState) -> Work:
        """All that the engine has done on this path, over connections of its own."""
        if (server := self._server_at.get(path)) is None:
            return Work()
        size_bytes, busy_us = self.native.work_of(server)
        return Work(size_bytes, busy_us / 1e6)

    async def _follow_paths(self) -> Never:
        router = self._chunks.router
        while True:
            changed = router.changed
            if self._placement is not None:
                self._set_map(self.placement())
            await trio.sleep(_REVIEW_S)  # a switch takes the paths to all servers with it
            await changed.wait()

    async def run(self) -> Never:
        """Supply the engine and collect its results, until cancelled. Afterwards Python reads everything."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._local.run)
                nursery.start_soon(self._look_often)
                nursery.start_soon(self._follow_paths)
                if self._misses is not None:
                    nursery.start_soon(self._misses.run)
                nursery.start_soon(self._review_while_busy)
                while True:
                    await trio.lowlevel.wait_readable(self._wake)
                    os.eventfd_read(self._wake)
                    self._serve(nursery)
        finally:
            self.native.close()
            os.close(self._wake)
            for waiter in self._waiters.values():
                waiter.done.set()

    def _serve(self, nursery: trio.Nursery) -> None:
        self._signalled.ring()
        for ticket, result in self.native.finished():
            if (waiter := self._waiters.get(ticket)) is not None:
                waiter.result = result
                waiter.done.set()
        self._close_links()
        for server in self.native.wanted_links():
            nursery.start_soon(self._dial, server)
        if self._misses is not None:
            self._misses.serve(nursery)
        for target, _, _ in self.native.unlocated(0):
            if target not in self._locating:
                self._locating.add(target)
                nursery.start_soon(self._locate, TargetId(target))

    async def _look_often(self) -> Never:
        while True:
            await next_period(_LOOK_S)
            if self._placement is not None:
                self.placement()
            self.count()
            if self.native.wants_extra():
                self._limit_extra()
            self._close_links()
            self.native.free_idle(IDLE_MS)
            if self.native.give_up(DISK_SHED_MS):
                log.warning("a local disk has not answered for %d ms: asking its chunkserver", DISK_SHED_MS)

    def _limit_extra(self) -> None:
        """Limit how far the cache may grow for wide readahead.

        Only for a mount: a job has a client in each of its workers, and each would take its part of the room.
        """
        self.native.limit_extra(self._budget.extra_cache_bytes(room_bytes()) if self._has_page_cache else 0)

    async def _review_while_busy(self) -> Never:
        """These waits need no turn of trio's loop, which would cost a reading mount more than all else in Python."""
        is_busy = False
        while True:
            if not is_busy:
                await self._signalled.wait()
            await next_period(_REVIEW_S)
            self._close_links()
            is_busy = self.native.review()

    def _close_links(self) -> None:
        for server, failure in self.native.close_links(IDLE_MS):
            if failure:
                log.info("%s: a connection for reads has ended: %s", [*self._servers][server][0], os.strerror(failure))
                self.counters["native_lines_lost"] += 1

    async def _dial(self, server: int) -> None:
        (address, path), pause_ms = [*self._servers][server], REDIAL_MS
        try:
            with trio.move_on_after(TIMEOUT_MS / 1000):
                async with self._chunks.dial_for_reads(address, path) as bare:
                    if bare is None:
                        raise OSError(errno.ENOTSUP, "only Python can move its bytes")
                    self.native.add_link(server, bare.sock.fileno(), bare.session, bare, bare.channel)
                    self.counters["native_lines_opened"] += 1
                    return
        except (ShoalError, UserError) as error:
            log.debug("%s: no connection for reads: %s", address, error)
        except OSError as error:
            log.info("%s: the read engine cannot use the connection: %s: Python reads from there", address, error)
            pause_ms = UNFIT_MS if error.errno == errno.ENOTSUP else REDIAL_MS
        self.native.no_link(server, pause_ms)

    async def _locate(self, number: TargetId) -> None:
        sizes = {ChunkId(chunk): size_bytes for _, chunk, size_bytes in self.native.unlocated(number)}
        target, remote_ms = self.placement().target(number), REDIAL_MS
        if target is not None:
            with trio.move_on_after(TIMEOUT_MS / 1000), suppress(ShoalError):  # a GET meets the same error
                remote_ms = 0 if await self._local.locate(target, sizes) else REFUSED_MS
        self._locating.remove(number)
        self.native.located(number, remote_ms)


def spans_of(extent: Extent, placement: Placement) -> Iterator[Span]:
    """The ranges of the chunk, or of its fragments, that hold the extent.

    There are none if its bytes are in the metadata, or in a pool that the map lacks.
    """
    start, end = extent.chunk_offset_bytes, extent.chunk_offset_bytes + extent.length_bytes
    if not extent.fragments:
        if not extent.is_inline:
            yield Piece(extent.chunk, None, extent.chunk_bytes, extent.chunk_hash), start, end
    elif (pool := placement.pool_of(extent.chunk)) is not None:
        for place, at, length in cut(start, end, fragment(extent, 0, pool.data).piece_bytes):
            yield fragment(extent, place, pool.data), at, at + length


@cache
def load_module() -> Module:
    """Load the read engine's extension. Raises UserError."""
    return cast("Module", loading.load("shoalfs.fs.engine._read_engine", Module))
