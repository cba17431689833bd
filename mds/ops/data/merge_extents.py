"""MERGE_EXTENTS: replace extents of a file by one, with the same bytes in a new chunk: many small ones, inline ones,
or some whose chunks are to move to another pool. Compaction also packs extents that are not adjacent.

A client that has cached the old extents goes on reading the old chunks, which are garbage from now on, but stay for the
grace period. So no cache is invalidated, and the data version stays. The new chunk has the bytes that the client read.
To find changes since then, this compares where each byte is stored, and not rows: neighbouring extents of one chunk may
be one row here and two there.
"""

from collections.abc import Sequence
from itertools import islice, pairwise

import msgspec

from shoalfs.base.errors import BadMessage, LayoutConflict
from shoalfs.base.ids import PoolId, chunk_pg
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX, MERGED_EXTENTS_MAX
from shoalfs.mds.messages import NOT_CUT_OFF, Committed, Extent, Inode, MergeExtents, Storage
from shoalfs.mds.model import extents
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.ops.data.commit_extents import check_replacement
from shoalfs.mds.ops.data.commit_inline import load_file
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def merge_extents(txn: Txn, context: Context, request: MergeExtents) -> Committed:
    inode = load_file(txn, request.ino)
    pieces, extent = request.pieces, request.extent
    if not 0 < len(pieces) <= MERGED_EXTENTS_MAX:
        raise BadMessage(f"1 to {MERGED_EXTENTS_MAX} extents are merged at a time")
    if any(piece.length_bytes <= 0 for piece in pieces):
        raise BadMessage("an extent that is merged has no bytes")
    if request.is_packed and context.rules.packed_merges:
        return _link(txn, context, inode, _packed(txn, context, inode, request))
    if any(one.end_bytes != other.offset_bytes for one, other in pairwise(pieces)):
        raise BadMessage("extents that are merged lie one behind the other")
    if (extent.offset_bytes, extent.end_bytes) != (pieces[0].offset_bytes, pieces[-1].end_bytes):
        raise BadMessage("the merged extent lies where its pieces lie")
    check_replacement(txn, context.session, extent, request.receipts)
    if len(pieces) == 1 and _pool(txn, pieces[0]) == _pool(txn, extent):
        raise BadMessage("a single extent is replaced only by one in another pool")
    rows_max = context.bounds.rows_max
    found = list(islice(extents.visible(txn, inode, extent.offset_bytes, extent.end_bytes), rows_max + 1))
    is_cut_off = inode.cut_off_bytes != NOT_CUT_OFF and inode.cut_off_bytes < extent.end_bytes
    if inode.storage is not Storage.EXTENTS or is_cut_off or len(found) > rows_max:
        raise LayoutConflict("the extents have changed")
    if _places(found, extent) != _places(pieces, extent):
        raise LayoutConflict("the extents have changed")
    return _link(txn, context, inode, [extent])


def _packed(txn: ReadTxn, context: Context, inode: Inode, request: MergeExtents) -> list[Extent]:
    """The replacements of the rows that are still pieces, or parts of them. Each replaces one whole row, so the file
    gets no more extents. Raises LayoutConflict if there are none."""
    pieces, extent = request.pieces, request.extent
    is_inside = pieces[0].offset_bytes >= 0 and pieces[-1].end_bytes <= FILE_SIZE_BYTES_MAX
    if not is_inside or any(one.end_bytes > other.offset_bytes for one, other in pairwise(pieces)):
        raise BadMessage("extents that are packed lie within a file, in order")
    if extent.length_bytes != sum(piece.length_bytes for piece in pieces):
        raise BadMessage("the packed extent is as long as its pieces together")
    check_replacement(txn, context.session, extent, request.receipts)
    found: list[Extent] = []
    at_bytes, rows_left = extent.chunk_offset_bytes, context.bounds.rows_max
    for piece in pieces if inode.storage is Storage.EXTENTS else ():
        copy = msgspec.structs.replace(extent, offset_bytes=piece.offset_bytes, chunk_offset_bytes=at_bytes)
        at_bytes += piece.length_bytes
        for row in islice(extents.visible(txn, inode, piece.offset_bytes, piece.end_bytes), rows_left):
            rows_left -= 1
            is_within = piece.offset_bytes <= row.offset_bytes and row.end_bytes <= piece.end_bytes
            if is_within and row.without_data() == piece.part(row.offset_bytes, row.end_bytes):
                found.append(copy.part(row.offset_bytes, row.end_bytes))
    if not found:
        raise LayoutConflict("the extents have changed")
    return found


def _link(txn: Txn, context: Context, inode: Inode, replacements: Sequence[Extent]) -> Committed:
    edit = extents.Edit(txn, inode, context.bounds.rows_max)
    for extent in replacements:
        edit.link(extent)
    merged = msgspec.structs.replace(inode, version=inode.version + 1, **edit.settle(context.now_ns, merged=True))
    inodes.store(txn, merged)
    return Committed(merged, replacements[0].offset_bytes, inode.data_version)


def _pool(txn: ReadTxn, extent: Extent) -> PoolId | None:
    """Return the pool of an extent's chunk.

    Returns None for an inline extent, and if the group does not exist (any more), so that the extent cannot be the
    file's.
    """
    group = records.GROUP.load(txn, keys.group(chunk_pg(extent.chunk)))
    return None if group is None else group.pool


def _places(found: Sequence[Extent], whole: Extent) -> list[Extent]:
    """Where the bytes in the range of ``whole`` are stored. Parts that follow each other in one chunk are joined."""
    places: list[Extent] = []
    for one in found:
        part = one.without_data().part(max(one.offset_bytes, whole.offset_bytes), min(one.end_bytes, whole.end_bytes))
        if places:
            before = places[-1]
            joined = msgspec.structs.replace(before, length_bytes=before.length_bytes + part.length_bytes)
            if before.end_bytes == part.offset_bytes and joined.part(part.offset_bytes, joined.end_bytes) == part:
                places[-1] = joined
                continue
        places.append(part)
    return places
