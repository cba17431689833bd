"""The store of one target: chunks in, verified chunks out. Synchronous and thread-safe; uses no network.

PUT, in durable order:

1. The bytes are checked against the hash. A crash: nothing happened.
2. Header and bytes are written. A crash or a power loss: recovery finds the record whole, and indexes it, or torn, and
   cuts it off or takes it for a gap.
3. The index row is committed, without a sync. A process crash, or a power loss before the next checkpoint: as 2.
4. If durable: fdatasync of the segment, for all that wait for it. The record survives everything from here on.

DELETE, in durable order:

1. The header is rewritten in place as dead. A power loss: dead or alive; the order is repeated.
2. fdatasync. The chunk stays deleted from here on.
3. It is logged (saved_rows.py), and its data is punched out. A crash: space is lost at worst.
4. The row is removed from the index and its checkpoint. A crash before: the row leads to a dead header, reads say
   "missing", and the repeated order removes it.
5. A sealed segment without live records is unlinked. A crash before: the next deletion or seal does it.

A moment later dead_records.py frees what is left of the record, or moving.py where the filesystem has no holes.

A target fails for good when its disk does, or a sync for any reason: pages may be lost that the system calls clean.
Nothing is written then. Reads go on, because every byte is verified. faults.py says what an errno means.
"""

import contextlib
import logging
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import ChunkConflict, ChunkCorrupt, ChunkMissing, TargetDown, TargetFull
from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.base.limits import DIRECT_BYTES_MIN, DISK_CALL_MS_MAX, MIB, capacity_for, fill_bytes_max
from shoalfs.chunkserver.store import faults, record, segment_scan
from shoalfs.chunkserver.store.appender import Appender, NewChunk
from shoalfs.chunkserver.store.dead_records import DeadRecords
from shoalfs.chunkserver.store.disk import Disk, RealDisk, Space
from shoalfs.chunkserver.store.disk_share import DiskShare
from shoalfs.chunkserver.store.faults import Meaning, SyncFailed
from shoalfs.chunkserver.store.index import IndexDamaged, IndexFull, Row, row_of
from shoalfs.chunkserver.store.io_watchdog import Watch, WatchedDisk
from shoalfs.chunkserver.store.moving import MOVING_ROOM_BYTES, Mover
from shoalfs.chunkserver.store.native_disk import open_native
from shoalfs.chunkserver.store.reader import Reader
from shoalfs.chunkserver.store.recovery import open_index
from shoalfs.chunkserver.store.saved_rows import SavedRows
from shoalfs.chunkserver.store.segments import RecordSlot, Segments
from shoalfs.chunkserver.store.storage import Usage
from shoalfs.chunkserver.store.target_dir import ScrubFile, TargetDirectory
from shoalfs.transport.native.payloads import hash_blocks

SEGMENT_BYTES_MAX: Final = 1024 * MIB  # a segment is sealed at this size

_log: Final = logging.getLogger("shoal.chunkserver.store")


