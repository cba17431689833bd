"""SETATTR: set mode, owner, group, times and size, as chmod(2), chown(2), utimensat(2) and truncate(2) on Linux.

A mount with the write leases applies it locally first: `fs/pending/queue/step_effects.py` must give the same result.
"""

import errno
import stat
from typing import Any

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX, TIME_NS_MAX, TIME_NS_MIN
from shoalfs.mds.messages import NOW, Entry, Inode, SetAttr, Storage
from shoalfs.mds.messages.inheritance import acl_after_chmod
from shoalfs.mds.model import extents, inline, killpriv, permission, quota, reserved
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.usage import has_quotas
from shoalfs.mds.ops.namespace.make_entry import PERMISSION_BITS
from shoalfs.mds.store.bounds import Bounds
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def setattr_(txn: Txn, context: Context, request: SetAttr) -> Entry:
    """Changes all that is requested, or nothing. A truncated file is short at once, however many extents it had; the
    work to remove them is bounded (:class:`shoalfs.mds.model.extents.Edit`)."""
    inode = inodes.load(txn, request.ino)
    if context.changes is not None:
        context.changes.changing(inode, context.rules)
    _check_owners(request, inode)
    _check_mode(request, inode)
    if has_times := request.atime_ns is not None or request.mtime_ns is not None:
        _check_times(request, inode)
    _check_size(request, inode)
    owners = {name: number for name, number in (("uid", request.uid), ("gid", request.gid)) if number is not None}
    if owners:
        quota.check(txn, context, (inode, msgspec.structs.replace(inode, **owners)))
    fields: dict[str, Any] = {"mode": _mode_after(request, inode), **owners}
    rewritten = (request.uid, request.gid, request.size_bytes) != (None, None, None) or request.asks_nothing
    if inode.is_file and rewritten:
        fields |= killpriv.without_capability(txn, inode)
    if request.mode is not None and inode.acl:
        fields["acl"] = acl_after_chmod(inode.acl, request.mode)
    if request.size_bytes is not None:
        fields["reserved"] = reserved.truncated(txn, truncated_max(txn, context.bounds), inode, request.size_bytes)
        fields |= _resize(txn, inode, request.size_bytes, context)
        fields |= {"data_version": inode.data_version + 1, "mtime_ns": context.now_ns}
    if has_times:
        fields |= _times_after(request, context.now_ns)
    changed_ns = request.changed_ns if context.rules.late_ctimes else None
    inode = reserved.capped(inodes.changed(inode, context.changed_ns(changed_ns, inode.ctime_ns), **fields))
    inodes.store(txn, inode)
    return Entry(inode)


# --- checks -------------------------------------------------------------------------------------------------


def _check_owners(request: SetAttr, inode: Inode) -> None:
    who = request.who
    takes_bits = request.asks_nothing and _mode_after(request, inode) != inode.mode
    if takes_bits and not permission.permits(who, inode, permission.WRITE):
        permission.check_owner(who, inode)
    for number in (request.uid, request.gid):
        if number is not None and not inodes.is_id(number):
            raise PosixError(errno.EINVAL)
    if permission.may_all(who):
        return
    if request.uid is not None and not who.uid == inode.uid == request.uid:
        raise PosixError(errno.EPERM)
    if request.gid is not None:
        permitted = request.gid == inode.gid or permission.in_group(who, request.gid)
        if who.uid != inode.uid or not permitted:
            raise PosixError(errno.EPERM)


def _check_mode(request: SetAttr, inode: Inode) -> None:
    """Check that the caller may set the mode.

    Only the owner may set a mode. But writing to a file clears its set-id bits, which Linux requests as a change of
    mode on behalf of the writer (fs/fuse/dir.c, fuse_setattr).
    """
    if request.mode is None:
        return
    gone = (inode.mode ^ request.mode) & PERMISSION_BITS
    if inode.is_file and gone and not gone & ~(stat.S_ISUID | stat.S_ISGID) and not request.mode & gone:
        if not permission.is_owner(request.who, inode) and not request.by_handle:
            permission.check(request.who, inode, permission.WRITE)
        return
    permission.check_owner(request.who, inode)


def _check_times(request: SetAttr, inode: Inode) -> None:
    """Check that the caller may set the times.

    Only the owner may set a chosen time; the present time needs write permission. A truncation also sets the present
    time, and has its own check.
    """
    times = [t for t in (request.atime_ns, request.mtime_ns) if t is not None]
    if any(t != NOW and not TIME_NS_MIN <= t <= TIME_NS_MAX for t in times):
        raise PosixError(errno.EINVAL)
    if any(t != NOW for t in times):
        permission.check_owner(request.who, inode)
    elif times and request.size_bytes is None and not permission.is_owner(request.who, inode):
        permission.check(request.who, inode, permission.WRITE)


def _check_size(request: SetAttr, inode: Inode) -> None:
    if request.size_bytes is None:
        return
    if inode.is_dir:
        raise PosixError(errno.EISDIR)
    if not inode.is_file or request.size_bytes < 0:
        raise PosixError(errno.EINVAL)
    if inode.is_sealed:
        raise PosixError(errno.EPERM, "the file is sealed")
    if not request.by_handle:
        permission.check(request.who, inode, permission.WRITE)
    if request.size_bytes > FILE_SIZE_BYTES_MAX:
        raise PosixError(errno.EFBIG)


# --- effects ------------------------------------------------------------------------------------------------


def _mode_after(request: SetAttr, inode: Inode) -> int:
    """The new mode. A set-group-id bit needs membership in the group. A change of owner, also by root, and a truncation
    by any other user than root clear a file's set-id bits."""
    if request.mode is not None:
        mode = stat.S_IFMT(inode.mode) | request.mode & PERMISSION_BITS
        gid = inode.gid if request.gid is None else request.gid
        if not permission.may_all(request.who) and not permission.in_group(request.who, gid):
            mode &= ~stat.S_ISGID
        return mode
    chowned = request.uid is not None or request.gid is not None or request.asks_nothing
    truncated = request.size_bytes is not None and request.who.uid != 0
    if not inode.is_dir and (chowned or truncated):
        return permission.without_set_id(inode.mode)
    return inode.mode


def _times_after(request: SetAttr, now_ns: int) -> dict[str, int]:
    wanted = {"atime_ns": request.atime_ns, "mtime_ns": request.mtime_ns}
    return {name: now_ns if t == NOW else t for name, t in wanted.items() if t is not None}


def truncated_max(txn: ReadTxn, bounds: Bounds) -> int:
    """Extents that are left for TRIM still count towards quotas, so with quotas more are removed at once."""
    return bounds.rows_max if has_quotas(txn) else bounds.cut_max


def _resize(txn: Txn, inode: Inode, size_bytes: int, context: Context) -> dict[str, int]:
    """Remove what lies past the new size. Returns the fields of the inode that change with it."""
    if inode.storage is Storage.INLINE:
        before = inline.load(txn, inode.ino)
        inline.store(txn, inode.ino, before, before[:size_bytes])
        return {"size_bytes": size_bytes, "used_bytes": min(len(before), size_bytes)}
    if size_bytes >= inode.size_bytes:
        return {"size_bytes": size_bytes}
    edit = extents.Edit(txn, inode, truncated_max(txn, context.bounds))
    edit.cut_off(size_bytes)
    return {"size_bytes": size_bytes} | edit.settle(context.now_ns)
