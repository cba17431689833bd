"""Which entries of the trash a user may see and restore. Pure.

An entry is a user's *own* if the user owns it, or has removed it and may read it. Permissions alone would not do: a
directory that is opened to others today would give away the files that were removed while it was private.

The user must also be allowed to rename the entry in its old directory. A removed directory has the permissions that it
had last. The owner of a directory passes its checks, because the owner may change its mode.

No kernel has checked these calls, so callers pass credentials without ``is_checked``.
"""

import stat
from typing import Final

from shoalfs.mds.messages import Credentials, Inode
from shoalfs.mds.model import permission
from shoalfs.mds.model.permission import EXECUTE, READ, WRITE
from shoalfs.mds.store.records import TrashRow

_ALL: Final = READ | WRITE | EXECUTE


def may(who: Credentials, inode: Inode, mask: int) -> bool:
    """Whether the user has these permissions, or could take them."""
    return permission.is_owner(who, inode) or permission.permits(who, inode, mask)


def is_own(who: Credentials, inode: Inode, row: TrashRow | None) -> bool:
    """Whether the user owns the inode, or has removed it and may read it. ``row`` is None if it is not in the trash."""
    has_removed = row is not None and row.remover == who.uid
    return permission.is_owner(who, inode) or (has_removed and permission.permits(who, inode, READ))


def may_take(who: Credentials, directory: Inode, inode: Inode) -> bool:
    """Whether the user could move the inode out of the directory."""
    is_protected = bool(directory.mode & stat.S_ISVTX) and not permission.is_owner(who, directory)
    return may(who, directory, WRITE | EXECUTE) and not (is_protected and who.uid != inode.uid)


def may_name(who: Credentials, parent: Inode, directory: Inode, row: TrashRow | None) -> bool:
    """Whether a path that the user sees may lead from ``parent`` to ``directory``."""
    return may(who, parent, EXECUTE if is_own(who, directory, row) else READ | EXECUTE)


def is_shared(who: Credentials, inode: Inode) -> bool:
    """Whether it is a directory in which the user may have had files. It comes back empty, and only where it was."""
    return inode.is_dir and permission.permits(who, inode, _ALL)
