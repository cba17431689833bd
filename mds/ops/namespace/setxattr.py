"""SETXATTR: set an extended attribute, as setxattr(2)."""

import errno
from typing import Final

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import KIB, XATTR_VALUE_BYTES_MAX
from shoalfs.mds.cluster import map_store
from shoalfs.mds.messages import ACL_NAMES, SEAL_XATTR, Entry, Inode, SetXattr, XattrFlags
from shoalfs.mds.model import acl_xattr, layout, permission, quota, xattr
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import roster
from shoalfs.mds.store import keys
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn

XATTR_TOTAL_BYTES_MAX: Final = 64 * KIB + 255  # of one inode, names included: one value of the largest size fits


def setxattr(txn: Txn, context: Context, request: SetXattr) -> Entry:
    own_flags = XattrFlags.KEEP_CTIME if layout.is_layout(request.name) else XattrFlags.ANY
    if request.flags & ~int(XattrFlags.CREATE | XattrFlags.REPLACE | own_flags):
        raise PosixError(errno.EINVAL)
    if request.name == SEAL_XATTR and context.rules.seals:
        return _seal(txn, context, request)
    xattr.check_name(request.name)
    if len(request.value) > XATTR_VALUE_BYTES_MAX:
        raise PosixError(errno.E2BIG)
    inode = inodes.load(txn, request.ino)
    if context.changes is not None:
        context.changes.changing(inode, context.rules)
    if request.name in ACL_NAMES:
        fields = acl_xattr.change(request.who, inode, request.name, request.value)
        return Entry(inodes.store_if_changed(txn, inode, context.now_ns, **fields))
    xattr.check_write(request.who, inode, request.name)
    if layout.is_layout(request.name):
        fields = layout.change(inode, request.name, request.value, map_store.load_pools(txn))
        ctime_ns = inode.ctime_ns if request.flags & XattrFlags.KEEP_CTIME else context.now_ns
        return Entry(inodes.store_if_changed(txn, inode, ctime_ns, **fields))
    key = keys.xattr(inode.ino, request.name)
    before = txn.get(key)
    if before is not None and request.flags & XattrFlags.CREATE:
        raise PosixError(errno.EEXIST)
    if before is None and request.flags & XattrFlags.REPLACE:
        raise PosixError(errno.ENODATA)
    if before == request.value:
        return Entry(inode)
    xattr_bytes = inode.xattr_bytes + len(request.value)
    xattr_bytes += len(request.name) if before is None else -len(before)
    if xattr_bytes > XATTR_TOTAL_BYTES_MAX and not _fits_apart(txn, context, inode, request.name, xattr_bytes):
        raise PosixError(errno.ENOSPC)
    after = quota.with_xattrs(context, inode, xattr_bytes)
    if xattr_bytes > inode.xattr_bytes:
        context.check_growth()
        quota.check(txn, context, (inode, after))
    txn.put(key, request.value)
    return Entry(inodes.store_changed(txn, after, context.now_ns))


def _seal(txn: Txn, context: Context, request: SetXattr) -> Entry:
    """Seal a file. That is allowed only before its first name: then no other client has it open for writing."""
    inode = inodes.load(txn, request.ino)
    permission.check_owner(request.who, inode)
    if request.value or not (inode.linkable or inode.is_sealed):
        raise PosixError(errno.EINVAL, "only a file from O_TMPFILE can be sealed, before it is linked")
    return Entry(inodes.store_if_changed(txn, inode, context.now_ns, is_sealed=True))


def _fits_apart(txn: Txn, context: Context, inode: Inode, name: bytes, xattr_bytes: int) -> bool:
    """The roster has room of its own beside the root's other attributes, which any client's root can set."""
    if inode.ino != ROOT_INODE or not context.rules.roster_room:
        return False
    roster_bytes, room_bytes = roster.size_bytes(txn), roster.room_bytes(name)
    if room_bytes is None:
        return xattr_bytes - roster_bytes <= XATTR_TOTAL_BYTES_MAX
    return roster_bytes + xattr_bytes - inode.xattr_bytes <= room_bytes
