"""The rights that a new inode gets from its creator and its directory, as on Linux. Pure.

The leader and a mount that creates locally must come to the same result, so both use this module.
"""

import stat
from functools import lru_cache

from msgspec import Struct

from shoalfs.mds.messages import acl
from shoalfs.mds.messages.records import Credentials, Inode


class Rights(Struct, frozen=True):
    """The fields of the same names in :class:`Inode`."""

    mode: int
    gid: int
    acl: bytes
    default_acl: bytes


def group_in(directory: Inode, who: Credentials) -> int:
    """A set-group-id directory passes on its group."""
    return directory.gid if directory.mode & stat.S_ISGID else who.gid


def rights_in(directory: Inode, who: Credentials, mode: int, umask: int) -> Rights:
    """Return the mode, group and access control lists of an inode that ``who`` creates in the directory.

    ``mode`` has the type and the requested permission bits. A default access control list replaces the umask, except
    for symlinks. Raises PosixError if that list is invalid.
    """
    gid = who.gid
    if directory.mode & stat.S_ISGID:
        gid = directory.gid
        if stat.S_ISDIR(mode):
            mode |= stat.S_ISGID
        elif mode & stat.S_IXGRP and who.uid != 0 and gid != who.gid and gid not in who.groups:
            mode &= ~stat.S_ISGID  # an executable keeps its own bit only if its creator is in the group
    if not directory.default_acl or stat.S_ISLNK(mode):
        return Rights(mode & ~(umask & 0o777), gid, b"", b"")
    access, mode = _inherited(directory.default_acl, mode)
    return Rights(mode, gid, access, directory.default_acl if stat.S_ISDIR(mode) else b"")


@lru_cache(maxsize=256)
def _inherited(default_acl: bytes, mode: int) -> tuple[bytes, int]:
    access, mode = acl.inherited(acl.decode(default_acl), mode)
    return acl.encode(access), mode


@lru_cache(maxsize=256)
def acl_after_chmod(access: bytes, mode: int) -> bytes:
    """An inode's access control list, if it has one, after its permission bits were set."""
    return access and acl.encode(acl.with_mode(acl.decode(access), mode))
