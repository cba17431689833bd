"""A file's extents, and the reference counts of the chunks that they use.

Knows rows ``X``, ``K``, ``Z``, ``z`` and ``C``. Two rules:

:class:`Edit` collects changes of reference counts in a :class:`ChunkDelta`, and applies them once at the end. So a
chunk that is cut in two and kept does not become garbage in between.

One command removes a bounded number of rows (`mds/store/bounds.py`), however many a file has. The rest is left
for later:

* Making a hole, and linking over existing extents, proceed from front to back and return how far they came. The client
  requests the rest of the range again.
* A truncation takes effect for all readers at once. Rows that are not removed yet lie at or behind
  ``Inode.cut_off_bytes``: no read returns them, the inode still counts them, and row ``C`` records that they exist. A
  write in that range removes them first; a background task of the leader removes the others
  (:mod:`shoalfs.mds.ops.data.trim`).
"""

import errno
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice, repeat
from typing import Final

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX
from shoalfs.mds.cluster import map_store
from shoalfs.mds.messages import NOT_CUT_OFF, Extent, Inode
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.bounds import Bounds
from shoalfs.mds.store.records import ChunkUse, GarbageRow
from shoalfs.mds.store.replay import rules_of
from shoalfs.mds.store.txn import BulkTxn, ReadTxn, Txn
from shoalfs.mds.store.write_batch import WriteBatch

_NO_USE: Final = ChunkUse(0, 0)


class ChunkDelta:
    """Changes to the number of extents of each chunk, and the chunks' length and hashes."""

    def __init__(self) -> None:
        self._extents: dict[ChunkId, int] = {}
        self._chunks: dict[ChunkId, Extent] = {}  # one of each, for its length and hashes

    def count(self, extent: Extent, change: int) -> None:
        """The extent was added (1) or dropped (-1). An inline one has no chunk to count."""
        if extent.chunk:
            self._extents[extent.chunk] = self._extents.get(extent.chunk, 0) + change
            self._chunks[extent.chunk] = extent

    def settle(self, txn: Txn, now_ns: int, *, merged: bool, removed: bool, scratch: bool, with_sizes: bool) -> None:
        """Update the chunks' reference counts. A chunk without extents becomes garbage as of now, with these fields
        of a GarbageRow; but one that a removed ordinary file has shared is not that of a scratch directory.

        If more extents were dropped than were counted, the chunk's row is lost or wrong, which fsck repairs. Then it is
        unknown whether an extent is left, so the row is removed and the chunk does not become garbage. If it is
        unreferenced, the leader learns that from a target's inventory.
        """
        unused: dict[tuple[bool, bool], list[ChunkId]] = {}  # by ``removed`` and ``scratch``
        for chunk, delta in self._extents.items():
            if (last := _count_use(txn, self._chunks[chunk], delta, removed=removed)) is not None:
                kind = (True, False) if scratch and last.was_removed else (removed, scratch)
                unused.setdefault(kind, []).append(chunk)
        for (is_removed, is_scratch), chunks in unused.items():
            has_sizes = (with_sizes and removed) or _records_all_sizes(txn)
            sizes = [self._chunks[chunk].chunk_bytes for chunk in chunks] if has_sizes else ()
            add_garbage(txn, chunks, now_ns, merged=merged, removed=is_removed, scratch=is_scratch, sizes_bytes=sizes)


def _cluster_version(txn: ReadTxn) -> int:
    return records.FORMAT.require(txn, keys.FORMAT).cluster_version


def _records_all_sizes(txn: ReadTxn) -> bool:
    return rules_of(_cluster_version(txn)).garbage_sizes


