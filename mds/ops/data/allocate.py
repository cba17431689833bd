"""The two halves of fallocate(2).

RESERVE gives a file the room for a range (`mds/model/reserved.py`). The leader proposes it once the pool has that room.
Programs see no change, so no lease is recalled.

ALLOCATE makes a file longer, or a range of it a hole. It refuses a range that would not fit into a quota now.
"""

import errno

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX
from shoalfs.mds.messages import Allocate, AllocateMode, Inode, Progress
from shoalfs.mds.messages.space import Reserve, RoomReserved
from shoalfs.mds.model import extents, holes, killpriv, quota, reserved
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.ops.data.commit_extents import check_quotas, may_fit_after_trim
from shoalfs.mds.ops.data.commit_inline import load_writable
from shoalfs.mds.ops.data.trim import trim_some
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn

_HOLE = AllocateMode.PUNCH_HOLE | AllocateMode.ZERO_RANGE
_MODES = (
    AllocateMode.NONE,
    AllocateMode.KEEP_SIZE,
    AllocateMode.PUNCH_HOLE | AllocateMode.KEEP_SIZE,
    AllocateMode.ZERO_RANGE,
    AllocateMode.ZERO_RANGE | AllocateMode.KEEP_SIZE,
)


def checked_range(request: Allocate | Reserve) -> tuple[int, int]:
    """Return the first byte, and the one behind the last. Raises EINVAL, EFBIG."""
    first, end = request.offset_bytes, request.offset_bytes + request.length_bytes
    if first < 0 or request.length_bytes <= 0:
        raise PosixError(errno.EINVAL)
    if end > FILE_SIZE_BYTES_MAX:
        raise PosixError(errno.EFBIG)
    return first, end


def _must_trim(context: Context, inode: Inode) -> bool:
    """Whether a range that a quota has refused may fit once the extents are gone that a truncation has cut off."""
    # failpoint: allocate_trims
    return context.rules.ranges_trim and may_fit_after_trim(inode)


def reserve(txn: Txn, context: Context, request: Reserve) -> RoomReserved:
    inode = load_writable(txn, request.ino)
    after = reserved.with_range(txn, context.bounds, inode, *checked_range(request))
    if after.reserved == inode.reserved:
        return RoomReserved(inode)
    is_held = inode.is_held or (not inode.nlink and quota.applies(txn, context))
    after = replace(after, version=inode.version + 1, is_held=is_held)
    try:
        quota.check(txn, context, (inode, after), is_promised=request.is_promised)
    except PosixError:
        if not _must_trim(context, inode):
            raise
        return RoomReserved(trim_some(txn, context, inode), again=True)
    inodes.store(txn, after, context.now_ns)
    return RoomReserved(after)


def allocate(txn: Txn, context: Context, request: Allocate) -> Progress:
    inode = load_writable(txn, request.ino)
    if request.mode not in _MODES:
        raise PosixError(errno.EOPNOTSUPP)
    first, end = checked_range(request)
    fields: dict[str, int] = {}
    done_bytes = end
    hole = [(first, end)] if request.mode & _HOLE else []
    unwritten_bytes = reserved.unwritten_bytes(txn, context.bounds, inode, hole)
    if request.mode & _HOLE:
        fits = extents.check_count(txn, inode, [(first, end)], 0, context.bounds)
        edit = extents.Edit(txn, inode, context.bounds.rows_max)
        done_bytes = holes.punch(txn, inode, edit, first, end) if fits else first
        if not fits:
            edit.uncover(FILE_SIZE_BYTES_MAX)
        fields = edit.settle(context.now_ns)
    else:
        try:
            inode = check_quotas(txn, context, inode, [(first, end)])
        except PosixError:
            if not _must_trim(context, inode):
                raise
            return Progress(trim_some(txn, context, inode), first, inode.data_version, 1, first)
    written = inodes.content_changed(
        inode,
        context.now_ns,
        size_bytes=inode.size_bytes if request.mode & AllocateMode.KEEP_SIZE else max(inode.size_bytes, done_bytes),
        **fields,
        **killpriv.dropped(txn, inode, keeps_set_id=request.keeps_set_id),
    )
    filled_bytes = unwritten_bytes - reserved.unwritten_bytes(txn, context.bounds, written, hole)
    written = reserved.changed(inode, written, filled_bytes)
    if request.mode & AllocateMode.PUNCH_HOLE:
        written = reserved.punched(written, first, done_bytes)
    inodes.store(txn, written)
    return Progress(written, first, inode.data_version, int(done_bytes < end), done_bytes)
