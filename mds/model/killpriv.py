"""What a file loses when its bytes, its size or its owner change: set-id bits and capabilities. Pure.

Mounts ask the kernel not to clear these (FUSE_HANDLE_KILLPRIV_V2), which saves a request before every write. So the
change itself clears them. As with file_remove_privs() of Linux, a change by root keeps the set-id bits, but not the
capabilities.
"""

import stat
from typing import Any

from shoalfs.mds.messages import Inode
from shoalfs.mds.model import permission, xattr
from shoalfs.mds.store import keys
from shoalfs.mds.store.txn import Txn


def dropped(txn: Txn, inode: Inode, *, keeps_set_id: bool = False) -> dict[str, Any]:
    """The fields of ``inode`` that change when a program writes to it. Removes the row of its capabilities."""
    if not (inode.mode & (stat.S_ISUID | stat.S_ISGID) or inode.xattr_bytes):
        return {}
    mode = inode.mode if keeps_set_id else permission.without_set_id(inode.mode)
    return {"mode": mode} | without_capability(txn, inode)


def without_capability(txn: Txn, inode: Inode) -> dict[str, Any]:
    """As :func:`dropped`, for the capabilities only."""
    if not inode.xattr_bytes:
        return {}
    key = keys.xattr(inode.ino, xattr.CAPABILITY)
    value = txn.get(key)
    if value is None:
        return {}
    txn.delete(key)
    return {"xattr_bytes": inode.xattr_bytes - len(xattr.CAPABILITY) - len(value)}
