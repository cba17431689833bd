"""WriteBack: commits in the background what programs have written.

It has three tasks:

* **stream** stores complete windows on the chunkservers at once, so that storing overlaps with writing;
* **age** commits a file WRITE_BACK_MS after it became dirty, and again after that time if the commit failed;
* **relieve** commits when half of the budget is used. It begins with bytes that are on chunkservers already, which
  frees much memory for little work. If that is not enough it commits the files that have been dirty for longest.

The budget stays within the reservation of the streams: a write beyond that would cut its chunk short, and be committed
alone.

Bytes that are not kept are left to their calls, whose commits may wait for other clients (`fs/data/kept_writes.py`).

A commit that waits for the servers of its pool is left to go on by itself, so that the tasks serve other pools.

Each file records its own failures. If no memory could be freed, the waiting writers get the error.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import batched
from typing import Final, NoReturn

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FLUSHES_IN_FLIGHT_MAX
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.base.interfaces import Metadata
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.fs.chunks.store_queue import StoreQueue
from shoalfs.fs.data.dirty_throttle import DirtyThrottle
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.data.reservation import Reservation
from shoalfs.transport.waiting import Bell

WRITE_BACK_MS: Final = 5_000  # written data is committed after this time at the latest

log = logging.getLogger("shoal.fs.writeback")

_PERIOD_S: Final = WRITE_BACK_MS / 1000
_STREAMED_S: Final = 1.0  # how long a commit waits for chunks that are on their way
_LOOK_S: Final = 0.5  # between two checks whether a commit waits for servers
_RELIEF_PAUSE_S: Final = 0.1  # after an attempt that failed


class WriteBack:
    """The tasks that store and commit the dirty bytes of all files.

    Bound: every file here has at least one run of dirty bytes, so the budget bounds their number.
    """

    def __init__(self, dirty_bytes: int, metadata: Metadata, writer: ChunkWriter) -> None:
        self._queue = StoreQueue(writer, dirty_bytes // 4)
        self.budget = DirtyThrottle(dirty_bytes, self._press)
        self.reservation = Reservation(metadata, self.budget, writer.can_store)
        # The time at which each file became dirty, the oldest first.
        self._since: dict[FileData, float] = {}
        self._busy: set[FileData] = set()
        self._can_store = writer.can_store
        self._left_waiting: set[FileData] = set()  # their commits wait for servers
        self._commits: trio.Nursery
        self._full: dict[FileData, None] = {}
        self._streams: dict[FileData, int] = {}  # the dirty files that have filled a chunk, and their reservations
        self._aging = Bell()
        self._streaming = trio.Event()
        self._pressed = trio.Event()
        self._slots = trio.CapacityLimiter(FLUSHES_IN_FLIGHT_MAX)

    def wrote(self, file: FileData) -> None:
        """A program wrote to this file."""
        if file not in self._since:
            self._since[file] = trio.current_time()
        if file.has_full_window:
            self._full[file] = None
            self._streams.setdefault(file, 0)
            self._streaming.set()

    def cleaned(self, file: FileData) -> None:
        """Stop watching a file, because everything that was written to it is committed or dropped."""
        self._since.pop(file, None)
        if self._streams.pop(file, 0):
            self._follow_reservations()

    def streams(self) -> int:
        return len(self._streams)

    def stream_bytes(self) -> dict[InodeId, int]:
        """The uncommitted bytes of each stream."""
        return {file.ino: file.cost_bytes for file in self._streams}

    def _follow_reservations(self) -> None:
        """Cap the budget at the largest reservation, so that a stream with little room does not hold up the others."""
        self.budget.cap(max(self._streams.values(), default=0), self.reservation.aside_bytes)

    async def run(self) -> NoReturn:
        """Work until cancelled. Bytes that are dirty then stay dirty."""
        async with trio.open_nursery() as nursery:
            self._commits = nursery
            nursery.start_soon(self._queue.run)
            nursery.start_soon(self._stream)
            nursery.start_soon(self._age, nursery)
            nursery.start_soon(self._relieve)
        raise AssertionError("the duties never end")

    async def pressed(self) -> None:
        """Wait until writers use more than half of the budget."""
        await self._pressed.wait()

    def progress(self) -> int:
        """A number that rises whenever bytes are stored or committed."""
        units = (unit for file in self._since for unit in file.backlog.units)
        return 2 * self.budget.drained_bytes + sum(unit.payload_bytes for unit in units if unit.stored)

    def _press(self) -> None:
        self._pressed.set()

    async def _stream(self) -> None:
        while True:
            await self._streaming.wait()
            self._streaming = trio.Event()
            files, self._full = self._full, {}
            for file in files:
                if file in self._streams:
                    self._streams[file] = self.reservation.limit_bytes(file.committed_inode)
                file.store_full_windows(self._queue)
            self._follow_reservations()

    async def _age(self, nursery: trio.Nursery) -> None:
        while True:
            oldest = next((file for file in self._since if file not in self._busy), None)
            if oldest is None or len(self._busy) == FLUSHES_IN_FLIGHT_MAX:
                await self._aging.wait(trio.current_time() + _PERIOD_S)  # a file that becomes dirty is due no sooner
            elif (due := self._since[oldest] + _PERIOD_S) > trio.current_time():
                await trio.sleep_until(due)
            else:
                self._busy.add(oldest)
                nursery.start_soon(self._flush_aged, oldest)

    async def _flush_aged(self, file: FileData) -> None:
        try:
            await self._flush(file)
        except ShoalError:
            log.debug("inode %d stays dirty", file.ino)
        finally:
            self._busy.discard(file)
            self._aging.ring()

    async def _relieve(self) -> None:
        while True:
            await self._pressed.wait()
            self._pressed = trio.Event()
            await self._commit_streams()
            error = await self._relieve_once()
            if error is not None:
                if not self.budget.has_room:
                    self.budget.refuse(error)
                await trio.sleep(_RELIEF_PAUSE_S)

    async def _commit_streams(self) -> None:
        """Commit what is stored, for as long as that frees much. The chunks behind it keep the chunkservers busy
        meanwhile, and all files share one entry of the leader's log."""
        while self.budget.is_pressed:
            with trio.move_on_after(_STREAMED_S):
                await self._queue.wait_for(self.budget.limit_bytes // 2 - sum(self._stored_bytes().values()))
            files = self._stored_bytes()
            if 8 * sum(files.values()) < self.budget.limit_bytes or len(files) > FLUSHES_IN_FLIGHT_MAX:
                return
            if any(await settle_all([partial(self._commit_backlog, file, is_stored=True) for file in files])):
                return  # the next attempt meets the error again

    def _stored_bytes(self) -> dict[FileData, int]:
        """For each file that needs write-back, how many of its first uncommitted bytes are stored, if any are."""
        files = filter(self._needs_write_back, self._since)
        return {file: size for file in files if (size := sum([one.payload_bytes for one in file.backlog.stored]))}

    async def _relieve_once(self) -> ShoalError | None:
        """Commit until less than half of the budget is used, or all files were tried. Returns the last error, if
        any."""
        failure: ShoalError | None = None
        for whole in (False, True):
            files = [file for file in self._since if whole or file.backlog]
            for batch in batched(files, FLUSHES_IN_FLIGHT_MAX, strict=False):
                if not self.budget.is_pressed:
                    return None
                flush = self._flush if whole else self._commit_backlog
                for result in await settle_all([partial(flush, file) for file in batch]):
                    failure = result if isinstance(result, ShoalError) else failure
        return failure

    async def _flush(self, file: FileData) -> None:
        try:
            await self._commit(file, partial(file.flush, durable=False))
        finally:
            # Bytes that are dirty now, new or left by a failure, are due after another period.
            self._since.pop(file, None)
            if file.is_dirty:
                self._since[file] = trio.current_time()

    async def _commit_backlog(self, file: FileData, *, is_stored: bool = False) -> None:
        await self._commit(file, partial(file.commit_backlog, is_stored=is_stored))

    async def _commit(self, file: FileData, commit: Callable[[], Awaitable[None]]) -> None:
        """Return when it has ended, or is waiting for servers. Raises ShoalError."""
        ended, errors = trio.Event(), list[ShoalError]()

        async def run() -> None:
            try:
                if self._needs_write_back(file):
                    await commit()
            except ShoalError as error:  # the file has logged it
                errors.append(error)
            self._left_waiting.discard(file)
            ended.set()

        async with self._slots:
            if not self._needs_write_back(file):
                return
            self._commits.start_soon(run)
            while not ended.is_set():
                with trio.move_on_after(_LOOK_S):
                    await ended.wait()
                if not (ended.is_set() or self._can_store(file.committed_inode.pool)):
                    self._left_waiting.add(file)
                    file.recharge()  # sets its memory aside
                    return
        if errors:
            raise errors[0]

    def _needs_write_back(self, file: FileData) -> bool:
        """Whether write-back has to commit the file. That includes the bytes of a call that was cancelled."""
        return (bool(file.kept) or not file.kept.pauses) and file not in self._left_waiting
