"""ExtentMover: moves the chunks of files to another pool, or compacts them, while programs use them.

The steps for a batch of extents, and what remains if this client dies before the next step:

1. Read the bytes, which verifies them. *Remains: nothing.*
2. Store them as new chunks in the other pool, then sync these together. *Remains: chunks that no file uses, which are
   deleted as garbage.*
3. ``MERGE_EXTENTS`` for each, which replaces extents only if they are still those that were read. *Remains: a file in
   two pools, which is as good as any; the next attempt moves the rest.*
4. The old chunks are garbage, and stay for the grace period for readers that know only them.

What a program writes meanwhile stays where the program put it. The bytes of a small file in its inode do not move;
inline extents do.
"""

import errno
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import batched
from typing import Final, NamedTuple

import msgspec
import trio

from shoalfs.base.errors import (
    ChunkNotReserved,
    DeadlineExceeded,
    LayoutConflict,
    NotLeader,
    Overloaded,
    PeerUnreachable,
    PosixError,
    SessionGone,
    ShoalError,
    StaleReceipt,
    TargetDown,
)
from shoalfs.base.ids import ChunkId, InodeId, PgId, PoolId, chunk_pg
from shoalfs.base.limits import CHUNK_BYTES_MAX, FILE_SIZE_BYTES_MAX, KIB, MERGED_EXTENTS_MAX, MIB, SCATTERED_OFFSET
from shoalfs.fs.base.gather import all_of, settle_all
from shoalfs.fs.base.interfaces import Metadata, Stored
from shoalfs.fs.chunks.chunk_reader import ChunkReader
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.mds.messages import GET_EXTENTS, Committed, Extent, ExtentMap, GetExtents, Inode, MergeExtents, Op, Storage
from shoalfs.mds.messages.space import Compact

BATCH_BYTES: Final = 64 * MIB  # the bytes that are synced together: an object store makes one object of them

OUTAGES: Final = (
    TargetDown,
    PeerUnreachable,
    DeadlineExceeded,
    Overloaded,
    NotLeader,
    SessionGone,
    StaleReceipt,
    ChunkNotReserved,
)
"""Errors that say nothing about a file: servers were away, and a later attempt may succeed."""

_PACKED_BATCH_BYTES: Final = 8 * MIB  # the memory that compaction takes from a mount, for each file
_PACKED_PIECES_MAX: Final = 4_096  # the most pieces in one chunk
_ALONE_BYTES_MIN: Final = 256 * KIB  # a header and padding add at most 3 % to such a chunk
_PIECES_AT_A_TIME: Final = 8
_RUNS_AT_A_TIME: Final = 32
_NEIGHBOURS: Final = 16  # runs that are fetched together, ahead of their pace
_PAGE_EXTENTS: Final = 1_000
_FILES_ASKED: Final = 64  # the files whose extents are requested at one time
_PASSES_MAX: Final = 6  # passes over a file that programs are writing; the pauses double
_PAUSE_S: Final = 0.5


class Control:
    """How fast a move goes, and what it leaves alone; as it stands, no limit and nothing. Methods raise ShoalError."""

    async def pace(self, size_bytes: int) -> None:
        """Return when a chunk of this size may be copied."""

    async def spared(self, inos: Collection[InodeId]) -> Collection[InodeId]:
        """Return those of the files that must not move now. Asked before a batch is copied, and before it is linked."""
        return ()

    def worked(self, took_s: float) -> None:
        """Copying a chunk, or syncing a batch, has kept servers busy for so long."""

    def linked(self, size_bytes: int) -> None:
        """A batch has ended, and this many of its bytes have moved."""


