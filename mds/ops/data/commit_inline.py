"""COMMIT_INLINE: write bytes into a file that is stored in the metadata.

Permission was checked when the file was opened. A commit clears capabilities, and set-id bits unless it keeps them. A
client that wants to set them after a write commits first.
"""

import errno

from msgspec.structs import replace

from shoalfs.base.errors import BadMessage, LayoutConflict, PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX, INLINE_BYTES_MAX
from shoalfs.mds.messages import CommitInline, Committed, Inode, Storage
from shoalfs.mds.model import inline, killpriv, quota, reserved
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def commit_inline(txn: Txn, context: Context, request: CommitInline) -> Committed:
    inode = load_writable(txn, request.ino)
    if inode.storage is not Storage.INLINE:
        raise LayoutConflict("the file has moved to chunks")
    before = inline.load(txn, inode.ino)
    if request.replaces and context.rules.inline_replacement:
        after, size_bytes, first_bytes = _patched(request, replace(inode, size_bytes=0), b"")
    else:
        after, size_bytes, first_bytes = _patched(request, inode, before)
    if len(after) > len(before):
        context.check_more_bytes(inode)
        inode = quota.check_bytes(txn, context, inode, [(0, len(after))], lambda: len(before))
    inline.store(txn, inode.ino, before, after)
    written = inodes.content_changed(
        inode,
        context.filled_ns(request.changed_ns, inode),
        written_ns=context.written_ns(request.written_ns),
        size_bytes=size_bytes,
        used_bytes=len(after),
        **killpriv.dropped(txn, inode, keeps_set_id=request.keeps_set_id),
    )
    filled_bytes = reserved.unwritten_bytes(txn, context.bounds, inode, [(0, len(after))])
    inodes.store(txn, written := reserved.changed(inode, written, filled_bytes))
    return Committed(written, first_bytes, inode.data_version)


def load_writable(txn: ReadTxn, ino: InodeId) -> Inode:
    """As :func:`load_file`, to change its bytes. Raises EPERM, too."""
    inode = load_file(txn, ino)
    if inode.is_sealed:
        raise PosixError(errno.EPERM, "the file is sealed")
    return inode


def load_file(txn: ReadTxn, ino: InodeId) -> Inode:
    """A regular file. Raises ESTALE, EISDIR, EINVAL."""
    inode = inodes.load(txn, ino)
    if not inode.is_file:
        raise PosixError(errno.EISDIR if inode.is_dir else errno.EINVAL)
    return inode


def _patched(request: CommitInline, inode: Inode, before: bytes) -> tuple[bytes, int, int]:
    """The inline bytes and the size after the patches, and where the first patch was placed."""
    data, size_bytes, first_bytes = bytearray(before), inode.size_bytes, inode.size_bytes
    bytes_max = min(inode.inline_bytes_max, INLINE_BYTES_MAX)
    for number, patch in enumerate(request.patches):
        start = size_bytes if request.append else patch.offset_bytes
        end = start + len(patch.data)
        if start < 0:
            raise BadMessage("a patch has a negative offset")
        if end > FILE_SIZE_BYTES_MAX:
            raise PosixError(errno.EFBIG)
        if number == 0:
            first_bytes = start
        if not patch.data:
            continue
        if end > bytes_max:
            raise LayoutConflict(f"the file grows past the {bytes_max} bytes that are kept in the metadata")
        if start > len(data):
            data.extend(bytes(start - len(data)))
        data[start:end] = patch.data
        size_bytes = max(size_bytes, end)
    return bytes(data), size_bytes, first_bytes