class ChunkStore:
    """An open target directory. End with :meth:`close` or :meth:`abandon`. The methods may run in any thread.

    ``failed``: why nothing is written any more; empty while all is well, never cleared. ``given_up``: the same, but the
    caller has decided it (:meth:`give_up`), and the next start uses the target again.
    """

    withdrawn: Final = ""  # no other server can take a disk away,
    is_ours: Final = True  # because of the lock on its directory
    media: Final = ""  # it is found by looking at the device
    withheld_bytes = 0  # what only promised chunks may use, besides the reserve

    def __init__(
        self,
        disk: Disk,
        path: str,
        *,
        cluster_id: bytes,
        fresh_uuid: bytes,
        clock_ns: Callable[[], int],
        size_limit_bytes: int | None = None,
        share_percent: Callable[[], int] = lambda: 100,
        segment_bytes_max: int = SEGMENT_BYTES_MAX,
        direct_bytes_min: int = DIRECT_BYTES_MIN,
        index_path: str | None = None,
        watch: Watch | None = None,
    ) -> None:
        """Open the target in ``path``, or make one with ``fresh_uuid``; recover its index.

        ``share_percent``: how much it may fill of ``size_limit_bytes``, or else of its disk, at the moment.
        ``watch`` times every call to the disk. ``index_path`` is for a disk that is not the system's, because the index
        is always in real files. Raises UserError if the directory cannot be used (TargetInUse: another server has it),
        TargetDown if it was marked failed, OSError and IndexDamaged.
        """
        watch = watch or Watch(DISK_CALL_MS_MAX)
        is_real, disk = isinstance(disk, RealDisk) and index_path is None, WatchedDisk(disk, watch)
        self.failed = ""
        self.given_up = ""
        self.counters: Counter[str] = Counter()
        self._disk = disk
        self._cluster_id = cluster_id
        self._share = DiskShare(disk, path, share_percent, size_limit_bytes)
        self._direct_bytes_min = direct_bytes_min
        self._seal_lock = threading.Lock()
        self._space = Space(0, 0)  # the last known one
        self._directory = TargetDirectory(disk, path, cluster_id=cluster_id, fresh_uuid=fresh_uuid)
        try:
            state = self._directory.state_to_start_from()
            holes = self._directory.takes_holes()
            is_logged = state is not None and self._directory.logs_deletions
            self._saved = SavedRows(disk, self._directory.rows_path, is_complete=is_logged)
            self._segments = Segments(disk, self._directory.segments_path, segment_bytes_max)
            if not holes:
                self._segments.do_without_holes()
            self._index = open_index(
                disk,
                self._directory,
                self._segments,
                self._saved,
                cluster_id=cluster_id,
                index_path=index_path or self._directory.index_path,
                state=state,
                watch=watch,
            )
        except BaseException:
            self._directory.close()
            raise
        self.reader: Final = Reader(disk, cluster_id, self._index, self._segments, self.counters)
        self._appender: Final = Appender(cluster_id, self._index, self._segments, self._saved, clock_ns, self._withdraw)
        self._mover: Final = Mover(disk, cluster_id, self._index, self._segments, self._saved, self._mark_dead)
        self._dead: Final = DeadRecords(disk, cluster_id, self._index, self._segments, self._mover.lock)
        self.native: Final = open_native(self._directory, self._index, cluster_id, watch) if is_real else None

    @property
    def path(self) -> str:
        return self._directory.path

    @property
    def uuid(self) -> bytes:
        return self._directory.uuid

    @property
    def live_bytes(self) -> int:
        """What the records of all chunks take."""
        return self._index.live_bytes

    # --- PUT ---------------------------------------------------------------------------------------------------------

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
        """Store the chunk. Returns the number of the segment to sync for it to be durable.

        The same bytes again are no error. With ``replaces_other``, other bytes under this id are quarantined, because
        the metadata service knows which are the right ones; else they are ChunkConflict. ``fragment`` is stored beside
        the chunk. ``is_promised``: it may use the reserve. Raises ChunkCorrupt if the bytes do not match
        ``expected_hash``, ChunkConflict, TargetFull, TargetDown, BadMessage.
        """
        new = NewChunk(chunk, ino, offset_bytes, data, expected_hash, fragment)
        try:
            new.verify(*hash_blocks([data]))
        except ChunkCorrupt:
            self.counters["puts_corrupt"] += 1
            raise
        self._require_healthy()
        with self._writing():
            there = self._index.get(chunk)
            if there is not None and self._is_intact(chunk, there, expected_hash, replaces_other=replaces_other):
                return there.segment
            self._require_room(new.record_bytes, is_promised=is_promised)
            (segment,) = self._appender.append([new], large=new.chunk_bytes >= self._direct_bytes_min, replaces=there)
        self.counters["puts"] += 1
        return segment

    def _is_intact(self, chunk: ChunkId, row: Row, expected_hash: bytes, *, replaces_other: bool) -> bool:
        """Whether the chunk is stored and every byte is right. A damaged one is to be replaced."""
        if row.chunk_hash == expected_hash:
            reason = self.reader.check(chunk, row)
        elif replaces_other:
            reason = "it is here with other bytes"
        else:
            raise ChunkConflict(f"chunk {chunk:#x} is here with other bytes")
        if reason:
            _log.warning("%s: chunk %#x is stored again: %s", self.path, chunk, reason)
        return not reason

    def put_new(self, chunks: Sequence[NewChunk]) -> set[int]:
        """Store several chunks together. Returns the segments to sync. Raises as :meth:`put` if that would for
        any of them, and ChunkConflict if one is here already: then put each by itself, to learn its own result."""
        for new, hashes in zip(chunks, hash_blocks([new.data for new in chunks]), strict=True):
            new.verify(hashes)
        self._require_healthy()
        with self._writing():
            if self._index.has_any([new.chunk for new in chunks]):
                raise ChunkConflict("one of the chunks is here already")
            self._require_room(sum([new.record_bytes for new in chunks]))
            large = sum([new.chunk_bytes for new in chunks]) >= self._direct_bytes_min
            segments = self._appender.append(chunks, large=large)
        self.counters["puts"] += len(chunks)
        return segments

    def _withdraw(self, place: RecordSlot) -> None:
        """Free the space of a record. If that fails, the next start does it, as after a crash."""
        try:
            self._segments.withdraw(place)
        except OSError as error:
            if faults.meaning(error) in (Meaning.FULL, Meaning.SHORTAGE):
                _log.warning("%s: the space of a record is not freed before the next start: %s", self.path, error)
            else:
                self._fail(f"cannot withdraw a record: {error}", faults.meaning(error))

    def _require_room(self, size_bytes: int, *, is_promised: bool = False) -> None:
        """Check that a record of this size fits, and announce it to the other filesystems on the disk.

        Raises TargetFull; TargetDown if the disk does not report its space.
        """
        with self._writing():
            space = self._directory.space().for_chunks
        room = _disk_room_bytes(space, is_promised=is_promised)
        if (limit_bytes := self._share.limit_bytes(space.capacity_bytes)) is not None:
            room = min(room, fill_bytes_max(limit_bytes, is_promised=is_promised) - self._used_bytes())
        if size_bytes > room - (0 if is_promised else self.withheld_bytes):
            self.counters["puts_full"] += 1
            raise TargetFull(f"{self.path} is full")
        self._share.announce(space, self._used_bytes, size_bytes)

    def _used_bytes(self) -> int:
        """The disk space that the records take."""
        if self._segments.holes:
            return self._index.live_bytes + self._segments.in_flight_bytes + self._dead.kept_bytes
        return self._segments.occupied_bytes

    # --- SYNC --------------------------------------------------------------------------------------------------------

    def sync(self, segment: int) -> None:
        """Return when everything that was put into the segment before this call is on disk. Raises TargetDown."""
        self._require_healthy()
        with self._writing():
            self._segments.sync(segment)
        self.counters["syncs"] += 1

    def rows_of(self, chunks: Iterable[ChunkId]) -> list[tuple[ChunkId, Row]]:
        """The rows of those chunks that are stored, in their order. Syncing the rows' segments makes the chunks
        durable."""
        return self._index.get_many(list(chunks))

    def sync_round(self) -> None:
        """Put everything on disk and seal the full segments, except those with a record in quarantine. Raises
        TargetDown."""
        self._require_healthy()
        with self._writing():
            # After a power loss the data of unsealed segments is verified, that of sealed ones is not. If these were
            # sealed, a record that a power cut left half written would pass for a chunk when the index, which has it in
            # quarantine, is rebuilt.
            kept = {segment for segment, _, _ in self._index.quarantined()}
        with self._seal_lock, self._writing():
            for number in self._segments.dirty():
                self._require_healthy()
                self._segments.sync(number)
            sealed = self._segments.seal_full(kept)
        with self._writing():
            ends = {number: self._segments.end(number) for number in sealed} | self._segments.watermarks()
            with self._index.write() as changes:
                for number, watermark in ends.items():
                    changes.raise_watermark(number, watermark)
            self._checkpoint(sealed)
            for number in filter(self._segments.is_sealed, sealed):
                self._save_rows(number)

    def _save_rows(self, number: int) -> None:
        with self._segments.use(number) as fd:
            self._saved.save(segment_scan.Segment(self._disk, fd, number, self._cluster_id, self._disk.size(fd)))

    # --- DELETE ------------------------------------------------------------------------------------------------------

    def delete(self, chunks: Iterable[ChunkId]) -> None:
        """Delete chunks. When this returns they are deleted for good, also after a power loss. Missing chunks are no
        error.

        If a record is not what the index says, it is not touched but quarantined. Raises TargetDown, TargetFull.
        """
        self._require_healthy()
        with self._writing(), self._mover.lock:
            rows = [(chunk, row) for chunk in chunks if (row := self._index.get(chunk)) is not None]
            verdicts = [self._mark_dead(chunk, row) for chunk, row in rows]
            self._require_healthy()  # if the disk has hung meanwhile, the order is outdated
            touched = {row.segment for (_, row), verdict in zip(rows, verdicts, strict=True) if not verdict}
            for number in sorted(touched):
                self._segments.sync_in_place_change(number)
            judged = [(row, verdict) for (_, row), verdict in zip(rows, verdicts, strict=True)]
            self._saved.note_deleted([row for row, bad in judged if not bad], [row for row, bad in judged if bad])
            for row, verdict in judged:
                if not verdict:
                    self._punch(row)  # not in the transaction below: this may take long, and PUTs wait for the index
            with self._index.write() as changes:
                for (chunk, row), verdict in zip(rows, verdicts, strict=True):
                    if verdict:
                        changes.set_aside(row.segment, row.position_bytes, verdict)
                    changes.drop(chunk, row)
            self._checkpoint({row.segment for _, row in rows})
            self._dead.note([row for row, bad in judged if not bad])
        self.counters["deletes"] += len(rows)

    def reclaim_space(self) -> bool:
        """Free some of the space that deleted records still take. Returns False if there is none. Raises TargetDown,
        TargetFull."""
        self._require_healthy()
        with self._writing():
            if self._segments.holes:
                return self._dead.give_back()
            emptied = self._mover.empty_one() if self._directory.space().free_bytes >= MOVING_ROOM_BYTES else None
            if emptied is not None:
                self._checkpoint([emptied])
            return emptied is not None

    def _mark_dead(self, chunk: ChunkId, row: Row) -> str:
        """Rewrite the record's header as dead. If the record is not the chunk's, leave it and return why."""
        buffer = bytearray(record.HEADER_BYTES)
        with self._segments.use(row.segment) as fd:
            self._disk.preadv(fd, [buffer], row.position_bytes)
            self._require_healthy()
            try:
                header = record.decode(
                    buffer,
                    segment=row.segment,
                    position_bytes=row.position_bytes,
                    cluster_id=self._cluster_id,
                )
            except ChunkCorrupt as bad:
                return str(bad)
            if header.chunk != chunk or row_of(header) != row:
                return "another record lies there"
            self._disk.pwritev(fd, [record.encode(header.dead())], row.position_bytes)
        return ""

    def _punch(self, row: Row) -> None:
        """Free the record's space except for its head, which says that it is dead."""
        head_bytes = record.data_offset(row.chunk_bytes)
        with self._segments.use(row.segment) as fd:
            self._segments.free(fd, row.position_bytes + head_bytes, record.record_bytes(row.chunk_bytes) - head_bytes)

    def _checkpoint(self, numbers: Iterable[int]) -> None:
        """Make the index durable; unlink those of these segments that are sealed, with nothing alive or in quarantine.

        Sealed is checked first, because a sealed segment gets no more records. Else one could come after the count, and
        be removed with its segment.
        """
        sealed = filter(self._segments.is_sealed, numbers)
        empty = [n for n in sealed if not self._index.segment(n).live_records and not self._index.has_quarantine(n)]
        for number in empty:  # first, because the number of an unlinked segment may be used again
            with self._index.write() as changes:
                changes.drop_segment(number)
        self._index.checkpoint(self._segments.sync_all)
        for number in empty:
            self._saved.remove(number)
            self._segments.remove(number)

    # --- questions ---------------------------------------------------------------------------------------------------

    def chunks_after(self, chunk: ChunkId, count: int) -> list[tuple[ChunkId, Row]]:
        """Up to ``count`` chunks with a higher id, in rising order."""
        return self._index.after(chunk, count)

    def verify(self, chunk: ChunkId, *, deep: bool) -> Row:
        """The chunk's row. ``deep``: only after reading all of it. Raises ChunkMissing, ChunkCorrupt."""
        row = self._index.get(chunk)
        if row is None:
            raise ChunkMissing(f"chunk {chunk:#x} is not here")
        reason = self.reader.check(chunk, row) if deep else ""
        if not reason:
            return row
        with self._mover.lock:  # a deletion or a move marks the record as dead before it changes the index
            if self._index.get(chunk) == row:
                raise ChunkCorrupt(f"chunk {chunk:#x} is damaged: {reason}")
        return self.verify(chunk, deep=deep)  # it was deleted, moved or stored again while it was read

    def open_for_client(self, segment: int, *, direct: bool) -> int | None:
        """As :meth:`Segments.open_for_client`."""
        return self._segments.open_for_client(segment, direct=direct)

    def read_scrub(self) -> ScrubFile:
        return self._directory.read_scrub()

    def write_scrub(self, scrub: ScrubFile) -> None:
        """Save the progress of scrubbing. Nothing depends on it, so a disk without space for it is no failure."""
        try:
            self._directory.write_scrub(scrub)
        except OSError as error:
            _log.warning("%s: cannot save the progress of the scrub: %s", self.path, error)

    def quarantined(self) -> list[tuple[int, int, str]]:
        """(segment, offset, reason) of each record in quarantine."""
        return self._index.quarantined()

    def usage(self) -> Usage:
        """The target's space and counts. If its directory has vanished, or its disk does not report its size, the
        target is taken out of service, and has the last known size."""
        try:
            self._space = self._directory.space().for_chunks
        except OSError as error:
            if faults.meaning(error) is not Meaning.SHORTAGE:
                self._fail(f"its directory does not answer: {error}", faults.meaning(error))
        space = self._space
        chunks, quarantined = self._index.counts()
        capacity, used = space.capacity_bytes, space.capacity_bytes - space.free_bytes
        self._share.refresh(space, self._used_bytes)
        whole = self._share.whole_bytes(capacity)
        if (limit_bytes := self._share.limit_bytes(capacity)) is not None:
            # What others store on the same filesystem reduces the free space, not what is used here.
            used = self._used_bytes()
            capacity = min(limit_bytes, used + space.free_bytes)
            whole, capacity = whole or capacity, min(capacity, capacity_for(used + _disk_room_bytes(space)))
        foreign = max(0, used - self._used_bytes())
        return Usage(capacity, used, chunks, self._segments.count, quarantined, self._dead.kept_bytes, foreign, whole)

    # --- failure and the end -----------------------------------------------------------------------------------------

    def _require_healthy(self) -> None:
        """Raise TargetDown if the target is out of service."""
        if reason := self.failed or self.given_up:
            raise TargetDown(f"{self.path} is out of service: {reason}")

    @property
    def has_disk_failed(self) -> bool:
        return bool(self.failed)

    def give_up(self, reason: str) -> None:
        """Begin nothing more that changes the target. This is not recorded on disk: the disk hangs, and has lost
        nothing by that. Does not wait."""
        if not self.given_up:
            self.given_up = reason
            _log.error("%s: taken out of service: %s", self.path, reason)

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        """Turn an error in the ``with`` block into the one that :meth:`judge` returns."""
        try:
            yield
        except (OSError, IndexDamaged) as error:
            raise self.judge(error) from error

    def judge(self, error: Exception) -> TargetDown | TargetFull:
        """Turn an error of the disk or the index into the answer: no space, a passing shortage, or out of service.

        The last takes the target out of service, as every failed sync does.
        """
        if isinstance(error, IndexFull):
            return TargetFull(f"{self.path} has no room for its index")
        if isinstance(error, SyncFailed):
            self._fail(faults.sync_failure(error), Meaning.BROKEN)
            return TargetDown(f"{self.path} is out of service: {self.failed}")
        what = faults.meaning(error)
        if what is Meaning.FULL:
            self.counters["puts_full"] += 1
            return TargetFull(f"{self.path} is full")
        if what is Meaning.SHORTAGE:
            self.counters["shortages"] += 1
            return TargetDown(f"{self.path} cannot do it now: {error}")
        self._fail(f"a write failed: {error}", what)
        return TargetDown(f"{self.path} is out of service: {self.failed}")

    def _fail(self, reason: str, what: Meaning) -> None:
        """Take the target out of service. The reason is recorded for the next start, unless the disk was only
        unreachable."""
        if self.failed:
            return
        self.failed = reason
        _log.error("%s: taken out of service: %s", self.path, reason)
        if what is Meaning.AWAY:
            return
        try:
            self._directory.write_state(clean=False, failed=reason)
        except OSError as error:
            _log.error("%s: the failure cannot be recorded on the target itself: %s", self.path, error)

    def close(self) -> None:
        """Put everything on disk and record a clean end. The store must not be in use any more."""
        try:
            if not self.failed and not self.given_up:
                self.sync_round()
                self._index.close()
                self._directory.write_state(clean=True)
        except (TargetDown, TargetFull, OSError) as error:
            _log.error("%s: not closed cleanly: %s", self.path, error)
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Release everything at once, as a crash would."""
        if self.native is not None:
            self.native.close()
        self._index.abandon()
        self._segments.close()
        self._saved.close()
        self._directory.close()


def _disk_room_bytes(space: Space, *, is_promised: bool = False) -> int:
    """How much more the disk takes; less than nothing if other programs have filled it beyond that."""
    return space.free_bytes - space.capacity_bytes + fill_bytes_max(space.capacity_bytes, is_promised=is_promised)
