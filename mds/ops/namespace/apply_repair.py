"""MEND: apply a repair of `shoal fsck repair`: compare rows, then change them.

:mod:`shoalfs.mds.check.repair_planner` plans it. Only the names in /lost+found are chosen here, so every node does the
same. What is written must be a valid record, of a kind that a repair may write. The bytes of files are never written,
only linked again.
"""

import errno
from typing import Any, Final

import msgspec

from shoalfs.base.errors import BadMessage, DamagedRecord, PosixError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import LOST_FOUND
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import LIMIT_MAX, Account, AccountKind, ApplyRepair, Inode, SnapshotState, Usage
from shoalfs.mds.model import dentry, usage
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.history import recorder
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn

_WRITTEN: Final[dict[bytes, records.Codec[Any] | None]] = {
    b"D": records.DENTRY,
    b"E": records.LISTING,
    b"H": records.LINKS,
    b"I": records.INODE,
    b"K": records.CHUNK_USE,
    b"Z": records.GARBAGE,
    b"Q": records.TRASH,
    b"Y": records.SNAPSHOT,
    b"B": None,
    b"O": None,  # raw, at most 8 bytes
    b"C": None,
    b"h": None,
    b"z": None,
    b"q": None,
    b"n": None,
    b"s": None,
}
_DELETED: Final = frozenset(bytes([byte]) for byte in b"DEKZzOQquLXCARNnsHWBh")
_COUNTED: Final = frozenset(
    {
        "inodes",
        "inline_files",
        "inline_bytes",
        "orphans",
        "trashed",
        "garbage_chunks",
        "merged_garbage",
        "removed_garbage",
        "removed_bytes",
        "sessions",
        "quotas",
        "held_bytes",
        "next_ino",
        "next_session",
        "next_sequence",
    }
)
_LOST_MODE: Final = 0o040700


def apply_repair(txn: Txn, context: Context, request: ApplyRepair) -> Nothing:
    """Change the rows of one repair.

    Raises BadMessage, and EAGAIN if anything has changed since the repair was planned.
    """
    _check_form(request, context.bounds.repaired_max)
    _check_snapshot_rows(request, context)
    if "removed_bytes" in dict(request.counters) and not context.rules.removed_bytes:
        raise BadMessage("a repair changes a counter that no repair changes")
    if any(key[:1] == b"h" for key in (*dict(request.put), *request.delete)) and not usage.is_strict(txn):
        raise BadMessage("a repair changes a row that this cluster does not have")
    if any(key[:1] == b"u" for key in request.delete) and not context.rules.removals:
        raise BadMessage("a repair deletes a row that no repair deletes")
    if len(request.usage) > 1 or not all(_is_correction(txn, *one) for one in request.usage):
        raise BadMessage("a repair corrects the usage of one account at most, to numbers that can be stored")
    counters = inodes.load_counters(txn)
    if request.mended != counters.mended:
        raise PosixError(errno.EAGAIN, "other repairs were made meanwhile")
    for key, value in request.seen:
        if _present(txn, key) != value:
            raise PosixError(errno.EAGAIN, "it has changed meanwhile")
    changed = msgspec.structs.replace(
        counters,
        mended=counters.mended + 1,
        **{name: max(0, getattr(counters, name) + delta) for name, delta in request.counters},
    )
    lost = _lost_found(txn, request, changed, context.now_ns)
    if lost is None:
        inodes.store_counters(txn, changed)  # first, because the rows that snapshots keep change them, too
    usage.forget(txn)
    for key in request.delete:
        txn.delete(key)
    for key, value in request.put:
        txn.put(key, value)
    if any(key[:1] == b"Y" for key, _ in request.put):
        recorder.follow(txn)
    if lost is not None:
        for ino in request.nameless:
            lost = _give_name(txn, lost, ino, context.now_ns)
        inodes.store(txn, lost)
    for account, more in request.usage:
        usage.apply(txn, _correction(txn, account, more), context.now_ns)
    return Nothing()


def _correction(txn: Txn, account: Account, more: Usage) -> usage.Shifts:
    """Return the change of usage for the account and, for a directory, for those above it."""
    above = usage.upwards(txn, InodeId(account.id)) if account.kind is AccountKind.DIRECTORY else []
    rows = above or [keys.usage(account.kind, account.id)]
    return dict.fromkeys(rows, (more.size_bytes, more.files, more.directories))


def _present(txn: Txn, key: bytes) -> bytes | None:
    try:
        return txn.get(key)
    except DamagedRecord as error:
        raise DamagedRecord(f"cannot be repaired before this is: {error}", error.key) from error