def _count_use(txn: Txn, extent: Extent, delta: int, *, removed: bool) -> ChunkUse | None:
    """Change the reference count of its chunk. Returns the row that it had, if it is garbage now. ``removed``: a file
    outside of scratch directories is being removed."""
    use = records.CHUNK_USE.load(txn, key := keys.chunk_use(extent.chunk)) or _NO_USE
    count = delta + use.extents
    if count <= 0:
        txn.delete(key)
    elif delta:
        was_removed = use.was_removed or (removed and rules_of(_cluster_version(txn)).shared_garbage)
        row = ChunkUse(count, extent.chunk_bytes, extent.chunk_hash, extent.fragments, use.kept, was_removed)
        txn.put_record(key, row, records.CHUNK_USE.encode)
        if use.kept:
            count_held(txn, row.held_bytes - use.held_bytes)
    return None if count else use


def first_rows(inos: Iterable[InodeId], placed: Iterable[Extent]) -> dict[bytes, bytes]:
    """Return the rows that link these extents, each to its new file. Each is the first to use its chunk."""
    rows, uses, encode, encode_use = {}, {}, records.EXTENT.encode, records.CHUNK_USE.encode_values
    for ino, extent in zip(inos, placed, strict=True):
        rows[keys.extent(ino, extent.offset_bytes)] = encode(extent)
        uses[keys.chunk_use(extent.chunk)] = encode_use((1, extent.chunk_bytes, extent.chunk_hash, extent.fragments))
    return rows | uses


def release_removed(txn: WriteBatch, linked: Sequence[tuple[Inode, Extent]], now_ns: int) -> None:
    """As :meth:`Edit.settle` for files that are removed, each with its only extent, whose row is deleted."""
    uses = records.CHUNK_USE.load_many(txn, [keys.chunk_use(extent.chunk) for _, extent in linked])
    unused: dict[ChunkId, GarbageRow] = {}
    for (file, extent), use in zip(linked, uses, strict=True):
        last = use
        if use is None or use.extents != 1:
            last = _count_use(txn, extent, -1, removed=not file.is_scratch) if extent.chunk else None
        if last is not None:
            scratch = file.is_scratch and not last.was_removed
            unused[extent.chunk] = GarbageRow(now_ns, False, not scratch, scratch, extent.chunk_bytes)
    txn.write_through({**dict.fromkeys(map(keys.chunk_use, unused)), **_garbage_rows(unused, now_ns)})
    count_garbage(txn, unused.values(), 1)


def count_kept(txn: Txn, extent: Extent, sign: int, now_ns: int) -> None:
    """A snapshot keeps this extent (``sign`` 1), or keeps it no more (-1). A chunk whose row is lost stays without one,
    as in :meth:`ChunkDelta.settle`. Garbage from here does not count towards the mass-deletion limit, or every expiry
    would reach it."""
    if extent.is_inline:
        count_held(txn, sign * len(extent.data))
        return
    key = keys.chunk_use(extent.chunk)
    use = records.CHUNK_USE.load(txn, key)
    if use is None or use.kept + sign < 0:
        return
    row = msgspec.structs.replace(use, extents=use.extents + sign, kept=use.kept + sign)
    if row.extents > 0:
        records.CHUNK_USE.store(txn, key, row)
        count_held(txn, row.held_bytes - use.held_bytes)
    else:
        txn.delete(key)
        count_held(txn, -use.held_bytes)
        add_garbage(txn, [extent.chunk], now_ns, sizes_bytes=[extent.chunk_bytes] if _records_all_sizes(txn) else ())


def count_held(txn: Txn, more_bytes: int) -> None:
    if more_bytes:
        counters = inodes.load_counters(txn)
        inodes.store_counters(txn, msgspec.structs.replace(counters, held_bytes=counters.held_bytes + more_bytes))


def add_garbage(
    txn: Txn,
    chunks: list[ChunkId],
    now_ns: int,
    *,
    merged: bool = False,
    removed: bool = False,
    scratch: bool = False,
    sizes_bytes: Sequence[int] = (),
) -> None:
    """Record chunks as garbage that no extent uses, and that are not garbage yet."""
    rows = [GarbageRow(now_ns, merged, removed, scratch, size) for size in sizes_bytes or [0] * len(chunks)]
    txn.write_many(_garbage_rows(dict(zip(chunks, rows, strict=True)), now_ns))
    count_garbage(txn, rows, 1)


