"""Updates the index of a target from its segments when the target is opened.

How much is read depends on how the last run ended:

====================================  ==============================================================================
the machine kept running, or clean    unsealed segments are scanned from their watermark on
the machine restarted, not clean      the index is replaced by its checkpoint (index_checkpoint.py); then the same
the same, without a checkpoint        the index is deleted; sealed segments have saved rows (saved_rows.py), or each
                                      header is read; of unsealed ones all data is verified
state unknown or marked failed        each header of all segments is read and all data is verified, from the disk
====================================  ==============================================================================

An index that is missing, damaged, or has more than the files hold is rebuilt, as if it had no checkpoint.

Valid live records are indexed, and dead ones are skipped. A torn tail of an unsealed segment is cut off: the file ends
inside a record, or the header was never written. Everything else that is not a valid record of this place and cluster
goes to quarantine: not indexed, counted, logged, left on disk. Of two records of one chunk the intact one is indexed,
and of two intact ones the first; a copy of it that moving.py was making is marked as dead. Recovering again gives the
same index.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from shoalfs.base.errors import ChunkCorrupt
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import RECORD_ALIGN_BYTES
from shoalfs.chunkserver.store import index as index_module
from shoalfs.chunkserver.store import index_checkpoint, segment_scan
from shoalfs.chunkserver.store.disk import Disk
from shoalfs.chunkserver.store.index import Changes, Index, IndexDamaged, Row, row_of, unpack
from shoalfs.chunkserver.store.io_watchdog import Watch
from shoalfs.chunkserver.store.reader import DEAD, check_row
from shoalfs.chunkserver.store.record import Header, State, aligned, encode
from shoalfs.chunkserver.store.saved_rows import SavedRows
from shoalfs.chunkserver.store.segments import Segments, parse_name
from shoalfs.chunkserver.store.target_dir import StateFile, TargetDirectory

_log: Final = logging.getLogger("shoal.chunkserver.recovery")


def open_index(
    disk: Disk,
    directory: TargetDirectory,
    segments: Segments,
    saved: SavedRows,
    *,
    cluster_id: bytes,
    index_path: str,
    state: StateFile | None,
    watch: Watch,
) -> Index:
    """Adopt the segment files into ``segments``, and return an index that matches them. Raises OSError, IndexDamaged.

    "Not clean" is recorded when nothing is left of the index that must not be trusted, and before any segment is
    changed. So the next call repairs what a crash leaves at any point.
    """
    is_restored = _discard_untrusted(index_path, directory, state, disk.boot_id(), watch)
    directory.write_state(clean=False)
    files = _segment_files(disk, directory.segments_path)
    if not is_restored:  # it takes time for each deletion since the last start, and only a new index needs it
        saved.shorten(files)
    sizes = {number: _size(disk, segments.file(number, sealed=sealed)) for number, sealed in files.items()}
    index = _existing_index(index_path, sizes, watch)
    uses_saved = index is None or not is_restored  # a tail is scanned sooner than the log of deletions is read
    if index is None:
        _log.info("target %s: rebuilding the index from %d segments", directory.path, len(files))
        index_checkpoint.remove(index_path, watch)
        with watch.call("removing its old index"):
            index_module.destroy(index_path)
        index = Index(index_path, watch)
    recovery = _Recovery(disk, segments, index, saved, cluster_id, check_all=state is None or bool(state.failed))
    try:
        for number, sealed in sorted(files.items()):
            recovery.segment(number, sizes[number], sealed=sealed, uses_saved=uses_saved)
        index.begin_checkpoints(segments.sync_all)
    except BaseException:
        index.abandon()
        raise
    return index


def _discard_untrusted(
    path: str, directory: TargetDirectory, state: StateFile | None, boot_id: str, watch: Watch
) -> bool:
    """Remove the index and its checkpoint, unless they can be trusted. Returns whether the index is the checkpoint."""
    is_usable = state is not None and not state.failed and bool(state.boot_id)
    if not is_usable or not directory.keeps_checkpoint:
        index_checkpoint.remove(path, watch)
    if is_usable and state is not None and (state.clean or state.boot_id == boot_id):
        return False
    return index_checkpoint.restore(path, watch)


def _size(disk: Disk, path: str) -> int:
    fd = disk.open(path)
    try:
        return disk.size(fd)
    finally:
        disk.close(fd)


def _segment_files(disk: Disk, path: str) -> dict[int, bool]:
    """Number -> whether it is sealed. Files with other names are ignored."""
    return dict(filter(None, map(parse_name, disk.list_dir(path))))


def _existing_index(path: str, sizes: dict[int, int], watch: Watch) -> Index | None:
    """The index in ``path``; None if there is none, it cannot be opened, or it has more than the files hold."""
    if not index_module.exists(path):
        return None
    try:
        index = Index(path, watch)
    except IndexDamaged as error:
        _log.warning("the index in %s cannot be opened (%s)", path, error)
        return None
    for number, row in index.segments().items():
        if sizes.get(number, 0) < row.watermark_bytes or (row.live_records and number not in sizes):
            _log.warning("segment %d is shorter than the index in %s says", number, path)
            index.abandon()
            return None
    return index


class _Recovery:
    def __init__(
        self, disk: Disk, segments: Segments, index: Index, saved: SavedRows, cluster_id: bytes, *, check_all: bool
    ) -> None:
        self._disk = disk
        self._segments = segments
        self._index = index
        self._saved = saved
        self._cluster_id = cluster_id
        self._check_all = check_all

    def segment(self, number: int, size_bytes: int, *, sealed: bool, uses_saved: bool) -> None:
        """Index what the segment has behind its watermark, in one transaction, and adopt the segment."""
        watermark = self._index.segment(number).watermark_bytes
        if sealed and 0 < watermark == size_bytes:
            self._segments.adopt(number, sealed=True, end_bytes=watermark)
            return
        fd = self._disk.open(self._segments.file(number, sealed=sealed))
        try:
            if self._check_all:
                self._disk.drop_cache(fd)
            segment = segment_scan.Segment(self._disk, fd, number, self._cluster_id, size_bytes)
            saved = self._saved.load(segment) if sealed and uses_saved and not (watermark or self._check_all) else None
            with self._index.write() as changes:
                if saved is None:
                    end = self._enter_all(changes, segment, watermark, sealed=sealed)
                else:
                    end = segment.size_bytes
                    self._enter_saved(changes, segment, saved)
                changes.raise_watermark(number, end)
            if sealed and saved is None:
                self._saved.save(segment)
            if not sealed and end < segment.size_bytes:
                _log.info("segment %d: cutting %d bytes of torn tail", number, segment.size_bytes - end)
                self._disk.truncate(fd, end)
                self._disk.fdatasync(fd)  # else the next loss of power may find what was said not to be here
        finally:
            self._disk.close(fd)
        self._segments.adopt(number, sealed=sealed, end_bytes=end)

    def _enter_saved(self, changes: Changes, segment: segment_scan.Segment, rows: list[bytes]) -> None:
        for packed in changes.put_packed(segment.number, rows):  # chunks that another segment has, too
            _, row = unpack(packed)
            try:
                header = segment.header(row.position_bytes, segment.read(row.position_bytes, RECORD_ALIGN_BYTES))
            except ChunkCorrupt as bad:
                self._set_aside(changes, segment.number, row.position_bytes, str(bad))
            else:
                self._enter(changes, segment, header, check=True)

    def _enter_all(self, changes: Changes, segment: segment_scan.Segment, start: int, *, sealed: bool) -> int:
        """Enter a segment's records from ``start`` on in the index. Returns where the segment ends."""
        end = start
        for item in segment_scan.walk(segment, start):
            if isinstance(item, segment_scan.Damage):
                self._set_aside(changes, segment.number, item.position_bytes, item.reason)
                end = aligned(item.end_bytes)
            elif isinstance(item, segment_scan.Gap):
                if sealed or item.end_bytes < segment.size_bytes:
                    end = item.end_bytes
                    self._saved.skip(segment.number, item.end_bytes - item.position_bytes)
            elif item.whole:
                self._enter(changes, segment, item.header, check=not sealed or self._check_all)
                end = item.header.position_bytes + item.header.record_bytes
            elif sealed:
                self._set_aside(changes, segment.number, item.header.position_bytes, "the file ends inside the record")
                end = segment.size_bytes
        return end

    def _enter(self, changes: Changes, segment: segment_scan.Segment, header: Header, *, check: bool) -> None:
        if header.state is State.DEAD:
            self._saved.skip(segment.number, header.record_bytes)
            return
        row = row_of(header)
        self._saved.add(header.chunk, row)
        there = changes.get(header.chunk)
        if there == row:
            return
        if there is not None and there[2:] == row[2:] and not self._check(header.chunk, there):
            # A copy of it, finished or not: whatever it lacks is there.
            self._disk.pwritev(segment.fd, [encode(header.dead())], header.position_bytes)
            self._disk.fdatasync(segment.fd)
            self._saved.note_deleted([row])
            return
        reason = segment_scan.check_data(segment, header) if check or there is not None else ""
        if not reason and there is not None:
            reason = self._displace_damaged(changes, header.chunk, there)
        if reason:
            self._set_aside(changes, segment.number, header.position_bytes, reason)
        else:
            changes.put(header.chunk, row)

    def _displace_damaged(self, changes: Changes, chunk: ChunkId, there: Row) -> str:
        """Drop the first record of the chunk if it is damaged or dead, for a second, intact one; else say why not."""
        reason = self._check(chunk, there)
        if not reason:
            return f"a second record of chunk {chunk:#x}"
        changes.drop(chunk, there)
        if reason == DEAD:  # a crash came between that and the log of deletions
            with self._opened(there.segment) as old:
                self._disk.fdatasync(old.fd)
            self._saved.note_deleted([there])
        else:
            self._set_aside(changes, there.segment, there.position_bytes, reason)
        return ""

    def _check(self, chunk: ChunkId, there: Row) -> str:
        """What is wrong with a record that is in the index."""
        with self._opened(there.segment) as old:
            return check_row(old, chunk, there)

    @contextmanager
    def _opened(self, number: int) -> Iterator[segment_scan.Segment]:
        """A segment that was indexed a moment ago."""
        try:
            fd = self._disk.open(self._segments.file(number, sealed=True))
        except FileNotFoundError:
            fd = self._disk.open(self._segments.file(number, sealed=False))
        try:
            yield segment_scan.Segment(self._disk, fd, number, self._cluster_id, self._disk.size(fd))
        finally:
            self._disk.close(fd)

    def _set_aside(self, changes: Changes, segment: int, position_bytes: int, reason: str) -> None:
        _log.warning("segment %d, offset %d: quarantined: %s", segment, position_bytes, reason)
        changes.set_aside(segment, position_bytes, reason)
