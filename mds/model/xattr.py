"""The rules of extended attributes, as in Linux's fs/xattr.c: namespaces, permissions and limits. Pure.

``user.*`` is for regular files and directories and follows the mode bits. ``trusted.*`` is for root, and hidden from
others. All users may read ``security.*``, and root may write it. Of ``system.*`` only the access control lists exist,
with the rules of mds/model/acl_xattr.py.
"""

import errno
import stat
from typing import Final

from shoalfs.base.errors import PosixError
from shoalfs.mds.messages import ACL_NAMES, Credentials, Inode
from shoalfs.mds.messages.roster import ROSTER_PREFIX
from shoalfs.mds.model import permission

XATTR_NAME_BYTES_MAX: Final = 255  # Linux XATTR_NAME_MAX

USER = b"user."
TRUSTED = b"trusted."
SECURITY = b"security."
CAPABILITY = b"security.capability"


def check_name(name: bytes) -> None:
    """Raise ERANGE, EOPNOTSUPP or EINVAL for an invalid name of an attribute."""
    if not 0 < len(name) <= XATTR_NAME_BYTES_MAX:
        raise PosixError(errno.ERANGE)
    if name in ACL_NAMES:
        return
    if not name.startswith((USER, TRUSTED, SECURITY)):
        raise PosixError(errno.EOPNOTSUPP)
    if (name.endswith(b".") and name.count(b".") == 1) or b"\0" in name:
        raise PosixError(errno.EINVAL)


def check_read(who: Credentials, inode: Inode, name: bytes) -> None:
    """Raise ENODATA or EACCES unless ``who`` may read the attribute."""
    if name.startswith(TRUSTED) and not permission.may_all(who):
        raise PosixError(errno.ENODATA)
    if name.startswith(USER):
        if not (inode.is_file or inode.is_dir):
            raise PosixError(errno.ENODATA)
        permission.check(who, inode, permission.READ)


def check_write(who: Credentials, inode: Inode, name: bytes) -> None:
    """Raise EPERM or EACCES unless ``who`` may set or remove the attribute."""
    if not name.startswith(USER):
        if not permission.may_all(who):
            raise PosixError(errno.EPERM)
        return
    if not (inode.is_file or inode.is_dir):
        raise PosixError(errno.EPERM)
    if inode.is_dir and inode.mode & stat.S_ISVTX and not permission.is_owner(who, inode):
        raise PosixError(errno.EPERM)
    permission.check(who, inode, permission.WRITE)


def check_remove(who: Credentials, inode: Inode, name: bytes) -> None:
    """As :func:`check_write`, but writing to a file removes its capabilities, and Linux requests that on behalf of the
    writer (security/commoncap.c, cap_inode_killpriv): write permission is enough."""
    if name == CAPABILITY and inode.is_file:
        permission.check(who, inode, permission.WRITE)
    else:
        check_write(who, inode, name)


def visible(who: Credentials, name: bytes) -> bool:
    """The roster is not listed, so that a copy of the root with its attributes leaves it out."""
    return not name.startswith(TRUSTED) or (who.uid == 0 and not name.startswith(ROSTER_PREFIX))
