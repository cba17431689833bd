"""RESTORE_TRASH, RESTORE_OWN: give a removed file or directory a name again, for an operator or for a user.

It keeps everything. A name of a file that has lived on under another comes back as a hard link.
"""

import errno

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.mds.messages import (
    ROOT_CREDENTIALS,
    Created,
    Credentials,
    Entry,
    Inode,
    Link,
    RestoreOwn,
    RestoreTrash,
    TrashKind,
)
from shoalfs.mds.model import dentry, permission, quota, trash
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import own_trash, realm
from shoalfs.mds.ops.namespace import make_entry
from shoalfs.mds.ops.namespace.link import link
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.records import TrashEntry
from shoalfs.mds.store.txn import ReadTxn, Txn


def restore_trash(txn: Txn, context: Context, request: RestoreTrash) -> Entry:
    """Give an inode in the trash a name again.

    Raises ENOENT if the inode is not in the trash or its directory no longer exists, and what mkdir(2) or link(2)
    raises for the name, and EDQUOT.
    """
    if (entry := _entry(txn, request)) is None:
        raise PosixError(errno.ENOENT, f"inode {request.ino} is not in the trash")
    place = (request.parent, request.name) if request.parent else (entry.row.parent, entry.row.name)
    try:
        parent = make_entry.check_new(txn, ROOT_CREDENTIALS, *place, subdirectory=entry.inode.is_dir)
    except PosixError as error:
        if error.errno == errno.ESTALE:
            raise PosixError(errno.ENOENT, "the directory that it was in is gone") from error
        raise
    return Entry(_restored(txn, context, ROOT_CREDENTIALS, entry, parent, place[1]))


def restore_own(txn: Txn, context: Context, request: RestoreOwn) -> Created:
    """Succeeds without ``created`` if the inode has that name already, because a retry is applied again. Raises as
    :func:`restore_trash`, and what rename(2) raises. What the user may not restore is as if it were not there."""
    who = replace(request.who, is_checked=False)
    inodes.check_credentials(who)
    dentry.check_name(request.name)
    origin, entry = dentry.search(txn, who, request.origin), _entry(txn, request)
    present = dentry.find(txn, dentry.search(txn, who, request.parent), request.name)
    if present is not None and present.ino == request.ino:
        return Created(inodes.load(txn, request.ino), False)
    if entry is None or not _may_restore(txn, who, request, entry):
        raise PosixError(errno.ENOENT, "it is not in the trash, or you may not restore it")
    inode, row = entry.inode, entry.row
    is_in_place = (request.parent, request.name) == (row.parent, row.name)
    creator = ROOT_CREDENTIALS if is_in_place else who  # the old directory has been checked
    parent = make_entry.check_new(txn, creator, request.parent, request.name, subdirectory=inode.is_dir)
    realm.check_same(origin, parent)
    if inode.is_dir and parent.ino != row.parent and not own_trash.may(who, inode, permission.WRITE):
        raise PosixError(errno.EACCES)
    if entry.kind is TrashKind.LINK and not own_trash.may_link(txn, who, inodes.load(txn, inode.ino)):
        raise PosixError(errno.EPERM, "it is a hard link to a file of another user, which you may not link")
    context.check_growth()
    return Created(_restored(txn, context, who, entry, parent, request.name), True)


def _entry(txn: ReadTxn, request: RestoreTrash | RestoreOwn) -> TrashEntry | None:
    """The entry that the request names, if its inode can still get a name."""
    entry = trash.find(txn, request.deleted_ns, request.ino)
    if entry is None or entry.kind is TrashKind.INODE:
        return entry
    file = records.INODE.load(txn, keys.inode(request.ino)) if entry.kind is TrashKind.LINK else None
    return entry if file is not None and (file.nlink or trash.row_of(txn, file.ino)) else None


def _may_restore(txn: ReadTxn, who: Credentials, request: RestoreOwn, entry: TrashEntry) -> bool:
    is_in_place = (request.parent, request.name) == (entry.row.parent, entry.row.name)
    if request.only_in_place and not is_in_place:
        return False
    if not (own_trash.is_own(who, entry.inode, entry.row) or (is_in_place and own_trash.is_shared(who, entry.inode))):
        return False
    return own_trash.may_take_from(txn, who, request.origin, entry)


def _restored(txn: Txn, context: Context, who: Credentials, entry: TrashEntry, parent: Inode, name: bytes) -> Inode:
    ino = entry.inode.ino
    if (last := trash.find(txn, 0, ino)) is None:
        restored = link(txn, context, Link(ROOT_CREDENTIALS, ino, parent.ino, name)).inode
    else:
        restored = _named(txn, context, last, parent, name)
    if entry.kind is TrashKind.LINK:
        trash.take_out(txn, entry)
        if last is not None:
            trash.note(txn, TrashKind.LINK, last.row, last.inode)  # so that name can come back, too
    elif restored.is_dir and entry.row.removal is not None:
        trash.note(txn, TrashKind.RESTORED, replace(entry.row, parent=parent.ino, name=name), restored)
    if context.changes is not None:
        context.changes.applied(Link(who, ino, parent.ino, name), (restored,))
    return restored


def _named(txn: Txn, context: Context, last: TrashEntry, parent: Inode, name: bytes) -> Inode:
    """Take an inode out of the trash, and give it its only name."""
    inode, nlink = last.inode, 2 if last.inode.is_dir else 1
    restored = inodes.changed(inode, context.now_ns, nlink=nlink, parent=parent.ino, realm=realm.within(parent, inode))
    restored = replace(restored, is_held=False)
    quota.check(txn, context, (inode, restored))
    trash.take_out(txn, last)
    inodes.store(txn, restored)
    inodes.store(txn, dentry.insert(txn, parent, name, restored, context.now_ns, with_kind=context.rules.listed_kinds))
    return restored
