"""Access control lists as extended attributes of an inode: who may set them, and how the mode changes. Pure.

As Linux's fs/posix_acl.c (set_posix_acl, posix_acl_update_mode) and ext4. Every user who can look up an inode may read
its lists; its owner may set them.
"""

import errno
import stat

from shoalfs.base.errors import PosixError
from shoalfs.mds.messages import ACL_DEFAULT, Credentials, Inode, acl
from shoalfs.mds.model import permission


def change(who: Credentials, inode: Inode, name: bytes, value: bytes | None) -> dict[str, object]:
    """The inode's fields that change when the attribute is set (None: removed). Removing a list that does not exist
    changes nothing and is no error. Raises EOPNOTSUPP, EPERM, EACCES for a default list of anything but a directory,
    and what :func:`acl.decode` raises."""
    if inode.is_symlink:
        raise PosixError(errno.EOPNOTSUPP)
    permission.check_owner(who, inode)
    entries = () if value is None else acl.decode(value)
    if name == ACL_DEFAULT:
        if entries and not inode.is_dir:
            raise PosixError(errno.EACCES)
        return {"default_acl": acl.encode(entries)}
    if not entries:
        return {"acl": b""}
    mode = inode.mode & ~0o777 | acl.permission_bits(entries)
    if who.uid != 0 and not permission.in_group(who, inode.gid):
        mode &= ~stat.S_ISGID
    return {"mode": mode, "acl": b"" if acl.is_minimal(entries) else acl.encode(entries)}
