"""A target as the server uses it: its chunk store in worker threads, with group sync and receipts.

The store's methods block, so they run in worker threads, DISK_THREADS_PER_TARGET at a time; small PUTs share one. Many
requests share one sync: those that come while an fdatasync runs wait for the next one, of the segments that are
requested until it begins. Without a request, data is synced every SYNC_PERIOD_MS. A small durable PUT that finds the
target idle is written and synced in one visit of a thread. A fast stream of large chunks is synced while it arrives: a
device with a large write cache would otherwise leave all its work to the fsync at the end.

A receipt is made only after the fact that it states. Its epoch is the one that the metadata service gave at the last
registration. Before the first registration there are no receipts, because the target has no number.

A disk has failed if one of its calls does not return within the limit of its watch (store/io_watchdog.py):

=============  ==============================================  ======================================================
the disk       reads                                           all that changes something, and receipts
=============  ==============================================  ======================================================
answers        are carried out                                 are carried out
hangs          TargetDown, except for what is in memory        TargetDown at once, also for requests that wait
answers again  are carried out: every byte is verified         TargetDown, until target_manager.py opens it again
=============  ==============================================  ======================================================

So a call that returns late never makes a receipt, whatever the epoch is then. What it did counts only after the target
has registered again and was compared, as any target that was away.
"""

import contextlib
import logging
import math
import threading
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Never

import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import ChunkMissing, ShoalError, TargetDown, TargetFull
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId, InodeId, TargetId
from shoalfs.base.limits import (
    DIRECT_BYTES_MIN,
    DISK_CALL_MS_MAX,
    DISK_SHED_MS,
    DISK_STALL_MS,
    GET_MANY_BYTES_MAX,
    GET_MANY_CHUNK_BYTES_MAX,
    KIB,
    MIB,
    STALLED_BYTES_MAX,
)
from shoalfs.chunkserver.client.bucket_messages import BucketSurveyed
from shoalfs.chunkserver.objects.object_store import ObjectStore
from shoalfs.chunkserver.store.appender import NewChunk
from shoalfs.chunkserver.store.chunk_store import ChunkStore
from shoalfs.chunkserver.store.index import IndexDamaged, Row
from shoalfs.chunkserver.store.io_watchdog import Watch, in_time
from shoalfs.chunkserver.store.reader import Blocks
from shoalfs.chunkserver.store.storage import Storage, Usage
from shoalfs.chunkserver.store.target_dir import ScrubFile
from shoalfs.chunkserver.target.job_queue import JobQueue
from shoalfs.chunkserver.target.joined_reads import JoinedReads
from shoalfs.chunkserver.target.sharing import Sharing
from shoalfs.mds.messages import Receipt, Remedy
from shoalfs.transport.rpc.threads import Threads
from shoalfs.transport.waiting import Bell

DISK_THREADS_PER_TARGET: Final = 8
OBJECT_THREADS_PER_TARGET: Final = 32  # an object store answers later than a disk, and any number at a time
SYNC_PERIOD_MS: Final = 5_000  # a chunk that was stored without a sync is on disk after this time
SYNC_AHEAD_BYTES: Final = 32 * MIB  # half of what a client has in flight, so that it keeps sending meanwhile
SYNC_AHEAD_MS: Final = 120  # they have to come in this time: hard disks are slower, and would seek for each sync
PUT_QUEUED_BYTES_MAX: Final = 256 * KIB  # smaller PUTs share a worker thread, larger ones write in parallel
DIRECT_PUT_THREADS: Final = 2  # of one target, beside the others: one verifies while the other writes
READ_INLINE_BYTES_MAX: Final = 256 * KIB  # read in the event loop if the page cache has it

_log: Final = logging.getLogger("shoal.chunkserver.target")


_IDLE_POLL_S: Final = 0.002
_ALL_SEGMENTS: Final = -1
_BUSY_REQUESTS: Final = 4  # fewer are a trickle
_BUSY_WITHIN_S: Final = 2.0  # the requests of native threads are noted once per second


