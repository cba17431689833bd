"""The room that fallocate reserves for a file, from cluster version 17 on. Pure.

A chunk is written once, when its bytes exist, so there are no blocks to set aside. The inode has a number of bytes
instead, which counts in its quotas, and which the targets of its pool keep free (`mds/space/preallocations.py`). Writes
into a reserved range turn it into used bytes, and so need no further room. The rest ends with the file's last close.

The number is that of the holes in the file's ranges. Beyond RANGES_MAX ranges, the smallest gap is reserved too.
"""

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from msgspec.structs import replace

from shoalfs.base.limits import FILE_SIZE_BYTES_MAX
from shoalfs.mds.messages import NOT_CUT_OFF, Inode, Reserved, Storage
from shoalfs.mds.model import extents
from shoalfs.mds.store.bounds import Bounds
from shoalfs.mds.store.txn import ReadTxn

RANGES_MAX: Final = 64  # the inode is in every reply about its file

type Range = tuple[int, int]


def with_range(txn: ReadTxn, bounds: Bounds, file: Inode, start: int, end: int) -> Inode:
    """The file with room for the holes in this range. Reserving a range again adds nothing."""
    extents_max = bounds.compared_max or bounds.rows_max
    if not _hole_bytes(txn, extents_max, file, [(start, end)]):
        return file
    old = file.reserved or Reserved((), 0)
    ranges = joined([*old.ranges, (start, end)])
    if len(ranges) > RANGES_MAX:
        ranges = joined([*ranges, min(_gaps(ranges)[1:-1], key=lambda gap: gap[1] - gap[0])])
    added_bytes = _hole_bytes(txn, extents_max, file, _common(ranges, _gaps(old.ranges)))
    return replace(file, reserved=_rest(ranges, old.left_bytes + added_bytes))


def unwritten_bytes(txn: ReadTxn, bounds: Bounds, file: Inode, ranges: Iterable[Range], new_extents: int = 0) -> int:
    """How much of the file's reserved room is for these ranges. It reads as many extents as a command may replace,
    and ``new_extents`` more: those that the command has added."""
    if file.reserved is None:
        return 0
    return _hole_bytes(txn, bounds.rows_max + max(0, new_extents), file, _common(joined(ranges), file.reserved.ranges))


def changed(before: Inode, after: Inode, filled_bytes: int) -> Inode:
    """Return ``after`` with the room that is left once a change has lowered :func:`unwritten_bytes` by so much.

    Negative: it has made holes, which keep the room of their bytes.
    """
    if (old := before.reserved) is None:
        return after
    least_bytes, most_bytes = sorted((0, after.used_bytes - before.used_bytes))  # the holes may be an estimate
    left_bytes = old.left_bytes - min(max(filled_bytes, least_bytes), most_bytes)
    return capped(replace(after, reserved=_rest(old.ranges, left_bytes)))


def punched(file: Inode, start: int, end: int) -> Inode:
    """The file without room for this hole, unless that takes too many ranges."""
    if (old := file.reserved) is None or start >= end:
        return file
    if len(ranges := _common(old.ranges, _gaps([(start, end)]))) > RANGES_MAX:
        return file
    return replace(file, reserved=_rest(ranges, old.left_bytes - _length(old.ranges) + _length(ranges)))


def truncated(txn: ReadTxn, extents_max: int, file: Inode, size_bytes: int) -> Reserved | None:
    """What the file keeps at this size. As on ext4, only a truncation that does not extend it frees any.

    It reads the ``extents_max`` extents that the truncation removes at once. Holes behind those may keep their room.
    """
    if (old := file.reserved) is None or size_bytes > file.size_bytes:
        return old
    removed = [*islice(extents.visible(txn, file, size_bytes, FILE_SIZE_BYTES_MAX), extents_max)]
    end = removed[-1].end_bytes if len(removed) == extents_max else FILE_SIZE_BYTES_MAX
    freed_bytes = _hole_bytes(txn, extents_max + RANGES_MAX, file, _common(old.ranges, [(size_bytes, end)]))
    return _rest(_common(old.ranges, [(0, size_bytes)]), old.left_bytes - freed_bytes)


def capped(file: Inode) -> Inode:
    """The file with no more room than it has holes. Estimates may have left it more, once it has lost extents."""
    if (old := file.reserved) is None:
        return file
    return replace(file, reserved=_rest(old.ranges, _within_holes(file, old.ranges, old.left_bytes)))


def _rest(ranges: Sequence[Range], left_bytes: int) -> Reserved | None:
    left_bytes = min(left_bytes, _length(ranges))
    return Reserved(tuple(ranges), left_bytes) if left_bytes > 0 else None


def _hole_bytes(txn: ReadTxn, extents_max: int, file: Inode, ranges: Sequence[Range]) -> int:
    """How many bytes of the ranges have no data. It may be more if they have very many extents."""
    if not ranges:
        return 0
    if file.storage is Storage.INLINE:
        return _length(_common(ranges, [(file.used_bytes, FILE_SIZE_BYTES_MAX)]))
    found = ((start, end, one) for start, end in ranges for one in extents.visible(txn, file, start, end))
    some = islice(found, extents_max)
    hole_bytes = _length(ranges) - sum(
        min(end, one.end_bytes) - max(start, one.offset_bytes) for start, end, one in some
    )
    return _within_holes(file, ranges, hole_bytes)


def _within_holes(file: Inode, ranges: Sequence[Range], hole_bytes: int) -> int:
    """Lower an estimate to the holes of the whole file. They are unknown while it has extents that were cut off."""
    if file.cut_off_bytes != NOT_CUT_OFF:
        return hole_bytes
    return max(0, min(hole_bytes, max(ranges[-1][1], file.size_bytes) - file.used_bytes))


def _length(ranges: Iterable[Range]) -> int:
    return sum(end - start for start, end in ranges)


def _gaps(ranges: Sequence[Range]) -> list[Range]:
    """What lies before, between and behind the ranges. The first and the last may be empty."""
    starts, ends = [0, *(end for _, end in ranges)], [*(start for start, _ in ranges), FILE_SIZE_BYTES_MAX]
    return list(zip(starts, ends, strict=True))


def _common(ranges: Sequence[Range], others: Sequence[Range]) -> list[Range]:
    """What lies in both. Each is in order and without overlaps, and so is the result."""
    pairs = ((max(start, first), min(end, last)) for start, end in ranges for first, last in others)
    return [(start, end) for start, end in pairs if start < end]


def joined(ranges: Iterable[Range]) -> list[Range]:
    """The same bytes, as ranges that are in order and apart."""
    result: list[Range] = []
    for start, end in sorted(ranges):
        if result and start <= result[-1][1]:
            result[-1] = result[-1][0], max(end, result[-1][1])
        else:
            result.append((start, end))
    return result
