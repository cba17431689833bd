"""RESTORE_TRASH, RESTORE_OWN: give a removed file or directory a name again, for an operator or for a user.

It keeps everything except its other hard links.
"""

import errno

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import TRASH_DEPTH_MAX
from shoalfs.mds.messages import ROOT_CREDENTIALS, Created, Credentials, Entry, Inode, Link, RestoreOwn, RestoreTrash
from shoalfs.mds.model import dentry, permission, quota, trash
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import own_trash, realm
from shoalfs.mds.ops.namespace import make_entry
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def restore_trash(txn: Txn, context: Context, request: RestoreTrash) -> Entry:
    """Give an inode in the trash a name again.

    Raises ENOENT if the inode is not in the trash or its directory no longer exists, and what mkdir(2) raises for the
    name, and EDQUOT.
    """
    row = trash.row_of(txn, request.ino)
    if row is None:
        raise PosixError(errno.ENOENT, f"inode {request.ino} is not in the trash")
    inode = inodes.load(txn, request.ino)
    place = (request.parent, request.name) if request.parent else (row.parent, row.name)
    try:
        parent = make_entry.check_new(txn, ROOT_CREDENTIALS, *place, subdirectory=inode.is_dir)
    except PosixError as error:
        if error.errno == errno.ESTALE:
            raise PosixError(errno.ENOENT, "the directory that it was in is gone") from error
        raise
    return _restored(txn, context, ROOT_CREDENTIALS, inode, row, parent, place[1])


def restore_own(txn: Txn, context: Context, request: RestoreOwn) -> Created:
    """Succeeds without ``created`` if the inode has that name already, because a retry is applied again. Raises as
    :func:`restore_trash`, and what rename(2) raises. What the user may not restore is as if it were not there."""
    who = replace(request.who, is_checked=False)
    inodes.check_credentials(who)
    dentry.check_name(request.name)
    origin, row = dentry.search(txn, who, request.origin), trash.row_of(txn, request.ino)
    entry = dentry.find(txn, dentry.search(txn, who, request.parent), request.name)
    if entry is not None and entry.ino == request.ino:
        return Created(inodes.load(txn, request.ino), False)
    if row is None or not _may_restore(txn, who, request, row):
        raise PosixError(errno.ENOENT, "it is not in the trash, or you may not restore it")
    inode, is_in_place = inodes.load(txn, request.ino), (request.parent, request.name) == (row.parent, row.name)
    creator = ROOT_CREDENTIALS if is_in_place else who  # the old directory has been checked
    parent = make_entry.check_new(txn, creator, request.parent, request.name, subdirectory=inode.is_dir)
    realm.check_same(origin, parent)
    if inode.is_dir and parent.ino != row.parent and not own_trash.may(who, inode, permission.WRITE):
        raise PosixError(errno.EACCES)
    context.check_growth()
    return Created(_restored(txn, context, who, inode, row, parent, request.name).inode, True)


def _may_restore(txn: ReadTxn, who: Credentials, request: RestoreOwn, row: records.TrashRow) -> bool:
    inode, is_in_place = inodes.load(txn, request.ino), (request.parent, request.name) == (row.parent, row.name)
    if request.only_in_place and not is_in_place:
        return False
    if not (own_trash.is_own(who, inode, row) or (is_in_place and own_trash.is_shared(who, inode))):
        return False
    return _is_reached(txn, who, row.parent, request.origin) and own_trash.may_take(
        who, inodes.load(txn, row.parent), inode
    )


def _is_reached(txn: ReadTxn, who: Credentials, directory: InodeId, origin: InodeId) -> bool:
    """Whether the user gets from ``origin``, which exists, to ``directory`` through removed directories alone."""
    for _ in range(TRASH_DEPTH_MAX + 1):
        inode, row = records.INODE.load(txn, keys.inode(directory)), trash.row_of(txn, directory)
        if inode is None or not own_trash.may(who, inode, permission.EXECUTE):
            return False
        if row is None:
            return directory == origin and inode.nlink > 0
        directory = row.parent
    return False


def _restored(
    txn: Txn, context: Context, who: Credentials, inode: Inode, row: records.TrashRow, parent: Inode, name: bytes
) -> Entry:
    nlink = 2 if inode.is_dir else 1
    restored = inodes.changed(inode, context.now_ns, nlink=nlink, parent=parent.ino, realm=realm.within(parent, inode))
    restored = replace(restored, is_held=False)
    quota.check(txn, context, (inode, restored))
    trash.take_out(txn, inode.ino, row)
    inodes.store(txn, restored)
    inodes.store(txn, dentry.insert(txn, parent, name, restored, context.now_ns, context.cluster_version))
    if context.changes is not None:
        context.changes.applied(Link(who, inode.ino, parent.ino, name), (restored,))
    return Entry(restored)