class JobTraffic:
    """Whether clients are using a target, so that repairs and scrubbing yield to them."""

    def __init__(self) -> None:
        self._times_s: deque[float] = deque(maxlen=_BUSY_REQUESTS)

    def note(self, requests: int = 1) -> None:
        self._times_s.extend([trio.current_time()] * min(requests, _BUSY_REQUESTS))

    @property
    def is_busy(self) -> bool:
        return len(self._times_s) == _BUSY_REQUESTS and trio.current_time() < self._times_s[0] + _BUSY_WITHIN_S


@dataclass(eq=False)
class _SyncRound:
    """One sync of one segment, and the requests that wait for it. ``error``: why it failed; set before ``done``."""

    done: trio.Event = field(default_factory=trio.Event)
    error: TargetDown | None = None

    async def wait(self) -> None:
        await self.done.wait()
        if self.error is not None:
            raise self.error


@dataclass
class _Stream:
    """The large chunks that a target has written lately."""

    size_bytes: int = 0
    since_s: float = 0.0

    def add(self, size_bytes: int) -> bool:
        """Count bytes that have arrived. Returns whether a sync should begin."""
        if (now_s := trio.current_time()) > self.since_s + SYNC_AHEAD_MS / 1000:
            self.size_bytes, self.since_s = 0, now_s
        self.size_bytes += size_bytes
        if is_due := self.size_bytes >= SYNC_AHEAD_BYTES:
            self.size_bytes, self.since_s = 0, now_s
        return is_due