class Run(NamedTuple):
    """Extents of a file that become one chunk. Unless ``is_packed``, they are adjacent."""

    inode: Inode
    pieces: tuple[Extent, ...]
    is_packed: bool = False

    @property
    def length_bytes(self) -> int:
        return sum(piece.length_bytes for piece in self.pieces)

    @property
    def header_offset_bytes(self) -> int:
        """Where a rebuild from the headers puts the chunk (`mds/backup/salvage.py`)."""
        start = self.pieces[0].offset_bytes
        return start if self.pieces[-1].end_bytes - start == self.length_bytes else start + SCATTERED_OFFSET


def runs(inode: Inode, extents: Iterable[Extent], stays: Callable[[ChunkId], bool]) -> Iterator[Run]:
    """What is to move, in chunks of the file's usual size, unless an extent is larger by itself. ``stays``: whether a
    chunk is in the right pool already."""
    run: list[Extent] = []
    for extent in extents:
        if run:
            length_bytes = extent.end_bytes - run[0].offset_bytes
            is_next = extent.offset_bytes == run[-1].end_bytes and length_bytes <= inode.chunk_bytes
            if not is_next or stays(extent.chunk) or len(run) == MERGED_EXTENTS_MAX:
                yield Run(inode, tuple(run))
                run = []
        if not stays(extent.chunk):
            run.append(extent)
    if run:
        yield Run(inode, tuple(run))


def packed(inode: Inode, extents: Iterable[Extent]) -> list[Run]:
    """As :func:`runs`, for all of these extents. Only short stretches share a chunk with what is not adjacent, because
    such a chunk is of no use without the metadata."""
    stretches: list[list[Extent]] = []
    for extent in extents:
        if not stretches or stretches[-1][-1].end_bytes != extent.offset_bytes:
            stretches.append([])
        stretches[-1].append(extent)
    found, short = list[Run](), list[Extent]()
    for stretch in stretches:
        if stretch[-1].end_bytes - stretch[0].offset_bytes >= _ALONE_BYTES_MIN:
            found += _filled(inode, stretch)
        else:
            short += stretch
    return sorted([*found, *_filled(inode, short)], key=lambda run: run.pieces[-1].offset_bytes)


def _filled(inode: Inode, extents: Iterable[Extent]) -> Iterator[Run]:
    run, size_bytes, limit_bytes = list[Extent](), 0, min(inode.chunk_bytes, _PACKED_BATCH_BYTES)
    for extent in extents:
        if run and (size_bytes + extent.length_bytes > limit_bytes or len(run) == _PACKED_PIECES_MAX):
            yield Run(inode, tuple(run), is_packed=True)
            run, size_bytes = [], 0
        run.append(extent)
        size_bytes += extent.length_bytes
    if run:
        yield Run(inode, tuple(run), is_packed=True)


def batches(found: Iterable[Run], limit_bytes: int = BATCH_BYTES) -> list[list[Run]]:
    """Runs that are in memory at one time."""
    made: list[list[Run]] = []
    size_bytes = 0
    for run in found:
        if not made or size_bytes + run.length_bytes > limit_bytes:
            made.append([])
            size_bytes = 0
        made[-1].append(run)
        size_bytes += run.length_bytes
    return made


