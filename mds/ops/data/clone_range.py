"""CLONE_RANGE: share a range of one file with another, as FICLONERANGE of ioctl_ficlonerange(2), without its alignment.

Chunks never change, so sharing one costs a row and a reference count. Holes are cloned as holes, and inline extents
are copied. Permission was checked when both files were opened. No receipts are needed, because the chunks are in the
filesystem already. Towards quotas the bytes count in each file that has them. The source may be in a snapshot.
"""

import errno

import msgspec

from shoalfs.base.errors import LayoutConflict, PosixError
from shoalfs.base.limits import (
    CLONE_EXTENTS_MAX,
    CLONE_INLINE_BYTES_MAX,
    FILE_SIZE_BYTES_MAX,
    INLINE_BYTES_MAX,
)
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.mds.messages import Cloned, CloneRange, Extent, Inode, Storage
from shoalfs.mds.model import extents, holes, inline, killpriv, quota, reserved
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.history.recorder import recorder_of
from shoalfs.mds.model.history.view import WithSnapshots
from shoalfs.mds.ops.data.commit_extents import check_quotas, may_fit_after_trim
from shoalfs.mds.ops.data.commit_inline import load_file, load_writable
from shoalfs.mds.ops.data.trim import trim_some
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def clone_range(txn: Txn, context: Context, request: CloneRange) -> Cloned:
    shown = WithSnapshots(recorder_of(txn).history, txn) if is_shown(request.source) else txn
    source, target = load_file(shown, request.source), load_writable(txn, request.ino)
    length = _length(request, source)
    if length == 0:
        return Cloned(target, 0)
    context.check_growth()
    whole = [(request.offset_bytes, request.offset_bytes + length)]
    unwritten_bytes = reserved.unwritten_bytes(txn, context.bounds, target, whole)
    if source.storage is Storage.INLINE:
        target, fields = _clone_inline(txn, context, request, inline.load(shown, source.ino), target, length)
    else:
        pieces, length = _pieces(shown, request, source, length, min(CLONE_EXTENTS_MAX, context.bounds.cloned_max))
        _check_chunks(txn, request, source, target, pieces, length)
        written = [(piece.offset_bytes, piece.end_bytes) for piece in pieces]
        try:
            target = check_quotas(txn, context, target, written, (request.offset_bytes, request.offset_bytes + length))
        except PosixError:
            # failpoint: clone_stays_refused
            if not (context.rules.ranges_trim and may_fit_after_trim(target)):
                raise
            return Cloned(trim_some(txn, context, target), 0, again=True)
        fields, length = _clone_extents(txn, request, target, pieces, length, context)
    end = request.offset_bytes + length
    cloned = inodes.content_changed(
        target,
        context.now_ns,
        size_bytes=max(target.size_bytes, end) if length else target.size_bytes,
        **fields,
        **killpriv.dropped(txn, target, keeps_set_id=request.keeps_set_id),
    )
    new_extents = cloned.extents - target.extents
    filled_bytes = unwritten_bytes - reserved.unwritten_bytes(txn, context.bounds, cloned, whole, new_extents)
    inodes.store(txn, cloned := reserved.changed(target, cloned, filled_bytes))
    return Cloned(cloned, length, again=length == 0)


def _length(request: CloneRange, source: Inode) -> int:
    """The length of the range, up to the end of the source. Raises EINVAL, EFBIG."""
    first, at, length = request.source_offset_bytes, request.offset_bytes, request.length_bytes
    if first < 0 or at < 0 or length < 0:
        raise PosixError(errno.EINVAL)
    length = max(0, min(length, source.size_bytes - first))
    if request.source == request.ino and first < at + length and at < first + length:
        raise PosixError(errno.EINVAL, "the ranges overlap")
    if length and at + length > FILE_SIZE_BYTES_MAX:
        raise PosixError(errno.EFBIG)
    return length


def _clone_inline(
    txn: Txn, context: Context, request: CloneRange, data: bytes, target: Inode, length: int
) -> tuple[Inode, dict[str, int]]:
    """Copy bytes within the metadata. Returns the target and its changed fields. Raises LayoutConflict if it has chunks
    or would need one, EDQUOT."""
    end = request.offset_bytes + length
    if target.storage is not Storage.INLINE or end > min(target.inline_bytes_max, INLINE_BYTES_MAX):
        raise LayoutConflict("the bytes have to be put into a chunk")
    first = request.source_offset_bytes
    piece = data[first : first + length]
    before = inline.load(txn, target.ino)
    after = bytearray(before.ljust(end, b"\0"))
    after[request.offset_bytes : end] = piece.ljust(length, b"\0")
    target = quota.check_bytes(txn, context, target, [(0, len(after))], lambda: len(before))
    inline.store(txn, target.ino, before, bytes(after))
    return target, {"used_bytes": len(after)}


def _pieces(txn: ReadTxn, request: CloneRange, source: Inode, length: int, count_max: int) -> tuple[list[Extent], int]:
    """The extents of the range, with their offsets in the target, and the length that they cover."""
    first, end = request.source_offset_bytes, request.source_offset_bytes + length
    found: list[Extent] = []
    inline_bytes = 0
    for extent in extents.visible(txn, source, first, end):
        inline_bytes += len(extent.data)
        if len(found) == count_max or inline_bytes > CLONE_INLINE_BYTES_MAX:
            end = extent.offset_bytes
            break
        found.append(extent)
    shift = request.offset_bytes - first
    pieces = [e.part(max(e.offset_bytes, first), min(e.end_bytes, end)) for e in found]
    return [msgspec.structs.replace(e, offset_bytes=e.offset_bytes + shift) for e in pieces], end - first


def _check_chunks(
    txn: ReadTxn, request: CloneRange, source: Inode, target: Inode, pieces: list[Extent], length: int
) -> None:
    """Raise LayoutConflict unless the target can take extents."""
    if source.pool != target.pool:
        raise LayoutConflict("the files are in different pools")
    if target.storage is Storage.INLINE and pieces:
        first, end = request.offset_bytes, request.offset_bytes + length
        bytes_ = inline.load(txn, target.ino)
        if bytes_[:first] or bytes_[end:]:
            raise LayoutConflict("the target's inline bytes have to be put into a chunk")


def _clone_extents(
    txn: Txn, request: CloneRange, target: Inode, pieces: list[Extent], length: int, context: Context
) -> tuple[dict[str, int], int]:
    """The changed fields of the target, and how much was cloned: less than requested, or nothing yet, if the target has
    more extents there than one command may remove."""
    first, end = request.offset_bytes, request.offset_bytes + length
    fits = extents.check_count(txn, target, [(first, end)], len(pieces), context.bounds)
    edit = extents.Edit(txn, target, context.bounds.rows_max)
    if not fits:
        edit.uncover(FILE_SIZE_BYTES_MAX)
        end = first
    elif not edit.uncover(end):
        end = min(max(first, edit.cut_off_bytes), end)
    if end > first:
        end = holes.punch(txn, target, edit, first, end)
    cloned = [e.part(e.offset_bytes, min(e.end_bytes, end)) for e in pieces if e.offset_bytes < end]
    for piece in cloned:
        edit.put(piece)
    fields = edit.settle(context.now_ns)
    return {**fields, "storage": Storage.EXTENTS if cloned else target.storage}, end - first