class Target:
    """Made by :func:`open_target`. ``id`` and ``epoch`` are 0 until :meth:`enrol`."""

    def __init__(self, store: Storage, watch: Watch, threads: int = DISK_THREADS_PER_TARGET) -> None:
        self.id = TargetId(0)
        self.epoch = 0
        self.enrolled = trio.Event()  # it has a number, or was refused one
        self.refused: ShoalError | None = None  # why it never will have one
        self.last_usage = Usage(0, 0, 0, 0, 0)  # the last known one
        self.sharing = Sharing(store, self._in_thread) if isinstance(store, ChunkStore) else None
        self.joined = JoinedReads(store, self._in_thread) if isinstance(store, ObjectStore) else None
        self.native = store.native if isinstance(store, ChunkStore) else None
        self.jobs = JobTraffic()
        self.hung_s = math.inf  # when its disk was last seen to hang
        self._store = store
        self._watch = watch
        self._threads = Threads(threads)
        self._direct_threads = Threads(DIRECT_PUT_THREADS)  # reads must not wait behind them
        self._small_puts = JobQueue()
        self._small_put_lock = threading.Lock()  # a lone PUT and a queued one must not both take the last room
        self._held_bytes = 0  # of PUTs that wait
        self._stream = _Stream()
        self._small_thread = Threads(1)
        self._sync_threads = Threads(1)  # a sync must not wait behind reads
        self._look_threads = Threads(1)  # nor must the reports for heartbeats
        self._all_threads = (
            self._threads,
            self._direct_threads,
            self._small_thread,
            self._sync_threads,
            self._look_threads,
        )
        self._next_rounds: dict[int, _SyncRound] = {}  # segment -> the round that has not begun
        self._rounds: dict[int, _SyncRound] = {}  # those that have begun, and are not done
        self._sync_wanted = Bell()
        self._stopped = False

    @property
    def path(self) -> str:
        return self._store.path

    @property
    def uuid(self) -> bytes:
        return self._store.uuid

    @property
    def failed(self) -> str:
        """Why the target accepts no changes; empty while it does."""
        return self._store.failed or self._store.given_up

    @property
    def remedy(self) -> Remedy:
        """What an operator has to do about ``failed``."""
        if self._store.failed:
            return Remedy.RESTART if self._store.has_disk_failed else Remedy.AS_STATED
        return Remedy.WAIT if self._store.given_up else Remedy.RESTART

    @property
    def media(self) -> str:
        """The target's class of media, if the device does not say it."""
        return self._store.media

    @property
    def withdrawn(self) -> str:
        """Why another server serves the target now; empty while this one does."""
        return self._store.withdrawn

    @property
    def is_ours(self) -> bool:
        """Whether no other server can have it. Else it must not be registered."""
        return self._store.is_ours

    @property
    def is_stalled(self) -> bool:
        """Whether a call to its disk lasts for so long that work for other disks must not wait for it."""
        return self._watch.longest_s * 1000 >= DISK_STALL_MS

    @property
    def watch(self) -> Watch:
        return self._watch

    @property
    def queued_bytes(self) -> int:
        return self._held_bytes

    @property
    def counters(self) -> Counter[str]:
        return self._store.counters

    def enrol(self, target: TargetId, epoch: int) -> None:
        """Set the number and epoch that the metadata service gave. Receipts carry them from now on."""
        self.id = target
        self.epoch = epoch
        if self.native is not None:
            self.native.serve_as(target)
        self.enrolled.set()

    def refuse(self, error: ShoalError) -> None:
        """Store why the metadata service refuses this target for good."""
        self.refused = error
        self.enrolled.set()

    async def stop(self) -> bool:
        """Begin no more work. Returns True when the work under way is done, and False when the disk hangs. Requests
        that wait get TargetDown."""
        self._stopped = True
        if self.native is not None:
            self.native.withdraw()
        error = TargetDown(f"{self.path} is no longer in service")
        self._small_puts.refuse(error)
        _fail_rounds(self._next_rounds, error)
        return await self._wait_idle()

    async def _wait_idle(self) -> bool:
        """Wait until no work is under way (True), or the disk hangs."""
        while not self._watch.late:
            await trio.lowlevel.checkpoint()  # the caller of a call that has just ended may make another
            if not any(threads.is_busy for threads in self._all_threads):
                return True
            await trio.sleep(_IDLE_POLL_S)
        return False

    def _check_in_service(self) -> None:
        if self._stopped:
            raise TargetDown(f"{self.path} is no longer in service")

    def _check_changing(self) -> None:
        if reason := self._store.given_up:
            raise TargetDown(f"{self.path} is out of service: {reason}")

    def withhold(self, size_bytes: int) -> None:
        """Keep so much free for promised chunks, because files have reserved it."""
        self._store.withheld_bytes = max(0, size_bytes)

    async def put(
        self,
        *,
        chunk: ChunkId,
        ino: InodeId,
        offset_bytes: int,
        data: Sequence[Buffer],
        chunk_hash: bytes,
        durable: bool,
        replaces_other: bool = False,
        fragment: Fragment | None = None,
        is_promised: bool = False,
    ) -> Receipt:
        """Store a chunk; ``durable``: return when it is on disk.

        ``data`` must not change, not even afterwards: a thread that was left behind may still read it.
        ``replaces_other``: other bytes under its id are quarantined. ``fragment`` is stored beside it.
        ``is_promised``: it may use the reserve.

        Raises ChunkCorrupt, ChunkConflict, TargetFull, TargetDown, BadMessage. If cancelled, it may be stored or not,
        or later.
        """
        self._check_changing()
        store = partial(
            self._store.put,
            chunk=chunk,
            ino=ino,
            offset_bytes=offset_bytes,
            data=data,
            expected_hash=chunk_hash,
            replaces_other=replaces_other,
            fragment=fragment,
            is_promised=is_promised,
        )
        size_bytes = sum(map(len, data))
        is_streamed = size_bytes >= DIRECT_BYTES_MIN and isinstance(self._store, ChunkStore)
        await self._write(lambda: {store()}, size_bytes, durable=durable, is_streamed=is_streamed)
        return self._receipt(chunk, chunk_hash, durable=durable)

    def _is_lone(self, size_bytes: int) -> bool:
        """Whether one visit of a thread should write and sync so much."""
        is_idle = not (self._held_bytes or self._rounds or self._next_rounds)
        return is_idle and size_bytes <= PUT_QUEUED_BYTES_MAX and isinstance(self._store, ChunkStore)

    async def put_new(self, chunks: Sequence[NewChunk], *, durable: bool) -> list[Receipt] | None:
        """As :meth:`put` for each, with the conditions of :meth:`ChunkStore.put_new`. None: it is no disk."""
        if not isinstance(self._store, ChunkStore):
            return None
        self._check_changing()
        size_bytes = sum([len(part) for new in chunks for part in new.data])
        is_streamed = size_bytes >= len(chunks) * DIRECT_BYTES_MIN
        await self._write(partial(self._store.put_new, chunks), size_bytes, durable=durable, is_streamed=is_streamed)
        self._check_changing()  # as for a single receipt
        return [Receipt(new.chunk, self.id, self.epoch, durable, new.chunk_hash) for new in chunks]

    async def _write(
        self, store: Callable[[], set[int]], size_bytes: int, *, durable: bool, is_streamed: bool = False
    ) -> None:
        """Run ``store`` in a thread and, if ``durable``, sync the segments that it returns.

        Raises TargetDown if the disk has not answered for DISK_SHED_MS and much is waiting already: otherwise stuck
        requests would take the memory that the server's other disks need.
        """
        if (
            self._held_bytes + size_bytes > STALLED_BYTES_MAX
            and self._held_bytes
            and self._watch.longest_s * 1000 >= DISK_SHED_MS
        ):
            raise TargetDown(f"{self.path}: its disk has not answered for {DISK_SHED_MS} ms, and its queue is full")

        def store_small() -> set[int]:
            with self._small_put_lock:
                return store()

        is_lone = durable and self._is_lone(size_bytes)
        self._held_bytes += size_bytes
        try:
            if is_lone:
                await self._in_thread(lambda: [*map(self._store.sync, store_small())], threads=self._sync_threads)
                return
            if size_bytes <= PUT_QUEUED_BYTES_MAX:
                segments = await self._small_puts.run(store_small)
            else:
                threads = self._direct_threads if size_bytes >= DIRECT_BYTES_MIN else None
                segments = await self._in_thread(store, threads=threads)
            if is_streamed and self._stream.add(size_bytes) and not self._stopped:
                self._join_round(*segments)
            for round_ in [self._join_round(segment) for segment in segments if durable]:
                await round_.wait()
        finally:
            self._held_bytes -= size_bytes

    def get_now(self, chunk: ChunkId, offset_bytes: int, length_bytes: int) -> Blocks | None:
        """As :meth:`get`, if the range is small and in the page cache, else None. Copying it costs less than a thread.
        Does not wait."""
        if length_bytes > READ_INLINE_BYTES_MAX:
            return None
        self._check_in_service()
        return self._store.reader.get_cached(chunk, offset_bytes, length_bytes)

    async def get(self, chunk: ChunkId, offset_bytes: int, length_bytes: int) -> Blocks:
        """The verified blocks that cover the range. Raises ChunkMissing, ChunkCorrupt, BadMessage."""
        return await self._in_thread(self._store.reader.get, chunk, offset_bytes, length_bytes)

    async def get_many(self, chunks: Sequence[ChunkId]) -> list[Blocks | ShoalError]:
        """Several small chunks whole, or their errors, in one visit of a thread."""
        read = self._store.reader.get_many
        return await self._in_thread(read, chunks, GET_MANY_BYTES_MAX, GET_MANY_CHUNK_BYTES_MAX)

    async def sync(self, chunks: Sequence[ChunkId] | None, *, skips_missing: bool = False) -> tuple[Receipt, ...]:
        """Put these chunks on disk; None: all, without receipts. Raises TargetDown, and ChunkMissing unless
        ``skips_missing``."""
        self._check_changing()
        if chunks is None:
            await self._join_round(_ALL_SEGMENTS).wait()
            return ()
        found = await self._in_thread(self._store.rows_of, chunks)
        missing = set(chunks).difference(chunk for chunk, _ in found)
        if missing and not skips_missing:
            raise ChunkMissing(f"chunk {min(missing):#x} is not here")
        for round_ in [self._join_round(segment) for segment in {row.segment for _, row in found}]:
            await round_.wait()
        return tuple(self._receipt(chunk, row.chunk_hash, durable=True) for chunk, row in found)

    async def delete(self, chunks: Iterable[ChunkId]) -> None:
        """Delete chunks, for good when this returns. Raises TargetDown, TargetFull. If cancelled, deletions that have
        begun go on."""
        self._check_changing()
        await self._in_thread(self._store.delete, tuple(chunks))

    async def chunks_after(self, chunk: ChunkId, count: int) -> list[tuple[ChunkId, Row]]:
        """Up to ``count`` chunks with a higher id, in rising order."""
        return await self._in_thread(self._store.chunks_after, chunk, count, threads=self._look_threads)

    async def verify(self, chunk: ChunkId, *, deep: bool) -> Row:
        """The chunk's row of the index. ``deep``: after comparing every byte. Raises ChunkMissing, ChunkCorrupt."""
        return await self._in_thread(partial(self._store.verify, chunk, deep=deep))

    async def survey_bucket(self, *, clears: bool) -> BucketSurveyed:
        """As :meth:`ObjectStore.survey`; nothing for a disk."""
        if not isinstance(self._store, ObjectStore):
            return BucketSurveyed()
        return await self._in_thread(partial(self._store.survey, clears=clears))

    async def read_scrub(self) -> ScrubFile:
        return await self._in_thread(self._store.read_scrub)

    async def write_scrub(self, scrub: ScrubFile) -> None:
        self._check_changing()
        await self._in_thread(self._store.write_scrub, scrub)

    async def usage(self) -> Usage:
        usage = self.last_usage = await self._in_thread(self._store.usage, threads=self._look_threads)
        return usage

    def _receipt(self, chunk: ChunkId, chunk_hash: bytes, *, durable: bool) -> Receipt:
        """Make the receipt for a stored chunk.

        Raises TargetDown if the disk has failed meanwhile: the chunk was stored too late.
        """
        self._check_changing()
        return Receipt(chunk, self.id, self.epoch, durable, chunk_hash)

    async def _in_thread[T](self, work: Callable[..., T], *arguments: object, threads: Threads | None = None) -> T:
        """Run ``work`` in one of the target's threads.

        Raises what ``work`` raises, and TargetDown as soon as the disk hangs. After that, or a cancellation, ``work``
        goes on in its thread if it has begun.
        """
        if self._stopped:
            await trio.lowlevel.checkpoint()  # a task that is cancelled with the target gets no error
        self._check_in_service()
        if self._store.given_up and (late := self._watch.late):
            raise TargetDown(f"{self.path}: {late}")
        return await self._visit(partial(work, *arguments), threads or self._threads)

    async def _visit[T](self, work: Callable[[], T], threads: Threads) -> T:
        try:
            return await threads.run(work)
        except (OSError, IndexDamaged) as error:
            raise self._store.judge(error) from error

    async def watch_over(self) -> Never:
        """Fail all waiting requests as soon as the disk hangs. Runs until cancelled."""
        while True:
            await trio.sleep(self._watch.look_s)
            late = self._watch.late
            if not late:
                continue
            self.hung_s = trio.current_time()
            self._store.give_up(late)
            if self.native is not None:
                self.native.withdraw()
            error = TargetDown(f"{self.path} is out of service: {late}")
            self._small_puts.abandon(error)
            _fail_rounds(self._next_rounds, error)
            _fail_rounds(self._rounds, error)
            for threads in self._all_threads:
                threads.abandon(TargetDown(f"{self.path} is out of service: {self.failed}"))

    async def close(self) -> None:
        """Put it on disk and close it, once no work is under way. If its disk hangs, leave it as it is."""
        self._stopped = True
        for rounds in (self._rounds, self._next_rounds):
            _fail_rounds(rounds, TargetDown(f"{self.path} is being closed"))
        await self._wait_idle()
        try:
            if self._watch.late:
                raise TargetDown(self._watch.late)
            await in_time(self._watch, "it cannot be closed", self._store.close)
        except TargetDown as error:
            _log.error("%s: cannot be closed cleanly: %s", self.path, error)

    # --- group sync --------------------------------------------------------------------------------------------------

    def _join_round(self, segment: int) -> _SyncRound:
        """The sync of the segment that begins after this call. Raises TargetDown."""
        self._check_in_service()
        self._check_changing()
        self._sync_wanted.ring()
        return self._next_rounds.setdefault(segment, _SyncRound())

    async def run_small_puts(self) -> Never:
        """Store queued small chunks until cancelled."""
        await self._small_puts.serve(self._run_small)

    async def _run_small[T](self, visit: Callable[[], T]) -> T | None:
        try:
            return await self._visit(visit, self._small_thread)
        except TargetDown:  # the requests that wait for it have the error already
            return None

    async def run_syncs(self) -> Never:
        """Carry out the requested syncs, and sync everything every SYNC_PERIOD_MS. Runs until cancelled."""
        next_full = trio.current_time() + SYNC_PERIOD_MS / 1000
        while True:
            await self._sync_wanted.wait(next_full)
            self._rounds, self._next_rounds = self._next_rounds, {}
            while self._rounds:
                segment = next(iter(self._rounds))
                await self._run_round(segment, self._rounds[segment])
                self._rounds.pop(segment, None)
            if trio.current_time() >= next_full:
                await self._sync_everything()
                next_full = trio.current_time() + SYNC_PERIOD_MS / 1000

    async def run_reclaiming(self) -> Never:
        """Free the disk space of deleted chunks, a little at a time. Runs until cancelled."""
        while True:
            await trio.sleep(SYNC_PERIOD_MS / 1000)
            if not self.failed and not self._stopped:
                try:
                    await self._in_thread(self._store.reclaim_space)
                except TargetFull as error:
                    _log.debug("%s: nothing can be moved: %s", self.path, error)
                except TargetDown as error:
                    _log.error("%s: cannot free the space of deleted chunks: %s", self.path, error)

    async def _run_round(self, segment: int, round_: _SyncRound) -> None:
        round_.error = TargetDown(f"{self.path} is being closed")  # for requests that wait, if this is cancelled
        try:
            work = self._store.sync_round if segment == _ALL_SEGMENTS else partial(self._store.sync, segment)
            await self._visit(work, self._sync_threads)
        except TargetDown as error:
            round_.error = error
        except TargetFull as error:
            round_.error = TargetDown(str(error))
        else:
            if not round_.done.is_set():
                round_.error = None
        finally:
            round_.done.set()

    async def _sync_everything(self) -> None:
        if self.failed or self._stopped:
            return
        try:
            await self._visit(self._store.sync_round, self._sync_threads)
        except (TargetDown, TargetFull) as error:
            _log.error("%s: periodic sync: %s", self.path, error)


