"""SYMLINK: create a symbolic link, as symlink(2).

Its target is stored like the bytes of a small file.

A mount with the write leases applies it locally first: `fs/pending/queue/step_effects.py` must give the same result.
"""

import errno
import stat

from shoalfs.base.errors import PosixError
from shoalfs.base.limits import PATH_BYTES_MAX
from shoalfs.mds.messages import Entry, Symlink
from shoalfs.mds.ops.namespace import make_entry
from shoalfs.mds.store import keys
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def symlink(txn: Txn, context: Context, request: Symlink, ino: int = 0) -> Entry:
    """Create a symbolic link. ``ino`` is the number that the session has chosen for it, if any."""
    if not request.target:
        raise PosixError(errno.ENOENT)
    if len(request.target) > PATH_BYTES_MAX:
        raise PosixError(errno.ENAMETOOLONG)
    if b"\0" in request.target:
        raise PosixError(errno.EINVAL)
    parent = make_entry.check_new(txn, request.who, request.parent, request.name)
    make_entry.check_number(txn, context, ino)
    mode, size_bytes = stat.S_IFLNK | 0o777, len(request.target)
    inode = make_entry.make(txn, context, request.who, parent, request.name, mode, size_bytes=size_bytes, ino=ino)
    txn.put(keys.inline(inode.ino), request.target)
    return Entry(inode)