def _garbage_rows(garbage: Mapping[ChunkId, GarbageRow], now_ns: int) -> dict[bytes, bytes]:
    rows = dict(zip(map(keys.garbage, garbage), map(records.GARBAGE.encode, garbage.values()), strict=True))
    return rows | dict.fromkeys(map(keys.garbage_by_time, repeat(now_ns), garbage), b"")


def count_garbage(txn: Txn, rows: Collection[GarbageRow], sign: int) -> None:
    """Update the counters: these rows were added (``sign`` 1) or removed (-1)."""
    if not rows:
        return
    released_ns = map_store.load_upkeep(txn).deletions_released_ns
    counters = inodes.load_counters(txn)
    removed = [row.size_bytes for row in rows if row.counts_as_removed(released_ns)]
    counted = {
        "garbage_chunks": counters.garbage_chunks + sign * len(rows),
        "merged_garbage": counters.merged_garbage + sign * sum(row.merged for row in rows),
        "removed_garbage": counters.removed_garbage + sign * len(removed),
        "removed_bytes": counters.removed_bytes + sign * sum(removed),
    }
    inodes.store_counters(txn, msgspec.structs.replace(counters, **counted))


def visible(txn: ReadTxn, inode: Inode, first_bytes: int, end_bytes: int) -> Iterator[Extent]:
    """The file's extents that overlap [first_bytes, end_bytes), in order, without those that a truncation cut off."""
    if inode.cut_off_bytes != NOT_CUT_OFF:
        end_bytes = min(end_bytes, inode.cut_off_bytes)
    if first_bytes < end_bytes:
        before = _before(txn, inode.ino, first_bytes) if first_bytes else None
        yield from _overlapping(txn, inode.ino, before, first_bytes, end_bytes)


def only_ones(txn: BulkTxn, files: Iterable[Inode]) -> dict[InodeId, Extent | None]:
    """The extent of each file that has just one, as most have. None: it is damaged, or lies behind a hole."""
    inos = [file.ino for file in files if file.extents == 1 and file.cut_off_bytes == NOT_CUT_OFF]
    return dict(zip(inos, records.EXTENT.decode_intact(txn.get_many(keys.first_extents(inos))), strict=True))


def _before(txn: ReadTxn, ino: InodeId, first_bytes: int) -> Extent | None:
    """The last extent that begins before ``first_bytes``."""
    start, _ = keys.under(b"X", ino)
    for key, value in txn.range(start, keys.extent(ino, first_bytes), reverse=True):
        return records.EXTENT.decode(key, value)
    return None


def _overlapping(
    txn: ReadTxn, ino: InodeId, before: Extent | None, first_bytes: int, end_bytes: int
) -> Iterator[Extent]:
    if before is not None and before.end_bytes > first_bytes:
        yield before
    for key, value in txn.range(keys.extent(ino, first_bytes), keys.extent(ino, end_bytes)):
        yield records.EXTENT.decode(key, value)


def check_count(txn: ReadTxn, inode: Inode, ranges: Sequence[tuple[int, int]], linked: int, bounds: Bounds) -> bool:
    """Whether the file keeps within its limit of extents if these ranges become holes and ``linked`` extents are put
    there. False: not now, but maybe later, because extents that a truncation cut off still count. Raises EFBIG, as XFS
    does (xfs_iext_count_may_overflow() in fs/xfs/libxfs/xfs_inode_fork.c). Overlapping ranges count in full."""
    count = inode.extents + linked + len(ranges)
    if count <= bounds.extents_max:
        return True
    count -= len(ranges)
    for first_bytes, end_bytes in ranges:
        found = list(islice(visible(txn, inode, first_bytes, end_bytes), bounds.rows_max + 1))
        left = [*(e for e in found[:1] if e.offset_bytes < first_bytes), *(e for e in found if e.end_bytes > end_bytes)]
        count += len(left) - len(found[: bounds.rows_max])
    if count <= bounds.extents_max:
        return True
    if inode.cut_off_bytes != NOT_CUT_OFF:
        return False
    raise PosixError(errno.EFBIG, f"the file has {inode.extents} extents")


