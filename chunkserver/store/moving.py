"""Empties segments that are mostly dead, on filesystems without holes, by moving their live records to another segment.

The empty file is then unlinked. Where there are holes, dead_records.py frees deleted records in place.

One record moves in this order:

1. It is read, verified, and written into the segment that takes small records, with the same header except for its
   place; fdatasync. After a crash there are two. Recovery keeps the first, and marks the second as dead.
2. In one transaction of the index, the old record is marked as dead, fdatasync; this is entered in the log in
   ``rows/``; the index leads to the new record. After a crash of the process during the transaction the index leads to
   a dead record. The next start finds the new one, which is in flight, and indexes it.

So a live record is on disk at every moment, and none of a deleted chunk is, because no chunk is deleted while a record
moves (``lock``). A thread that looked the chunk up before 2 finds the old record dead, and looks it up again. During 2
a lookup waits for the transaction.

One step empties one segment, of which at most a quarter is alive. What cannot be moved stays, and its segment, too.
"""

import logging
import threading
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import MIB
from shoalfs.chunkserver.store import record, segment_scan
from shoalfs.chunkserver.store.disk import Disk
from shoalfs.chunkserver.store.index import Index, Row, row_of
from shoalfs.chunkserver.store.saved_rows import SavedRows
from shoalfs.chunkserver.store.segments import RecordSlot, Segments

_log: Final = logging.getLogger("shoal.chunkserver.moving")
LIVE_SHARE: Final = 4  # a segment is emptied when at most one of this many bytes is alive
MOVING_ROOM_BYTES: Final = 128 * MIB  # with less free space nothing is moved, because the index needs some, too


class Mover:
    """Moves live records out of a segment.

    ``mark_dead`` rewrites the header of a record, or says why not if another one lies there.
    """

    def __init__(
        self,
        disk: Disk,
        cluster_id: bytes,
        index: Index,
        segments: Segments,
        saved: SavedRows,
        mark_dead: Callable[[ChunkId, Row], str],
    ) -> None:
        self.lock: Final = threading.Lock()
        """Held while a record moves, and while chunks are deleted."""
        self._disk = disk
        self._cluster_id = cluster_id
        self._index = index
        self._segments = segments
        self._saved = saved
        self._mark_dead = mark_dead
        self._left_alone: set[int] = set()  # segments with something that cannot be moved

    def empty_one(self) -> int | None:
        """Move the live records out of one segment. Returns its number; None if none is mostly dead. Raises OSError,
        IndexDamaged."""
        number = self._mostly_dead()
        if number is None:
            return None
        with self._segments.use(number) as fd:
            segment = segment_scan.Segment(self._disk, fd, number, self._cluster_id, self._disk.size(fd))
            for item in segment_scan.walk(segment, 0):
                if isinstance(item, segment_scan.Found) and item.header.state is record.State.LIVE:
                    self._move(segment, item.header)
        if self._index.segment(number).live_records:
            self._left_alone.add(number)
        return number

    def _mostly_dead(self) -> int | None:
        rows, ends = self._index.segments(), self._segments.ends()
        sealed = self._segments.sealed() - self._left_alone
        for number in sorted(sealed & rows.keys()):
            if rows[number].live_records and LIVE_SHARE * rows[number].live_bytes <= ends[number]:
                if not self._index.has_quarantine(number):
                    return number
                self._left_alone.add(number)
        return None

    def _move(self, segment: segment_scan.Segment, header: record.Header) -> None:
        old = row_of(header)
        if self._index.get(header.chunk) != old:
            return
        if reason := segment_scan.check_data(segment, header):
            _log.warning("segment %d, offset %d: the record cannot be moved: %s", *old[:2], reason)
            return
        place = self._segments.allocate(header.record_bytes)
        new = replace(header, segment=place.segment, position_bytes=place.position_bytes)
        try:
            rest = segment.read(header.position_bytes, header.record_bytes)[record.HEADER_BYTES :]
            self._segments.write(place, [record.encode(new), rest])
            self._segments.sync_in_place_change(place.segment)
            with self.lock:
                is_moved = self._switch(header.chunk, old, row_of(new))
        except BaseException:
            self._withdraw_unless_needed(place, header.chunk, segment, old)
            raise
        if is_moved:
            self._saved.add(header.chunk, row_of(new))
            self._segments.finish(place)
        else:
            self._segments.withdraw(place)

    def _switch(self, chunk: ChunkId, old: Row, new: Row) -> bool:
        """Point the index at a moved record, and mark the old one dead.

        Returns False if the chunk was deleted, or stored again, meanwhile.
        """
        with self._index.write() as changes:
            if changes.get(chunk) != old:
                return False
            changes.drop(chunk, old)
            changes.put(chunk, new)
            reason = self._mark_dead(chunk, old)
            assert not reason, reason  # it was verified a moment ago, and the lock keeps deletions out
            self._segments.sync_in_place_change(old.segment)
            self._saved.note_deleted([old])
        return True

    def _withdraw_unless_needed(
        self, place: RecordSlot, chunk: ChunkId, segment: segment_scan.Segment, old: Row
    ) -> None:
        """Take back the copy of a record whose move has failed.

        If the old record is dead, the new one is the only one: it stays in flight, and the next start finds it.
        """
        header = segment.header(old.position_bytes, segment.read(old.position_bytes, record.HEADER_BYTES))
        if header.state is record.State.LIVE:
            self._segments.withdraw(place)
        else:
            _log.error("chunk %#x is unreadable until the next start", chunk)
