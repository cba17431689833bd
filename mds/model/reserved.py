"""The room that fallocate reserves for a file, from cluster version 17 on. Pure.

A chunk is written once, when its bytes exist, so there are no blocks to set aside. The inode has a number of bytes
instead, which counts in its quotas, and which the targets of its pool keep free (`mds/space/preallocations.py`). Writes
into the reserved range turn it into used bytes, and so need no further room. The rest ends with the file's last close.

A file has one range, which spans all that were reserved in it.
"""

from collections.abc import Iterable
from itertools import islice

from msgspec.structs import replace

from shoalfs.mds.messages import NOT_CUT_OFF, Inode, Reserved, Storage
from shoalfs.mds.model import extents
from shoalfs.mds.store.bounds import Bounds
from shoalfs.mds.store.txn import ReadTxn


def with_range(txn: ReadTxn, bounds: Bounds, file: Inode, start: int, end: int) -> Inode:
    """The file with room for the holes in this range. Reserving a range again adds nothing, unless gaps surround it."""
    left_bytes = _hole_bytes(txn, bounds, file, start, end)
    if not left_bytes:
        return file
    if (old := file.reserved) is not None:
        start, end = min(start, old.start_bytes), max(end, old.end_bytes)
        left_bytes = min(left_bytes + old.left_bytes, _hole_bytes(txn, bounds, file, start, end))
    return replace(file, reserved=Reserved(start, end, left_bytes))


def _hole_bytes(txn: ReadTxn, bounds: Bounds, file: Inode, start: int, end: int) -> int:
    """How many bytes of the range have no data. It may be more if the range has very many extents."""
    if file.storage is Storage.INLINE:
        return max(0, end - max(start, file.used_bytes))
    found = islice(extents.visible(txn, file, start, end), bounds.compared_max or bounds.rows_max)
    hole_bytes = end - start - sum(min(end, one.end_bytes) - max(start, one.offset_bytes) for one in found)
    if file.cut_off_bytes != NOT_CUT_OFF:
        return hole_bytes
    return max(0, min(hole_bytes, max(end, file.size_bytes) - file.used_bytes))


def written(before: Inode, after: Inode, ranges: Iterable[tuple[int, int]]) -> Inode:
    """Return ``after`` without the reserved bytes that a write to these ranges has used."""
    if (old := before.reserved) is None:
        return after
    within_bytes = sum(max(0, min(end, old.end_bytes) - max(start, old.start_bytes)) for start, end in ranges)
    taken_bytes = max(0, min(within_bytes, after.used_bytes - before.used_bytes))
    return replace(after, reserved=_rest(old, old.end_bytes, old.left_bytes - taken_bytes))


def truncated(file: Inode, size_bytes: int) -> Reserved | None:
    """What the file keeps at this size. As on ext4, only a truncation that does not extend it frees any."""
    if (old := file.reserved) is None or size_bytes > file.size_bytes or size_bytes >= old.end_bytes:
        return old
    return _rest(old, size_bytes, min(old.left_bytes, size_bytes - old.start_bytes))


def _rest(old: Reserved, end_bytes: int, left_bytes: int) -> Reserved | None:
    return Reserved(old.start_bytes, end_bytes, left_bytes) if left_bytes > 0 else None
