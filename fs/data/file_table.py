"""FileTable: creates the parts that store and read the bytes of one mount, and keeps the data of its files.

There is one FileData per inode as long as anything of it is worth keeping: dirty bytes or cached extents. So a file
that is opened again finds what its last close left. Most files of an ingest are never opened again, and a FileData
would cost more than storing them. So those that were closed in the native extension get theirs at their first use.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, cast

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.base.limits import FLUSHES_IN_FLIGHT_MAX, MIB
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.base.interfaces import Chunks, Metadata, Stored
from shoalfs.fs.base.loss_fence import ANY_USER, LossFence
from shoalfs.fs.base.loss_list import Call, Change, LossList, Place
from shoalfs.fs.base.memory import Budget
from shoalfs.fs.chunks.bad_replica_reports import BadReplicaReports
from shoalfs.fs.chunks.chunk_reader import ChunkReader
from shoalfs.fs.chunks.chunk_writer import ChunkWriter, Write
from shoalfs.fs.chunks.read_engine import ReadEngine
from shoalfs.fs.chunks.replication import Replication
from shoalfs.fs.chunks.slow_targets import SlowTargets
from shoalfs.fs.data.chunk_growth import ChunkGrowth
from shoalfs.fs.data.committer import sync_units
from shoalfs.fs.data.dirty_file import FileServices
from shoalfs.fs.data.extent_mover import ExtentMover
from shoalfs.fs.data.file_data import FileData, Services
from shoalfs.fs.data.merging.merge_queue import MergeQueue
from shoalfs.fs.data.pending_writes import ClosedBytes, Unit
from shoalfs.fs.data.readahead import Readahead
from shoalfs.fs.data.writeback import WriteBack
from shoalfs.fs.data.written_files import WrittenFiles
from shoalfs.mds.messages import Extent, Inode

FILES_KEPT_MAX: Final = 16_384  # closed files whose extents are remembered

INLINE_KEPT_BYTES_MAX: Final = 128 * MIB  # the bytes of small files that are closed


class TableCalls(NamedTuple):
    """What the table needs of the parts above it. The defaults suit a client without a kernel or a supervisor."""

    is_open: Callable[[InodeId], bool] = lambda ino: False  # open files are never dropped
    make: Callable[[Services, Inode], FileData] = FileData
    fence: LossFence = LossFence()
    losses: LossList | None = None


_NOTHING_ABOVE: Final = TableCalls()


class FileTable:
    """The data of a mount's files, and the parts that store and read it.

    ``counters`` are for operators: see docs/internals/data_path.md.

    ``has_page_cache``: the kernel keeps what programs have read, so the read cache need not. It drops what they have
    written to small files when it sees the new mtime, so the read cache keeps that."""

    def __init__(
        self,
        metadata: Metadata,
        chunks: Chunks,
        budget: Budget,
        engine: ReadEngine,
        *,
        replication: Replication = "fanout",
        above: TableCalls = _NOTHING_ABOVE,
        has_page_cache: bool = False,
    ) -> None:
        self.engine, self.fence, self.losses = engine, above.fence, above.losses or LossList(is_kept=False)
        self._gets, self._share = budget.gets, budget.share
        self._make = above.make
        self.counters: Counter[str] = engine.counters
        self.readahead = Readahead(self.counters, budget.cache_bytes, engine)
        self._merger = MergeQueue(self.counters)
        self._bad_replicas = BadReplicaReports(metadata)
        self._files: dict[InodeId, FileData] = {}
        self._order: OrderedDict[InodeId, FileData] = OrderedDict()  # those not in the next, least recently used first
        self._open: dict[InodeId, int] = {}  # that were too old but open, with their inline bytes: see `_retire`
        self._is_open = above.is_open
        self._inline_bytes = self._open_bytes = 0  # the inline bytes of all files here, and of those in `_open`
        self._crowded = trio.Event()
        files_max, bytes_max = int(FILES_KEPT_MAX * budget.share), int(INLINE_KEPT_BYTES_MAX * budget.share)
        self.written = WrittenFiles(files_max, bytes_max // 2, self._inline_kept)  # none of them has a FileData
        self._cache = engine.cache
        written = self._cache if has_page_cache else None
        self.reader = ChunkReader(metadata, chunks, self._bad_replicas, self.counters, engine)
        natively, puts = engine.has_threads, budget.puts
        self.writer = writer = ChunkWriter(
            metadata, chunks, self._bad_replicas, self.counters, replication, written, natively=natively, puts_max=puts
        )
        self._write_back = WriteBack(budget.dirty_bytes, metadata, writer)
        self.budget = self._write_back.budget
        self.reservation = self._write_back.reservation
        self._services: Services = FileServices(
            metadata=metadata,
            writer=writer,
            reader=self.reader,
            budget=self._write_back.budget,
            reservation=self.reservation,
            growth=ChunkGrowth(metadata, self.budget, self.reservation, self._write_back.streams),
            counters=self.counters,
            wrote=self._wrote,
            cleaned=self._write_back.cleaned,
            inline_kept=self._inline_kept,
            read_ahead=self.readahead.note,
            merge=self._merger.ask,
            watch_tail=self._merger.watch_tail,
            lost=partial(_report_loss, self),
            discard=writer.discards.add,
        )
        self.reader.limit_gets(budget.gets)
        self.slow_targets = SlowTargets(metadata, [self.writer.take_done, engine.take_done])
        self.peek = self._files.get  # as :meth:`find`, but it makes no FileData
        # Closed, pending files without a FileData: each as it was empty, but with the times that it will keep.
        self.unopened: dict[InodeId, tuple[Inode, ClosedBytes]] = {}
        self.tables = (self._files.keys(), self.unopened.keys())  # see `Known` in fs/native/miss_interface.py

    @contextmanager
    def fetching_singly(self) -> Iterator[None]:
        """Fetch one range at a time while the block runs, so that readers wait for one another."""
        self._services.reader.limit_gets(1)
        try:
            yield
        finally:
            self._services.reader.limit_gets(self._gets)

    def drop_cached(self) -> None:
        """Drop the read cache, and what is cached of the bytes of files that have nothing uncommitted."""
        self._cache.clear()
        self.written.clear()
        for file in self._files.values():
            if not file.is_dirty:
                file.forget()

    def mover(self, *, in_reserves: bool = False) -> ExtentMover:
        """Moves the chunks of files to other pools, or compacts them."""
        return ExtentMover(
            self._services.metadata, self.writer.in_reserves if in_reserves else self.writer, self.reader
        )

    async def pressed(self) -> None:
        """Wait until writers use more than half of the memory that they may."""
        await self._write_back.pressed()

    def progress(self) -> int:
        """Return a number that rises whenever bytes are stored or committed."""
        return self._write_back.progress()

    def is_storing(self) -> bool:
        """Whether chunks are on their way to a target."""
        return self.writer.is_storing

    def stream_bytes(self) -> dict[InodeId, int]:
        """Return the uncommitted bytes of each file that is written as a stream."""
        return self._write_back.stream_bytes()

    @property
    def dirty_bytes(self) -> int:
        """The memory that uncommitted bytes use."""
        return self._services.budget.used_bytes

    def file(self, inode: Inode) -> FileData:
        """The data of this file, created if it is missing. A caller that opens the file must also call its
        ``refresh``."""
        file = self._files.get(inode.ino)
        if file is None:
            if (closed := self.unopened.pop(inode.ino, None)) is not None:
                self.budget.charge(-closed[1].size_bytes)
                file = self._make(self._services, closed[0])
                file.resume_close(closed[1])
            elif (created := self.written.chunks.get(inode.ino)) is not None:
                file = self._make(self._services, created[0])
                file.created_with(created[1])
                if (data := self.written.get(created[0])) is not None:
                    self.writer.cache(created[1], data)
            else:
                file = self._make(self._services, inode)
            file.refresh(inode, self.written.get(inode))
            self.written.drop(inode.ino)
        self._keep(file)
        return file

    def find(self, ino: InodeId) -> FileData | None:
        """The data of this file if it is kept, open or not. It always is if the file has uncommitted bytes."""
        closed = self.unopened.get(ino)
        return self._files.get(ino) if closed is None else self.file(closed[0])

    def add_unopened(self, inode: Inode, data: bytes) -> ClosedBytes:
        """A new file was closed with these bytes, which fit into one chunk."""
        inline = data if len(data) <= inode.inline_bytes_max else None
        closed = ClosedBytes((Unit(((0, data),)),), 0, 1, len(data), None, True, inline)
        self.unopened[inode.ino] = inode, closed
        self.budget.charge(len(data))
        return closed

    def created_unopened(self, inode: Inode) -> None:
        """The leader has such a file, with these attributes."""
        (unit,) = self.unopened.pop(inode.ino)[1].units
        self.budget.charge(-unit.payload_bytes)
        self.counters["plain_files"] += 1
        if unit.stored is not None:
            self.writer.committed(unit.stored)
        if inode.nlink:
            self.written.add(inode, cast("bytes", unit.payload[0].obj), unit.stored)

    async def store_closed(self, closes: Mapping[InodeId, ClosedBytes]) -> None:
        """Store the chunks of new files together, with one attempt. Each says afterwards whether it is stored."""
        writes: dict[Unit, Write] = {}
        for ino, closed in closes.items():
            if (file := self._files.get(ino)) is not None:
                await file.wait_streamed(closed.units)
                writes |= {unit: Write(file.committed_inode, unit.offset_bytes, unit.payload) for unit in closed.units}
            elif ino in self.unopened:
                writes[closed.units[0]] = Write(self.unopened[ino][0], 0, closed.units[0].payload, False)
        await sync_units(self.writer, writes)
        missing = [unit for unit in writes if unit.stored is None]
        for unit, result in zip(missing, await self.writer.store_many([writes[unit] for unit in missing]), strict=True):
            if isinstance(result, Stored):
                unit.stored = result

    def kept_among(self, inos: Sequence[InodeId]) -> set[InodeId]:
        """The inodes that :meth:`find` finds."""
        return self._files.keys() & inos | self.unopened.keys() & inos

    async def sync(self, inode: Inode) -> None:
        """Make durable what this mount wrote to the file, open or closed. Raises ShoalError."""
        file = self.find(inode.ino)
        if file is not None and file.is_dirty:
            await file.flush(durable=True)

    def allocate(self, file: FileData, end_bytes: int) -> None:
        """A fallocate of the open file up to here returns without a request."""
        file.promise(max(file.opener.allocated_bytes, file.page_end(end_bytes)))
        self.reservation.allocate(file.ino, file.opener.allocated_bytes)

    def closed(self, ino: InodeId) -> None:
        """The last handle of the file has ended."""
        self.reservation.end_allocation(ino)
        if ino in self._open:
            self._keep(self._files[ino])

    def removed(self, ino: InodeId) -> None:
        """The file has lost its last name and is not open: nothing of it is needed any more."""
        self.written.drop(ino)
        self._order.pop(ino, None)
        self._open_bytes -= self._open.pop(ino, 0)
        file = self._files.pop(ino, None)
        if file is not None:
            for extent in file.known_extents:
                self.cached(extent)  # so the chunk is the first to be evicted; clones may have the same chunks
            file.discard()
            file.forget()

    def is_complete(self, ino: InodeId) -> bool:
        """Whether everything is known that an open would fetch, for the last known version of the file."""
        file = self._files.get(ino)
        return file is not None and file.is_complete(file.committed_inode)

    def cached(self, extent: Extent) -> memoryview | None:
        """The bytes of the extent, if they are in the read cache in one run."""
        return self._services.reader.cached(extent, extent.offset_bytes, extent.end_bytes)

    async def fetch_many(
        self,
        extents: Iterable[Extent],
        came: Callable[[ChunkId, memoryview], None] = lambda chunk, data: None,
    ) -> None:
        """Fetch small chunks into the read cache, many with each request, and call ``came`` with each and its bytes.
        This is a hint: it raises nothing, and the next read fetches what is missing."""
        await self._services.reader.fetch_many(extents, came)

    async def run(self) -> None:
        """Run write-back, readahead, merging and reports of bad copies until cancelled. Call :meth:`flush_all` before
        the end."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write_back.run)
            nursery.start_soon(self.readahead.run)
            nursery.start_soon(self._merger.run)
            nursery.start_soon(self._bad_replicas.run)
            nursery.start_soon(self.writer.discards.run)
            nursery.start_soon(self._forget_files)
            nursery.start_soon(self.engine.run)

    async def flush_all(self, *, durable: bool) -> list[ShoalError]:
        """Commit all dirty bytes, once (syncfs, unmount); ``durable``: as in :meth:`FileFlushes.flush`. Returns the
        errors of the files that failed."""
        return await _flush_each([file for file in self._all() if file.is_dirty], durable=durable)

    @property
    def unsynced_files(self) -> int:
        """The number of files with writes that may not be on disk."""
        return len(self.unopened) + sum(file.is_dirty for file in self._files.values())

    def is_dirty(self, ino: InodeId) -> bool:
        """Whether this mount has uncommitted bytes of the file, or the native extension may have."""
        file = self._files.get(ino)
        return ino in self.unopened if file is None else file.is_dirty or file.is_gathered

    async def commit_kept(self) -> list[tuple[FileData, ShoalError]]:
        """Commit all bytes whose writes have returned, once. Returns the files that still have some, with the error."""
        files = self.with_kept_writes()
        results = await settle_all([partial(file.flush, durable=False) for file in files], FLUSHES_IN_FLIGHT_MAX)
        return [(file, error) for file, error in zip(files, results, strict=True) if error is not None and file.kept]

    def created(self, inode: Inode) -> None:
        """The leader has committed a file that was created locally, with these attributes."""
        file = self.find(inode.ino)
        if file is not None:
            file.refresh(inode)

    def refuse(self, ino: InodeId, error: ShoalError) -> None:
        """The leader has rejected a file that was created locally."""
        file = self.find(ino)
        if file is not None:
            file.refuse(error)

    def report_lost_writes(self, file: FileData) -> None:
        """List them, and fence those who have written."""
        self.list_writes((file,))
        self.fence.lost(file.opener.users)

    def list_writes(self, files: Iterable[FileData]) -> None:
        self.losses.add(Change(self.writers_of(file), Call.WRITE, (Place((file.ino,)),)) for file in files)

    @staticmethod
    def writers_of(file: FileData) -> Collection[int]:
        """The users who may have written the file, for the list of losses.

        After a takeover they are not known, and the file's owner stands for them.
        """
        return file.opener.users - {ANY_USER} or {file.committed_inode.uid}

    def with_kept_writes(self) -> list[FileData]:
        return [file for file in self._all() if file.kept]

    def lose_all(self, error: ShoalError) -> None:
        """The session has ended: uncommitted bytes can never be committed."""
        self.written.clear()
        for file in self._all():
            file.lose(error)

    def _all(self) -> Iterable[FileData]:
        for ino in list(self.unopened):
            self.find(ino)
        return self._files.values()

    def _wrote(self, file: FileData) -> None:
        self._keep(file)
        self._write_back.wrote(file)

    def _keep(self, file: FileData) -> None:
        """Keep the file, as the most recently used one."""
        ino = file.ino
        self._files[ino] = self._order[ino] = file
        self._order.move_to_end(ino)
        self._open_bytes -= self._open.pop(ino, 0)
        if self._has_too_many():
            self._crowded.set()

    def _inline_kept(self, change_bytes: int) -> None:
        self._inline_bytes += change_bytes
        if self._has_too_many():
            self._crowded.set()

    def _has_too_many(self) -> bool:
        size_bytes = self._inline_bytes - self._open_bytes
        return len(self._order) > FILES_KEPT_MAX * self._share or size_bytes > INLINE_KEPT_BYTES_MAX * self._share

    async def _forget_files(self) -> None:
        """Keep FILES_KEPT_MAX files and INLINE_KEPT_BYTES_MAX bytes of small ones, in addition to open files. A file is
        dropped only when all of it is committed and on disk, so that an fsync after a later open misses nothing. One
        that cannot be synced is kept, as the newest."""
        while True:
            await self._crowded.wait()
            self._crowded = trio.Event()
            left = len(self._order)  # each file is checked once
            while self._has_too_many() and left > 0:
                oldest = list(islice(self._order.values(), FLUSHES_IN_FLIGHT_MAX))
                left -= FLUSHES_IN_FLIGHT_MAX
                closed = [file for file in oldest if not self._is_open(file.ino)]
                failures = await _flush_each([file for file in closed if file.is_dirty], durable=True)
                for file in oldest:
                    if not self._has_too_many():
                        break
                    if self._order.get(file.ino) is file:
                        self._retire(file)
                if failures:
                    break  # the next file that is opened or written starts another attempt

    def _retire(self, file: FileData) -> None:
        """Take the file from the front of the order. An open one stays out until it is used or closed, so that it is
        not checked again for each new file."""
        ino = file.ino
        del self._order[ino]
        if self._is_open(ino):
            self._open[ino] = file.inline_bytes
            self._open_bytes += file.inline_bytes
        elif file.is_dirty:
            self._order[ino] = file
        else:
            self._files.pop(ino).forget()


def _report_loss(table: FileTable, file: FileData) -> None:
    table.counters["files_lost"] += 1
    table.report_lost_writes(file)


async def _flush_each(files: list[FileData], *, durable: bool) -> list[ShoalError]:
    results = await settle_all([partial(file.flush, durable=durable) for file in files], FLUSHES_IN_FLIGHT_MAX)
    return [result for result in results if isinstance(result, ShoalError)]