def _fail_rounds(rounds: dict[int, _SyncRound], error: TargetDown) -> None:
    for round_ in rounds.values():
        if not round_.done.is_set():
            round_.error = error
            round_.done.set()
    rounds.clear()


@contextlib.asynccontextmanager
async def open_target(
    open_store: Callable[..., Storage], call_ms_max: int = DISK_CALL_MS_MAX, threads: int = DISK_THREADS_PER_TARGET
) -> AsyncIterator[Target]:
    """A target that is in service inside the ``with`` block. Afterwards it is put on disk and closed.

    ``open_store(watch=...)`` runs in a thread. It may take long (recovery), but if one of its calls to the disk takes
    longer than ``call_ms_max``, this raises TargetDown. It also raises what ``open_store`` raises. If the disk hangs at
    the end, the target is left as it is. Its directory stays locked, because its threads may still change something
    there.
    """
    watch = Watch(call_ms_max)
    target = Target(await _open_in_time(partial(open_store, watch=watch), watch), watch, threads)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(target.run_syncs)
            nursery.start_soon(target.run_small_puts)
            nursery.start_soon(target.run_reclaiming)
            nursery.start_soon(target.watch_over)
            if target.joined is not None:
                nursery.start_soon(target.joined.run)
            yield target
            nursery.cancel_scope.cancel()
    finally:
        with trio.CancelScope(shield=True):
            await target.close()


async def _open_in_time(open_store: Callable[[], Storage], watch: Watch) -> Storage:
    """Open a store. Raises TargetDown if the disk hangs. If the disk answers after that, the store is closed again."""
    lock, opened, given_up = threading.Lock(), list[Storage](), False

    def open_it() -> None:
        store = open_store()
        with lock:
            if not given_up:
                opened.append(store)
                return
        store.abandon()

    try:
        await in_time(watch, "it cannot be opened", open_it)
    except TargetDown:
        with lock:
            given_up = not opened  # otherwise it was opened at the last moment
        if given_up:
            raise
    return opened[0]
