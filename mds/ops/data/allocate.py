"""ALLOCATE: make a file longer, or a range of it a hole, as fallocate(2).

No space is reserved for later writes, because a chunk is written once, when its bytes exist. So close and fsync can
still fail with ENOSPC or EDQUOT; only a range that would not fit into a quota now is refused. All modes clear set-id
bits, as file_modified() does on Linux.
"""

import errno

from shoalfs.base.errors import PosixError
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX
from shoalfs.mds.messages import Allocate, AllocateMode, Progress
from shoalfs.mds.model import extents, holes, killpriv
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


def allocate(txn: Txn, context: Context, request: Allocate) -> Progress:
    inode = load_writable(txn, request.ino)
    first, end = request.offset_bytes, request.offset_bytes + request.length_bytes
    if request.mode not in _MODES:
        raise PosixError(errno.EOPNOTSUPP)
    if first < 0 or request.length_bytes <= 0:
        raise PosixError(errno.EINVAL)
    if end > FILE_SIZE_BYTES_MAX:
        raise PosixError(errno.EFBIG)
    fields: dict[str, int] = {}
    done_bytes = end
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
            if not (context.rules.ranges_trim and may_fit_after_trim(inode)):
                raise
            return Progress(trim_some(txn, context, inode), first, inode.data_version, 1, first)
    written = inodes.content_changed(
        inode,
        context.now_ns,
        size_bytes=inode.size_bytes if request.mode & AllocateMode.KEEP_SIZE else max(inode.size_bytes, done_bytes),
        **fields,
        **killpriv.dropped(txn, inode),
    )
    inodes.store(txn, written)
    return Progress(written, first, inode.data_version, int(done_bytes < end), done_bytes)