class ExtentMover:
    def __init__(self, metadata: Metadata, writer: ChunkWriter, reader: ChunkReader) -> None:
        self._metadata = metadata
        self._writer = writer
        self._reader = reader

    async def places(self, inode: Inode) -> dict[PoolId, int]:
        """How many bytes of the file are in which pool; 0: in the metadata. Raises ShoalError."""
        if not _has_chunks(inode):
            return {PoolId(0): inode.size_bytes} if inode.is_file else {}
        pools = {group.id: group.pool for group in self._metadata.map.groups}
        found: dict[PoolId, int] = {}
        offset, eof = 0, False
        while not eof:
            page = await self._page(inode, offset)
            for extent in page.extents:
                pool = PoolId(0) if extent.is_inline else pools.get(chunk_pg(extent.chunk), inode.pool)
                found[pool] = found.get(pool, 0) + extent.length_bytes
            eof, offset = page.eof or not page.extents, page.extents[-1].end_bytes if page.extents else 0
        return found

    async def bytes_elsewhere(self, inode: Inode, pool: PoolId) -> int:
        """How many bytes of the file's chunks are in other pools. Raises ShoalError."""
        return sum(size_bytes for there, size_bytes in (await self.places(inode)).items() if there not in (0, pool))

    async def move(self, inodes: Sequence[Inode], pool: PoolId, control: Control) -> list[int | ShoalError]:
        """Move all chunks of these files to ``pool``, those of small files together. Returns for each how many bytes
        were moved, or why that failed: LayoutConflict if programs write faster than this can move, ETXTBSY if
        ``control`` spares it.

        Raises TargetDown if there is no such pool. Cancelled or failed: some of the bytes have moved.
        """
        stays = self._stays(pool)
        outcomes: dict[InodeId, int | ShoalError] = dict.fromkeys((inode.ino for inode in inodes), 0)
        left = [msgspec.structs.replace(inode, pool=pool) for inode in inodes if _has_chunks(inode)]
        refused: dict[InodeId, ShoalError] = {}
        for attempt in range(_PASSES_MAX):
            refused = await self._pass(left, stays, control, outcomes)
            left = [inode for inode in left if inode.ino in refused and isinstance(outcomes[inode.ino], int)]
            if not left:
                break
            await trio.sleep(_PAUSE_S * 2**attempt)
            await self._metadata.refresh_map()
        busy = LayoutConflict("programs are writing to the file all the time: its last bytes were not moved")
        for inode in left:
            outcomes[inode.ino] = busy if isinstance(refused[inode.ino], LayoutConflict) else refused[inode.ino]
        return [outcomes[inode.ino] for inode in inodes]

    async def compact(self, order: Compact, large_turn: trio.Lock) -> int:
        """Carry out the leader's order to compact a file, and return how many bytes were rewritten.

        An extent is copied whole, so batches with a large one take turns, to bound the memory. Raises ShoalError; some
        bytes may have been rewritten then.
        """
        chunks, offset, moved_bytes = set(order.chunks), order.start_bytes, 0
        if order.with_inline:
            chunks.add(ChunkId(0))
        self._writer.room.forget_full()  # the last order may have freed some space
        waiting: list[Extent] = []
        while offset < order.end_bytes:
            request = GetExtents(order.ino, offset, order.end_bytes - offset, _PAGE_EXTENTS)
            page = (await self._metadata.read(GET_EXTENTS, request)).body
            waiting += [one for one in page.extents if one.chunk in chunks and offset <= one.offset_bytes]
            offset = order.end_bytes if page.eof or not page.extents else page.extents[-1].end_bytes
            ready = packed(msgspec.structs.replace(page.inode, pool=order.pool), waiting)
            waiting = list(ready.pop().pieces) if ready and offset < order.end_bytes else []
            for batch in batches(ready, _PACKED_BATCH_BYTES):
                async with large_turn if batch[0].length_bytes > _PACKED_BATCH_BYTES else nullcontext():
                    outcomes = await self._move_batch(batch, Control())
                for outcome in outcomes:
                    if isinstance(outcome, int):
                        moved_bytes += outcome
                    elif not isinstance(outcome, LayoutConflict):  # a conflict: programs have overwritten the range
                        raise outcome
        return moved_bytes

    async def _pass(
        self,
        inodes: Sequence[Inode],
        stays: Callable[[ChunkId], bool],
        control: Control,
        outcomes: dict[InodeId, int | ShoalError],
    ) -> dict[InodeId, ShoalError]:
        """Go through all extents once. Returns the files for which a replacement was refused, and why."""
        refused: dict[InodeId, ShoalError] = {}
        waiting: list[Run] = []
        asked = [(inode, 0) for inode in inodes]
        while asked or waiting:
            some, asked = asked[:_FILES_ASKED], asked[_FILES_ASKED:]
            pages = await settle_all([partial(self._page, inode, offset) for inode, offset in some])
            for (inode, _), page in zip(some, pages, strict=True):
                if isinstance(page, ShoalError):
                    outcomes[inode.ino] = page
                    continue
                waiting += runs(inode, page.extents, stays)
                if not page.eof and page.extents:
                    asked.append((inode, page.extents[-1].end_bytes))
            ready = batches(waiting)
            waiting = ready.pop() if asked and ready else []
            for batch in ready:
                wanted = [run for run in batch if not _is_given_up(outcomes[run.inode.ino])]
                for run, outcome in zip(wanted, await self._move_batch(wanted, control), strict=True):
                    before = outcomes[run.inode.ino]
                    if isinstance(outcome, LayoutConflict | StaleReceipt | ChunkNotReserved):
                        refused[run.inode.ino] = outcome
                    elif isinstance(outcome, ShoalError):
                        outcomes[run.inode.ino] = outcome
                    elif isinstance(before, int):
                        outcomes[run.inode.ino] = before + outcome
        return refused

    def _stays(self, pool: PoolId) -> Callable[[ChunkId], bool]:
        """Whether a chunk is in the pool. Raises TargetDown if there is no such pool."""
        if all(known.id != pool for known in self._metadata.map.pools):
            raise TargetDown(f"the cluster map has no pool {pool}")
        groups: set[PgId] = {group.id for group in self._metadata.map.groups if group.pool == pool}
        return lambda chunk: chunk_pg(chunk) in groups

    async def _page(self, inode: Inode, offset_bytes: int) -> ExtentMap:
        """Some extents from this offset on."""
        request = GetExtents(inode.ino, offset_bytes, FILE_SIZE_BYTES_MAX - offset_bytes, _PAGE_EXTENTS)
        return (await self._metadata.read(GET_EXTENTS, request)).body

    async def _move_batch(self, batch: Sequence[Run], control: Control) -> list[int | ShoalError]:
        """Move a batch of runs. Returns for each run its length, or why it is still where it was."""
        if not batch:
            return []
        with self._writer.discards.afterwards() as unused:
            return await self._store_and_link(batch, control, unused)

    async def _store_and_link(
        self, batch: Sequence[Run], control: Control, unused: set[ChunkId]
    ) -> list[int | ShoalError]:
        """Store the runs as new chunks, sync them, and have the leader link each.

        Returns the size or the error of each run. ``unused`` has the new chunks from when they are stored until they
        are linked.
        """
        inos = {run.inode.ino for run in batch}
        stored = await self._store_all(batch, control, await control.spared(inos), unused)
        need = await self._writer.min_ack(batch[0].inode.pool)
        held = {one.chunk: one.holders for one in stored if isinstance(one, Stored)}
        began = trio.current_time()
        receipts = await self._writer.sync(held, dict.fromkeys(held, need))
        control.worked(trio.current_time() - began)
        spared = await control.spared(inos)

        async def replace(run: Run, one: Stored | ShoalError) -> int:
            if isinstance(one, ShoalError):
                raise one
            _check_not_spared(run, spared)
            size_bytes = await self._replace(run, one._replace(receipts=receipts[one.chunk]))
            unused.discard(one.chunk)
            return size_bytes

        outcomes = await settle_all([partial(replace, run, one) for run, one in zip(batch, stored, strict=True)])
        control.linked(sum(outcome for outcome in outcomes if isinstance(outcome, int)))
        return outcomes

    async def _store_all(
        self, batch: Sequence[Run], control: Control, spared: Collection[InodeId], unused: set[ChunkId]
    ) -> list[Stored | ShoalError]:
        """Read each run and store it as a new chunk.

        Once the pool has refused a chunk, which takes long, the runs that have not begun fail with that error.
        """
        refusals: list[ShoalError] = []

        async def store(at: int, run: Run) -> Stored:
            _check_not_spared(run, spared)
            if refusals:
                raise refusals[0]
            await control.pace(run.length_bytes)
            began = trio.current_time()
            await self._fetch_neighbours(batch, at)
            payload = await self._read(run)
            try:
                stored = await self._writer.store(run.inode, run.header_offset_bytes, payload, durable=False)
            except ShoalError as error:
                refusals.append(error)
                raise
            unused.add(stored.chunk)
            control.worked(trio.current_time() - began)
            return stored

        return await settle_all([partial(store, at, run) for at, run in enumerate(batch)], _RUNS_AT_A_TIME)

    async def _read(self, run: Run) -> list[memoryview]:
        if len(run.pieces) == 1:
            return [*await self._read_piece(run.inode.ino, run.pieces[0])]
        data = bytearray()  # a view of a few bytes would keep the whole block that it was read with
        for some in batched(run.pieces, _PIECES_AT_A_TIME, strict=False):
            for views in await all_of([partial(self._read_piece, run.inode.ino, one) for one in some]):
                data += b"".join(views)
        return [memoryview(data)]

    async def _read_piece(self, ino: InodeId, piece: Extent) -> Sequence[memoryview]:
        """Read the bytes of one extent.

        Raises LayoutConflict if it cannot be read and was overwritten: a full pool deletes such chunks at once.
        """
        try:
            return await self._reader.read(piece)
        except OUTAGES:
            raise
        except ShoalError as error:
            request = GetExtents(ino, piece.offset_bytes, piece.length_bytes, _PAGE_EXTENTS)
            page = (await self._metadata.read(GET_EXTENTS, request)).body
            if any(extent.chunk == piece.chunk for extent in page.extents):
                raise
            raise LayoutConflict("the extents have changed") from error

    async def _fetch_neighbours(self, batch: Sequence[Run], at: int) -> None:
        """Small files that went out together lie side by side in one object, and come back with one request."""
        if self._reader.is_cold(batch[at].pieces[0].chunk):
            first = at - at % _NEIGHBOURS
            pieces = [piece for run in batch[first : first + _NEIGHBOURS] for piece in run.pieces]
            await self._reader.fetch_many(pieces, lambda chunk, data: None)

    async def _replace(self, run: Run, stored: Stored) -> int:
        length = run.length_bytes
        assert length <= CHUNK_BYTES_MAX, run
        at_bytes, is_linked = 0, False
        for some in batched(run.pieces, MERGED_EXTENTS_MAX, strict=False):  # only a packed run takes several commands
            pieces = tuple(piece.without_data() for piece in some)
            start, size_bytes = pieces[0].offset_bytes, sum(piece.length_bytes for piece in pieces)
            extent = Extent(start, size_bytes, stored.chunk, at_bytes, length, stored.chunk_hash, stored.fragments)
            at_bytes += size_bytes
            request = MergeExtents(run.inode.ino, pieces, extent, stored.receipts, run.is_packed)
            try:
                await self._metadata.mutate(Op.MERGE_EXTENTS, request, Committed)
                is_linked = True
            except LayoutConflict:
                if at_bytes == length and not is_linked:
                    raise
        self._writer.committed(stored)
        return length


def _has_chunks(inode: Inode) -> bool:
    return inode.is_file and inode.storage is Storage.EXTENTS


def _check_not_spared(run: Run, spared: Collection[InodeId]) -> None:
    if run.inode.ino in spared:
        raise PosixError(errno.ETXTBSY, "the file is in use, or pinned")


def _is_given_up(outcome: int | ShoalError) -> bool:
    """Whether the rest of the file would fare no better. After a damaged chunk, the others still move."""
    if isinstance(outcome, int):
        return False
    return isinstance(outcome, OUTAGES) or outcome.errno in (errno.ETXTBSY, errno.ENOSPC, errno.ESTALE)