class Edit:
    """What one command does to the extents of one file. The caller stores the inode with what :meth:`settle` returns.

    Invariants: ``extents`` and ``used_bytes`` are the number and the bytes of the file's rows, including those that a
    truncation cut off; ``rows_left`` is how many more this command may remove.
    """

    def __init__(self, txn: Txn, inode: Inode, rows_max: int) -> None:
        self._txn = txn
        self._inode = inode
        self._delta = ChunkDelta()
        self.rows_left = rows_max
        self.extents = inode.extents
        self.used_bytes = inode.used_bytes
        self.cut_off_bytes = inode.cut_off_bytes
        self._before: Extent | None = None  # the extent before the range that was changed last
        self._is_at_end = False  # no row of the file follows that

    def link(self, extent: Extent) -> int:
        """Link ``extent`` over what is there. Returns the offset up to which this is done: the extent's end, unless
        there are too many rows; then the next command continues there."""
        first_bytes, wanted_bytes = extent.offset_bytes, extent.end_bytes
        if not self.uncover(wanted_bytes):
            return first_bytes
        end_bytes = self.hole(first_bytes, wanted_bytes)
        if end_bytes == wanted_bytes:
            self.put(extent)
        elif end_bytes > first_bytes:
            self.put(extent.part(first_bytes, end_bytes))
        return end_bytes

    def append(self, placed: Sequence[Extent]) -> bool:
        """As the first change, link extents that lie in order behind the end of the file and each begin a chunk. They
        replace and continue nothing, so no row is searched for. False: these are others, and nothing was done."""
        end_bytes = self._inode.size_bytes
        if self.cut_off_bytes != NOT_CUT_OFF or self.used_bytes > end_bytes:
            return False
        for extent in placed:
            if extent.offset_bytes < end_bytes or extent.chunk_offset_bytes:
                return False
            end_bytes = extent.offset_bytes + extent.length_bytes
        for extent in placed:
            self._put(extent)
        return True

    def put(self, extent: Extent) -> None:
        """Add an extent in a range that was just made a hole, in the order of offsets. One that continues the extent
        before it, in the file and in the chunk, is joined with it."""
        before = self._before
        if before is not None and before.chunk == extent.chunk != 0 and before.end_bytes == extent.offset_bytes:
            joined = msgspec.structs.replace(before, length_bytes=before.length_bytes + extent.length_bytes)
            if joined.part(extent.offset_bytes, joined.end_bytes) == extent:
                self._drop(before)
                extent = joined
        self._put(extent)
        self._before = extent

    def hole(self, first_bytes: int, end_bytes: int) -> int:
        """Make [first_bytes, end_bytes) a hole, and shorten extents that reach across its ends. Returns the offset up
        to which this is done: ``end_bytes``, unless there are too many rows."""
        seen_bytes = end_bytes
        if self.cut_off_bytes != NOT_CUT_OFF:
            seen_bytes = min(end_bytes, self.cut_off_bytes)
        if first_bytes >= seen_bytes:
            return end_bytes
        if first_bytes >= self._inode.size_bytes:  # an append: one search shows that nothing is there, for a whole run
            if not self._is_at_end:
                self._before = _before(self._txn, self._inode.ino, FILE_SIZE_BYTES_MAX)
            if self._before is None or self._before.end_bytes <= first_bytes:
                self._is_at_end = True
                return end_bytes
        self._is_at_end = False
        before = self._before = _before(self._txn, self._inode.ino, first_bytes)
        rows = _overlapping(self._txn, self._inode.ino, before, first_bytes, seen_bytes)
        found = list(islice(rows, self.rows_left + 1))
        if len(found) > self.rows_left:
            end_bytes = max(first_bytes, found.pop().offset_bytes)
        for old in found:
            self._drop(old)
            if old.offset_bytes < first_bytes:
                self._before = old.part(old.offset_bytes, first_bytes)
                self._put(self._before)
            if old.end_bytes > end_bytes:
                self._put(old.part(end_bytes, old.end_bytes))
        self.rows_left -= len(found)
        return end_bytes

    def cut_off(self, size_bytes: int) -> None:
        """Truncate the file at ``size_bytes``: for all readers at once, and row by row as far as ``rows_left``
        allows."""
        end_bytes = self.hole(size_bytes, FILE_SIZE_BYTES_MAX)
        if end_bytes < FILE_SIZE_BYTES_MAX:
            self.cut_off_bytes = end_bytes
        self.uncover(FILE_SIZE_BYTES_MAX)

    def uncover(self, end_bytes: int) -> bool:
        """Remove rows that a truncation cut off and that begin before ``end_bytes``. False: some are left."""
        if self.cut_off_bytes == NOT_CUT_OFF or self.cut_off_bytes >= end_bytes:
            return True
        ino = self._inode.ino
        rows = self._txn.range(keys.extent(ino, self.cut_off_bytes), keys.extent(ino, FILE_SIZE_BYTES_MAX))
        found = [records.EXTENT.decode(key, value) for key, value in islice(rows, self.rows_left + 1)]
        removed = [extent for extent in found[: self.rows_left] if extent.offset_bytes < end_bytes]
        for old in removed:
            self._drop(old)
        self.rows_left -= len(removed)
        if len(removed) == len(found):
            self.cut_off_bytes = NOT_CUT_OFF
            return True
        left = found[len(removed)].offset_bytes
        self.cut_off_bytes = left
        return left >= end_bytes

    def remove_some(self) -> bool:
        """Remove as many rows as ``rows_left`` allows, for a file that is being removed. Returns whether these were
        all."""
        rows = self._txn.range(*keys.under(b"X", self._inode.ino))
        found = [records.EXTENT.decode(key, value) for key, value in islice(rows, self.rows_left + 1)]
        for old in found[: self.rows_left]:
            self._drop(old)
        if len(found) > self.rows_left:
            return False
        self.cut_off_bytes = NOT_CUT_OFF
        return True

    def settle(
        self, now_ns: int, *, merged: bool = False, removed: bool = False, with_sizes: bool = False
    ) -> dict[str, int]:
        """Update the chunks and row ``C``. Returns the changed fields of the inode. ``merged``: the bytes of the
        dropped extents are in the added ones; ``removed``: the file is being removed; ``with_sizes``: the sizes of its
        garbage are recorded."""
        scratch = removed and self._inode.is_scratch
        self._delta.settle(
            self._txn, now_ns, merged=merged, removed=removed and not scratch, scratch=scratch, with_sizes=with_sizes
        )
        if (self.cut_off_bytes == NOT_CUT_OFF) != (self._inode.cut_off_bytes == NOT_CUT_OFF):
            key = keys.cut_off(self._inode.ino)
            if self.cut_off_bytes == NOT_CUT_OFF:
                self._txn.delete(key)
            else:
                self._txn.put(key, b"")
        return {"used_bytes": self.used_bytes, "extents": self.extents, "cut_off_bytes": self.cut_off_bytes}

    def _put(self, extent: Extent) -> None:
        self._txn.put_record(keys.extent(self._inode.ino, extent.offset_bytes), extent, records.EXTENT.encode)
        self._delta.count(extent, 1)
        self.extents += 1
        self.used_bytes += extent.length_bytes

    def _drop(self, extent: Extent) -> None:
        self._txn.delete(keys.extent(self._inode.ino, extent.offset_bytes))
        self._delta.count(extent, -1)
        self.extents -= 1
        self.used_bytes -= extent.length_bytes
