"""PUT_FILE: create a complete file, in the place of what has its name.

It does in one command what TMPFILE, a commit, SETXATTR, LINK and RENAME do in turn. No program has seen the file
before, so neither a quota nor a full store makes an exception for it.
"""

import errno
import stat

from msgspec.structs import replace

from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.limits import XATTR_VALUE_BYTES_MAX
from shoalfs.mds.messages import Inode, PutFile, Renamed
from shoalfs.mds.messages.inheritance import group_in
from shoalfs.mds.model import dentry, quota, xattr
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.ops.namespace import create, make_entry
from shoalfs.mds.store import keys
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def put_file(txn: Txn, context: Context, request: PutFile) -> Renamed:
    who, name, now_ns, xattrs = request.who, request.name, context.now_ns, dict(request.xattrs)
    if not request.ino or request.attributes is not None or (request.data and request.extents):
        raise BadMessage("a whole file has a number, no attributes, and its bytes in the inode or in chunks")
    inodes.check_credentials(who)
    xattr_bytes = _check_xattrs(xattrs)
    parent = dentry.search(txn, who, request.parent)
    dentry.check_name(name)
    entry = dentry.find(txn, parent, name)
    if name in dentry.DOTS or (entry is not None and request.exclusive):
        raise PosixError(errno.EEXIST)
    old = None if entry is None else inodes.load(txn, entry.ino)
    if old is None:
        dentry.check_insert(who, parent, subdirectory=False)
    else:
        dentry.check_remove(who, parent, old, directory=False)
    create.check_contents(txn, context, request, parent)
    context.check_growth()
    _check_quotas(txn, context, request, parent, old, xattr_bytes)

    context, mode = quota.checked(context), stat.S_IFREG | request.mode & make_entry.PERMISSION_BITS
    file = make_entry.make_inode(txn, context, who, parent, mode, umask=request.umask, ino=request.ino)
    file = quota.with_xattrs(context, create.filled(txn, context, request, file), xattr_bytes)
    file = inodes.store_changed(txn, file, now_ns)
    for key, value in xattrs.items():
        txn.put(keys.xattr(file.ino, key), value)
    if entry is None or old is None:
        inodes.store(txn, dentry.insert(txn, parent, name, file, now_ns, with_kind=context.rules.listed_kinds))
        return Renamed(file, None)
    # Only now, or a usage above a soft limit would dip below it, and begin a new grace period.
    replaced = inodes.unlinked(txn, context, who, old, parent.ino, name)
    dentry.put_rows(txn, parent, name, file, entry.cookie, with_kind=context.rules.listed_kinds)
    inodes.store(txn, inodes.content_changed(parent, now_ns))
    return Renamed(file, replaced)


def _check_xattrs(xattrs: dict[bytes, bytes]) -> int:
    """Check the extended attributes of a new file, and return their size."""
    for name in xattrs:
        xattr.check_name(name)
        if not name.startswith(xattr.USER):
            raise PosixError(errno.EOPNOTSUPP)
    size_bytes = sum(len(name) + len(value) for name, value in xattrs.items())
    if size_bytes > XATTR_VALUE_BYTES_MAX:
        raise PosixError(errno.E2BIG)
    return size_bytes


def _check_quotas(
    txn: Txn, context: Context, request: PutFile, parent: Inode, old: Inode | None, xattr_bytes: int
) -> None:
    file = quota.new_file(parent, request.who.uid, group_in(parent, request.who))
    size_bytes = len(request.data) + sum(extent.length_bytes for extent in request.extents)
    file = quota.with_xattrs(context, replace(file, used_bytes=size_bytes, xattr_bytes=0), xattr_bytes)
    quota.check(txn, context, (None, file), (old if old is not None and old.nlink == 1 else None, None))
