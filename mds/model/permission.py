"""Permission checks on inodes, as on Linux: mode bits, access control list, owner and groups, root, set-id and sticky
bits. Pure.

Uses inodes and credentials, not the store. Root (uid 0) passes every check except executing a file without any execute
bit. Whether a client may claim to be root is decided before a request arrives here.

A mount's kernel has checked each call before, with leased attributes and with more than a request can carry: the
caller's capabilities, user namespace, and groups that another container hides. Such a call is not checked again
(``is_checked``); those of clients without a kernel are.
"""

import errno
import stat
from typing import Final

from shoalfs.base.errors import PosixError
from shoalfs.mds.messages import Credentials, Inode, acl

READ: Final = 4
WRITE: Final = 2
EXECUTE: Final = 1  # of a directory: search


def in_group(who: Credentials, gid: int) -> bool:
    return gid == who.gid or gid in who.groups


def may_all(who: Credentials) -> bool:
    """Whether everything is allowed: to root, and for a call that the client's kernel has allowed."""
    return who.uid == 0 or who.is_checked


def is_owner(who: Credentials, inode: Inode) -> bool:
    """Whether ``who`` is the owner, or may do all that an owner may."""
    return may_all(who) or who.uid == inode.uid


def permits(who: Credentials, inode: Inode, mask: int) -> bool:
    """Whether the mode bits and the access control list grant ``who`` all of ``mask``."""
    if who.is_checked:
        return True
    if who.uid == 0:
        return not mask & EXECUTE or bool(inode.mode & 0o111) or inode.is_dir
    if who.uid == inode.uid:
        granted = inode.mode >> 6
    elif inode.acl and inode.mode & stat.S_IRWXG:
        # With an empty mask Linux ignores the list (acl_permission_check).
        return acl.permits(acl.decode(inode.acl), who, inode.gid, mask)
    elif in_group(who, inode.gid):
        granted = inode.mode >> 3
    else:
        granted = inode.mode
    return not mask & ~granted & 0o7


def check(who: Credentials, inode: Inode, mask: int) -> None:
    """Raise EACCES unless ``who`` has all permissions of ``mask``."""
    if not permits(who, inode, mask):
        raise PosixError(errno.EACCES)


def check_owner(who: Credentials, inode: Inode) -> None:
    if not is_owner(who, inode):
        raise PosixError(errno.EPERM)


def check_sticky(who: Credentials, parent: Inode, child: Inode) -> None:
    """Raise EPERM if ``parent`` is sticky and ``who`` owns neither it nor ``child``."""
    if parent.mode & stat.S_ISVTX and not is_owner(who, parent) and who.uid != child.uid:
        raise PosixError(errno.EPERM)


def without_set_id(mode: int) -> int:
    """The mode of a file after its bytes changed: without set-user-id, and without set-group-id if the group may
    execute it."""
    mode &= ~stat.S_ISUID
    return mode & ~stat.S_ISGID if mode & stat.S_IXGRP else mode
