"""The directories above those that are granted, as a restricted client sees them. Pure.

They are there so that a path means the same on every machine, as in the pseudo filesystem of NFSv4. Each has only the
names that lead to a grant, attributes that say nothing, and no leases.
"""

import errno
import stat
from contextlib import suppress
from typing import Final

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message, Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.grants.reach import Reach
from shoalfs.mds.model import dentry, permission
from shoalfs.mds.model.inode import FIRST_COOKIE

_MODE: Final = stat.S_IFDIR | 0o555

Request = m.Lookup | m.GetAttr | m.ReadDir | m.Access | m.GetXattr | m.ListXattr


def answer(reach: Reach, inode: m.Inode, request: Request) -> Message:
    """The reply to a request about an inode that no grant covers. Raises PosixError."""
    above = _above(reach)
    if inode.ino not in above:
        raise reach.refusal()
    if isinstance(request, m.Lookup):
        return m.LookedUp(_child(reach, above, inode, request.name))
    if isinstance(request, m.ReadDir):
        return _listing(reach, above, inode, request)
    if isinstance(request, m.GetXattr):
        raise PosixError(errno.ENODATA)
    if isinstance(request, m.Access) and request.mask & permission.WRITE:
        raise reach.refusal()
    if isinstance(request, m.GetAttr):
        return m.Stat(_blank(inode))
    return m.XattrNames(()) if isinstance(request, m.ListXattr) else Nothing()


def parent_of(reach: Reach, directory: m.Inode) -> m.LookedUp | None:
    """The reply to a lookup of ``..`` in a covered directory; None if a grant covers its parent, too."""
    parent = reach.find(directory.parent)
    return None if parent is None or reach.covering(parent) else m.LookedUp(_blank(parent))


def ways(reach: Reach, directory: InodeId) -> list[InodeId]:
    """The directories in this one that are granted, or lead to a grant."""
    found = map(reach.find, _above(reach) | reach.restricted.by_root.keys())
    return [inode.ino for inode in found if inode is not None and inode.parent == directory != inode.ino]


def _above(reach: Reach) -> set[InodeId]:
    found: set[InodeId] = set()
    for root in reach.restricted.by_root:
        inode = reach.find(root)
        while inode is not None and inode.nlink and inode.parent not in found:
            found.add(inode.parent)
            inode = reach.find(inode.parent)
    return found


def _blank(directory: m.Inode) -> m.Inode:
    return m.Inode(directory.ino, _MODE, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, parent=directory.parent)


def _child(reach: Reach, above: set[InodeId], directory: m.Inode, name: bytes) -> m.Inode:
    """Look up a name that leads to a granted directory.

    Raises EACCES for every other name, whether it exists or not.
    """
    dentry.check_name(name)
    if name in dentry.DOTS:
        child = directory if name == b"." else reach.find(directory.parent)
    else:
        entry = dentry.find(reach.txn, directory, name)
        child = None if entry is None else reach.find(entry.ino)
    if child is not None and child.ino in reach.restricted.by_root:
        return child
    if child is None or child.ino not in above:
        raise reach.refusal()
    return _blank(child)


def _listing(reach: Reach, above: set[InodeId], directory: m.Inode, request: m.ReadDir) -> m.Listing:
    """Tries the names in the grants' paths, because the directory may have millions. So a directory that was renamed
    since its grant is not listed."""
    children = []
    for name in sorted({name for grant in reach.restricted.by_root.values() for name in grant.path.split(b"/")}):
        with suppress(PosixError):
            children.append((name, _child(reach, above, directory, name)))
    entries = [m.DirEntry(cookie, *child) for cookie, child in enumerate(children, FIRST_COOKIE)]
    left = [entry for entry in entries if entry.cookie > request.cookie]
    page = tuple(left[: max(1, request.count)])
    return m.Listing(page, len(page) == len(left), unleased=tuple(entry.inode.ino for entry in page))
