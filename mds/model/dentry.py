"""Directory entries: each is a row ``D`` and a row ``E``, and is counted in the parent's record.

Of the inode to which a name leads, this module knows only the number and the type. Functions that write rows return the
changed parent and do not store it, so that an operation which changes a directory twice stores it once.
"""

import errno
import stat
from collections.abc import Sequence
from typing import Final

from shoalfs.base.errors import DamagedRecord, PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LINK_COUNT_MAX, NAME_BYTES_MAX
from shoalfs.mds.messages import Credentials, Inode
from shoalfs.mds.model import permission
from shoalfs.mds.model.inode import content_changed, load
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.records import Dentry, ListingRow
from shoalfs.mds.store.txn import ReadTxn, Txn

DOTS = (b".", b"..")
_NO_NAMES: Final = frozenset({b"", *DOTS})
_SLASH = ord("/")  # a number is found in bytes several times as fast


def search(txn: ReadTxn, who: Credentials, parent: InodeId) -> Inode:
    """The directory in which ``who`` looks up a name. Raises ESTALE, ENOTDIR, EACCES."""
    directory = load(txn, parent)
    if not directory.is_dir:
        raise PosixError(errno.ENOTDIR)
    permission.check(who, directory, permission.EXECUTE)
    return directory


def check_name(name: bytes) -> None:
    """Raise ENAMETOOLONG, or EINVAL for an invalid name. "." and ".." are valid here."""
    if len(name) > NAME_BYTES_MAX:
        raise PosixError(errno.ENAMETOOLONG)
    if not name or _SLASH in name or 0 in name:
        raise PosixError(errno.EINVAL)


def are_valid(names: Sequence[bytes]) -> bool:
    """Whether :func:`check_name` accepts all of them, and none is "." or ".."."""
    joined = b"".join(names)
    is_short = len(joined) <= NAME_BYTES_MAX or max(map(len, names)) <= NAME_BYTES_MAX
    return is_short and _SLASH not in joined and 0 not in joined and _NO_NAMES.isdisjoint(names)


def find(txn: ReadTxn, parent: Inode, name: bytes) -> Dentry | None:
    return records.DENTRY.load(txn, keys.dentry(parent.ino, name))


def require(txn: ReadTxn, parent: Inode, name: bytes) -> Dentry:
    """The entry of this name. Raises ENOENT."""
    found = find(txn, parent, name)
    if found is None:
        raise PosixError(errno.ENOENT)
    return found


def check_insert(who: Credentials, parent: Inode, *, subdirectory: bool) -> None:
    """Raise ENOENT, EACCES or EMLINK unless ``who`` may add an entry to ``parent``."""
    if parent.nlink == 0:
        raise PosixError(errno.ENOENT, "the directory was removed")
    permission.check(who, parent, permission.WRITE | permission.EXECUTE)
    if subdirectory and parent.nlink >= LINK_COUNT_MAX:
        raise PosixError(errno.EMLINK)


def check_remove(who: Credentials, parent: Inode, child: Inode, *, directory: bool) -> None:
    """Raise EACCES, EPERM, ENOTDIR or EISDIR unless ``who`` may remove ``child`` from ``parent``.

    ``directory``: the call is for directories.
    """
    permission.check(who, parent, permission.WRITE | permission.EXECUTE)
    permission.check_sticky(who, parent, child)
    if directory and not child.is_dir:
        raise PosixError(errno.ENOTDIR)
    if child.is_dir and not directory:
        raise PosixError(errno.EISDIR)


def insert(txn: Txn, parent: Inode, name: bytes, child: Inode, now_ns: int, *, with_kind: bool = False) -> Inode:
    """Write the rows of a new entry at the end of the listing. Returns ``parent`` changed; the caller stores it."""
    cookie = parent.next_cookie
    put_rows(txn, parent, name, child, cookie, with_kind=with_kind)
    return content_changed(
        parent,
        now_ns,
        next_cookie=cookie + 1,
        size_bytes=parent.size_bytes + 1,
        nlink=parent.nlink + child.is_dir,
    )


def remove(txn: Txn, parent: Inode, name: bytes, entry: Dentry, now_ns: int) -> Inode:
    """Delete the rows of an entry. Returns ``parent`` changed; the caller stores it."""
    delete_rows(txn, parent, name, entry)
    return content_changed(
        parent,
        now_ns,
        size_bytes=parent.size_bytes - 1,
        nlink=parent.nlink - (entry.kind == stat.S_IFDIR),
    )


def delete_rows(txn: Txn, parent: Inode, name: bytes, entry: Dentry) -> None:
    """Delete both rows of an entry. Does not change ``parent``."""
    txn.write_many({keys.dentry(parent.ino, name): None, keys.listing(parent.ino, entry.cookie): None})


def put_rows(txn: Txn, parent: Inode, name: bytes, child: Inode, cookie: int, *, with_kind: bool = False) -> None:
    """Write both rows of an entry, with this place in the listing. Does not change ``parent``.

    ``with_kind``: the row of the listing has the type, too. Repairs leave it out.
    """
    entry = Dentry(child.ino, stat.S_IFMT(child.mode), cookie)
    txn.put_record(keys.dentry(parent.ino, name), entry, records.DENTRY.encode)
    kind = entry.kind if with_kind else 0
    txn.put_record(keys.listing(parent.ino, cookie), ListingRow(name, child.ino, kind), records.LISTING.encode)


def is_below(txn: ReadTxn, directory: Inode, ancestor: InodeId) -> bool:
    """Whether ``ancestor`` is ``directory`` or lies above it. Raises DamagedRecord if the parents form a cycle."""
    seen: set[InodeId] = set()
    while directory.ino != ancestor:
        if directory.parent == directory.ino:
            return False
        if directory.ino in seen:
            raise DamagedRecord(f"directory {directory.ino} lies below itself", keys.inode(directory.ino))
        seen.add(directory.ino)
        directory = load(txn, directory.parent)
    return True