def _check_form(request: ApplyRepair, rows_max: int) -> None:
    if len(request.seen) > rows_max:
        raise BadMessage(f"a repair has at most {rows_max} rows")
    seen = {key for key, _ in request.seen}
    if not seen >= {*(key for key, _ in request.put), *request.delete, *map(_inode_key, request.nameless)}:
        raise BadMessage("a repair changes a row that it did not see")
    if not seen and not request.counters and not request.usage:
        raise BadMessage("a repair of nothing")
    for key, value in request.put:
        if key[:1] not in _WRITTEN or not 9 <= len(key) <= 9 + 255 + 9 * (key[:1] == b"B"):
            raise BadMessage(f"no repair writes rows {key[:1]!r}")
        codec = _WRITTEN[key[:1]]
        try:
            fits = len(value) <= 8 if codec is None else codec.decode(key, value) is not None
        except DamagedRecord:
            fits = False
        if not fits:
            raise BadMessage(f"what is to be written is no row {key[:1]!r}")
    if any(key[:1] not in _DELETED for key in request.delete):
        raise BadMessage("a repair deletes a row that no repair deletes")
    if any(name not in _COUNTED for name, _ in request.counters):
        raise BadMessage("a repair changes a counter that no repair changes")


def _check_snapshot_rows(request: ApplyRepair, context: Context) -> None:
    """No repair changes a snapshot that exists."""
    tables = {key[:1] for key in (*dict(request.put), *request.delete)}
    if (tables & {b"B", b"Y"} or "held_bytes" in dict(request.counters)) and not context.rules.snapshot_repairs:
        raise BadMessage("a repair of snapshots, which this cluster does not have")
    seen = dict(request.seen)
    for key, value in request.put:
        if key[:1] == b"Y" and (seen[key] or records.SNAPSHOT.decode(key, value).state is not SnapshotState.REMOVED):
            raise BadMessage("a repair only removes a snapshot whose record is lost")


def _is_correction(txn: Txn, account: Account, more: Usage) -> bool:
    if not 0 <= account.id <= keys.U64_MAX:
        return False
    rows = _correction(txn, account, more).items()
    after = (usage.added(msgspec.structs.astuple(usage.load(txn, key)), sums) for key, sums in rows)
    return all(abs(number) <= LIMIT_MAX for sums in after for number in sums)


def _inode_key(ino: InodeId) -> bytes:
    if not 0 < ino <= keys.U64_MAX:
        raise BadMessage(f"{ino} is no inode")
    return keys.inode(ino)


def _lost_found(txn: Txn, request: ApplyRepair, counters: records.Counters, now_ns: int) -> Inode | None:
    """The directory /lost+found, created if it is missing, with the counters stored; None if no inode needs a name."""
    if not request.nameless:
        return None
    root = inodes.load(txn, ROOT_INODE)
    found = dentry.find(txn, root, LOST_FOUND)
    directory = None if found is None else inodes.load(txn, found.ino)
    if directory is not None and not directory.is_dir:
        raise PosixError(errno.ENOTDIR, "/lost+found is no directory: rename it and repair again")
    if len(set(request.nameless)) != len(request.nameless):
        raise BadMessage("an inode twice")
    for ino in request.nameless:
        inode = inodes.load(txn, ino)
        name = _name(inode)
        if directory is not None and (dentry.find(txn, directory, name) is not None or ino == directory.ino):
            raise PosixError(errno.EEXIST, f"/lost+found has a name {name!r}: remove it and repair again")
    inodes.store_counters(txn, counters)
    if directory is None:
        directory = inodes.make(txn, root, mode=_LOST_MODE, uid=0, gid=0, now_ns=now_ns, rdev=0, size_bytes=0)
        inodes.store(txn, dentry.insert(txn, root, LOST_FOUND, directory, now_ns))
    return directory


def _name(inode: Inode) -> bytes:
    return b"#%d" % inode.ino


def _give_name(txn: Txn, lost: Inode, ino: InodeId, now_ns: int) -> Inode:
    """Link an inode into /lost+found, and return that directory as it is afterwards.

    The inode counts at least 1 link; the next check corrects the number.
    """
    inode = inodes.load(txn, ino)
    fields: dict[str, object] = {"nlink": max(inode.nlink, 2) if inode.is_dir else max(inode.nlink, 1)}
    inode = inodes.store_changed(txn, inode, now_ns, parent=lost.ino, is_held=False, **fields)
    return dentry.insert(txn, lost, _name(inode), inode, now_ns)
