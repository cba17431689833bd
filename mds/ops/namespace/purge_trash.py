"""PURGE_TRASH, PURGE_OWN: remove entries from the trash. An inode that one has kept becomes an orphan."""

import errno

from msgspec.structs import replace

from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.limits import TRASH_LIST_MAX
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import PurgeCause, PurgeOwn, PurgeTrash, TrashKind
from shoalfs.mds.model import dentry, trash
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import own_trash
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn


def purge_trash(txn: Txn, context: Context, request: PurgeTrash) -> Nothing:
    if len(request.inos) + len(request.entries) > TRASH_LIST_MAX:
        raise BadMessage(f"at most {TRASH_LIST_MAX} are purged at a time")
    for position in (*((0, ino) for ino in request.inos), *request.entries):
        if (entry := trash.find(txn, *position)) is not None:
            _purge(txn, entry)
            if request.cause != PurgeCause.DUE:
                _note_early(txn, entry, has_room=request.cause == PurgeCause.FULL_POOL)
    return Nothing()


def purge_own(txn: Txn, context: Context, request: PurgeOwn) -> Nothing:
    """Only the owner may purge, and neither the remover nor root: the trash also protects a file from them. Raises
    EPERM. An entry that the user does not see is as if it were gone, because a retry is applied again."""
    who = replace(request.who, is_checked=False)
    dentry.search(txn, who, request.origin)
    entry = trash.find(txn, request.deleted_ns, request.ino)
    if entry is None or not own_trash.is_own(who, entry.inode, entry.row):
        return Nothing()
    if who.uid != entry.inode.uid:
        raise PosixError(errno.EPERM, "only its owner or an operator can purge it")
    if not own_trash.may_take_from(txn, who, request.origin, entry):
        raise PosixError(errno.EACCES, "you may not write to the directory that it was in")
    _purge(txn, entry)
    return Nothing()


def _purge(txn: Txn, entry: records.TrashEntry) -> None:
    trash.take_out(txn, entry)
    if entry.kind is TrashKind.INODE:
        inodes.add_orphan(txn, entry.inode)


def _note_early(txn: Txn, entry: records.TrashEntry, *, has_room: bool) -> None:
    """Let a restore say what is missing: by its name if the store has room for that, and else by the time alone."""
    before, deleted_ns = trash.times(txn), entry.row.deleted_ns
    if has_room:
        trash.note(txn, TrashKind.PURGED, entry.row, entry.inode)
    dropped_ns = before.dropped_ns if has_room else max(before.dropped_ns, deleted_ns)
    after = replace(before, purged_ns=max(before.purged_ns, deleted_ns), dropped_ns=dropped_ns)
    records.TRASH_TIMES.store(txn, keys.TRASH_TIMES, after)
