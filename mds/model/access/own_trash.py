"""Which entries of the trash a user may see and restore. Pure.

An entry is a user's *own* if the user owns it, or has removed it and may read it. Permissions alone would not do: a
directory that is opened to others today would give away the files that were removed while it was private.

The user must also be allowed to rename the entry in its old directory. A removed directory has the permissions that it
had last. The owner of a directory passes its checks, because the owner may change its mode.

A name of a file that has lived on under another comes back as a new hard link, so the user must be allowed to make one.

No kernel has checked these calls, so callers pass credentials without ``is_checked``.
"""

import stat
from collections.abc import Iterator
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import TRASH_DEPTH_MAX
from shoalfs.mds.messages import Credentials, Inode
from shoalfs.mds.model import permission, trash
from shoalfs.mds.model.access import realm
from shoalfs.mds.model.permission import EXECUTE, READ, WRITE
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.records import TrashEntry, TrashRow
from shoalfs.mds.store.txn import ReadTxn

_ALL: Final = READ | WRITE | EXECUTE
_RUNS_AS_GROUP: Final = stat.S_ISGID | stat.S_IXGRP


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


def may_take_from(txn: ReadTxn, who: Credentials, origin: InodeId, entry: TrashEntry) -> bool:
    """Whether the user gets from ``origin``, which exists, to the entry's directory through removed directories alone,
    and could move it out of that."""
    first = None
    for directory, is_removed in _way_up(txn, who, entry.row.parent):
        first = first or directory
        if not is_removed:
            return directory.ino == origin and directory.nlink > 0 and may_take(who, first, entry.inode)
    return False


def may_link(txn: ReadTxn, who: Credentials, file: Inode) -> bool:
    """Whether the user could give the file a name today: as its owner, or as Linux allows with protected_hardlinks
    (may_linkat() in fs/namei.c), from a directory that the user can reach."""
    if permission.is_owner(who, file):
        return True
    runs_as_other = bool(file.mode & stat.S_ISUID) or file.mode & _RUNS_AS_GROUP == _RUNS_AS_GROUP
    if runs_as_other or not file.is_file or not permission.permits(who, file, READ | WRITE):
        return False
    way = _way_up(txn, who, (trash.row_of(txn, file.ino) or file).parent)
    return any(directory.parent == directory.ino or realm.is_root(directory) for directory, _ in way)


def _way_up(txn: ReadTxn, who: Credentials, directory: InodeId) -> Iterator[tuple[Inode, bool]]:
    """The directory and those above it, each with whether it is in the trash, as far as the user may enter them."""
    for _ in range(TRASH_DEPTH_MAX + 1):
        inode, row = records.INODE.load(txn, keys.inode(directory)), trash.row_of(txn, directory)
        if inode is None or not may(who, inode, EXECUTE):
            return
        yield inode, row is not None
        directory = (row or inode).parent
