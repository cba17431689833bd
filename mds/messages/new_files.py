"""What a CREATE makes of a file that a mount has created locally, and which attributes it may carry. Pure.

The mount shows the file before the leader has it, and a CREATE that the leader refuses loses all later changes. So both
use these functions. `tests/mount/test_mount_model.py` holds the native extension's copy of the rules against them.
"""

import stat
from typing import Final

from msgspec.structs import replace

from shoalfs.base.ids import PoolId
from shoalfs.mds.messages.inheritance import acl_after_chmod, rights_in
from shoalfs.mds.messages.namespace import Create, NewAttributes
from shoalfs.mds.messages.records import Credentials, Inode, new_inode

NO_ATTRIBUTES: Final = NewAttributes()


def is_plain_mode(mode: int | None) -> bool:
    """Whether it has only permission bits, and no set-id bits."""
    return not (mode or 0) & ~(0o777 | stat.S_ISVTX)


def may_own(creator: Credentials, asked: NewAttributes) -> bool:
    """Whether the creator of a file may give it this owner and group."""
    return creator.uid == 0 or (asked.uid in (None, creator.uid) and asked.gid in (None, creator.gid))


def blank_file(parent: Inode, pool: PoolId) -> Inode:
    """What all new files in the directory have in common."""
    return new_inode(parent, ino=0, mode=0, uid=0, gid=0, now_ns=0, pool=pool)


def new_file(blank: Inode, parent: Inode, request: Create, born_ns: int, now_ns: int, version: int = 1) -> Inode:
    """The file without its extents. Its ctime is at most ``now_ns``. Only the leader counts the ``version``."""
    given, who, size_bytes = request.attributes or NO_ATTRIBUTES, request.who, len(request.data)
    rights = rights_in(parent, who, stat.S_IFREG | request.mode & 0o7777, request.umask)
    return replace(
        blank,
        ino=request.ino,
        mode=rights.mode if given.mode is None else stat.S_IFREG | given.mode,
        acl=rights.acl if given.mode is None else acl_after_chmod(rights.acl, given.mode),
        uid=who.uid if given.uid is None else given.uid,
        gid=rights.gid if given.gid is None else given.gid,
        size_bytes=size_bytes,
        used_bytes=size_bytes,
        atime_ns=born_ns if given.atime_ns is None else given.atime_ns,
        mtime_ns=born_ns if given.mtime_ns is None else given.mtime_ns,
        ctime_ns=born_ns if given.ctime_ns is None else min(given.ctime_ns, now_ns),
        btime_ns=born_ns,
        version=version,
        data_version=2 if size_bytes or request.extents else 1,
    )
