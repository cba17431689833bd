"""Inodes in the store: load, create, change and remove them, and update the counters.

Knows rows and records, not permissions or names. Every change of an inode stores the whole record, with its version one
higher; ``changed`` and ``content_changed`` do that.
"""

import errno
import stat

import msgspec

from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.ids import ROOT_INODE, InodeId, PoolId
from shoalfs.base.removed_names import known_name
from shoalfs.base.versions import TRASH_PATHS
from shoalfs.mds.messages import FROM_SCRATCH, REPLACEMENT, Credentials, Inode, Removal, new_inode
from shoalfs.mds.model import links, scratch, trash, usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn

FIRST_COOKIE = 3  # 0, 1 and 2 stand for the start, "." and ".."
PARTLY_REAPED = b"\1"  # as the value of an orphan's row
_ID_MAX = (1 << 32) - 2  # of users and groups; 2^32 - 1 means "no change" to chown(2)


def load(txn: ReadTxn, ino: InodeId) -> Inode:
    """The inode. Raises ESTALE if there is none: the caller kept the number of an inode that was removed."""
    inode = records.INODE.load(txn, keys.inode(ino)) if 0 < ino <= keys.U64_MAX else None
    if inode is None or (not inode.nlink and is_partly_reaped(txn, ino)):
        raise PosixError(errno.ESTALE)
    return inode


def is_partly_reaped(txn: ReadTxn, ino: InodeId) -> bool:
    """Whether some extents of this orphan are gone. A client that returns to it would read zeros in their place."""
    return txn.get(keys.orphan(ino)) == PARTLY_REAPED


def store(txn: Txn, inode: Inode, now_ns: int | None = None) -> None:
    """Store the record, and change the usage of directories, owner and group by what differs from the one before.
    ``now_ns``: the time of that change, if it is not the ctime."""
    key = keys.inode(inode.ino)
    before = records.INODE.load(txn, key)
    if before is None or usage.counted_fields(before) != usage.counted_fields(inode):
        usage.count(txn, before, inode, inode.ctime_ns if now_ns is None else now_ns)
        if inode.counts_until_close != (before is not None and before.counts_until_close) and usage.is_strict(txn):
            if inode.counts_until_close:
                txn.put(keys.held(inode.ino), b"")
            else:
                txn.delete(keys.held(inode.ino))
    records.INODE.store(txn, key, inode)


def changed(inode: Inode, now_ns: int, **fields: object) -> Inode:
    """The inode with other attributes, a new ctime and the next version."""
    return msgspec.structs.replace(inode, version=inode.version + 1, ctime_ns=now_ns, **fields)


def content_changed(inode: Inode, now_ns: int, *, written_ns: int | None = None, **fields: object) -> Inode:
    """The inode with other bytes, size or entries; mtime and data_version change, too. ``written_ns``: when a program
    wrote this; None: now."""
    mtime_ns = now_ns if written_ns is None else mtime_after(inode.mtime_ns, inode.ctime_ns, written_ns)
    version, data_version = inode.version + 1, inode.data_version + 1
    return msgspec.structs.replace(
        inode, version=version, data_version=data_version, ctime_ns=now_ns, mtime_ns=mtime_ns, **fields
    )


def mtime_after(mtime_ns: int, ctime_ns: int, changed_ns: int) -> int:
    """The mtime with a change that a program has made at ``changed_ns``. Later ones may have been committed before, so
    it never goes back. But an mtime later than the ctime was set by a program, and this change replaces it."""
    return max(changed_ns, mtime_ns) if mtime_ns <= ctime_ns else changed_ns


def store_changed(txn: Txn, inode: Inode, now_ns: int, **fields: object) -> Inode:
    inode = changed(inode, now_ns, **fields)
    store(txn, inode)
    return inode


def store_if_changed(txn: Txn, inode: Inode, now_ns: int, **fields: object) -> Inode:
    """As :func:`store_changed`, but fields that are as they were change nothing, not even the ctime. So does ext4 when
    an extended attribute is set to its present value."""
    if all(getattr(inode, name) == value for name, value in fields.items()):
        return inode
    return store_changed(txn, inode, now_ns, **fields)


def load_counters(txn: ReadTxn) -> records.Counters:
    return records.COUNTERS.require(txn, keys.COUNTERS)


def store_counters(txn: Txn, counters: records.Counters) -> None:
    records.COUNTERS.store(txn, keys.COUNTERS, counters)


def check_credentials(who: Credentials) -> None:
    """Raise BadMessage if an id is out of range. Called where ids are about to be stored."""
    if not (0 <= who.uid <= _ID_MAX and 0 <= who.gid <= _ID_MAX):
        raise BadMessage("a user or group id is out of range")


def is_id(number: int) -> bool:
    return 0 <= number <= _ID_MAX


def make(
    txn: Txn,
    parent: Inode,
    *,
    mode: int,
    uid: int,
    gid: int,
    now_ns: int,
    rdev: int,
    size_bytes: int,
    acl: bytes = b"",
    default_acl: bytes = b"",
    ino: int = 0,
) -> Inode:
    """Create, store and count an inode with the number ``ino``, or the next one, and the layout of ``parent``. It is
    not linked yet."""
    counters = load_counters(txn)
    is_dir = stat.S_ISDIR(mode)
    inode = new_inode(
        parent,
        ino=ino or counters.next_ino,
        mode=mode,
        uid=uid,
        gid=gid,
        now_ns=now_ns,
        pool=pool_below(txn, parent),
        nlink=2 if is_dir else 1,
        rdev=rdev,
        size_bytes=size_bytes,
        next_cookie=FIRST_COOKIE if is_dir else 0,
        acl=acl,
        default_acl=default_acl,
    )
    store(txn, inode)
    next_ino = counters.next_ino if ino else counters.next_ino + 1
    counters = msgspec.structs.replace(counters, next_ino=next_ino, inodes=counters.inodes + 1)
    store_counters(txn, counters)
    return inode


def pool_below(txn: ReadTxn, parent: Inode) -> PoolId:
    """The pool of new entries in ``parent``. If the directory's pool is closing (mds/ops/cluster/set_pool.py), it is
    the root's, so that the inodes in the closing one only become fewer."""
    if records.POOL.require(txn, keys.pool(parent.pool)).closing_epoch:
        return load(txn, ROOT_INODE).pool
    return parent.pool


def unlinked(
    txn: Txn,
    context: Context,
    who: Credentials,
    inode: Inode,
    parent: InodeId,
    name: bytes,
    removal: Removal | None = REPLACEMENT,
    *,
    has_expired: bool = False,
) -> Inode:
    """Remove the link ``name`` in ``parent`` (of a directory, all links), and store the inode. Without links, it goes
    to the trash, or becomes an orphan, which keeps its bytes until the last close. ``has_expired``: the trash takes it
    also from a scratch directory. So it does with directories, whose names earlier entries may need; except in a cache,
    where programs make one for each file."""
    nlink = 0 if inode.is_dir else inode.nlink - 1
    row = records.TrashRow(context.now_ns + context.late_ns, parent, name, who.uid, removal)
    inode = changed(inode, context.now_ns, nlink=nlink, parent=links.move(txn, inode, lost=parent))
    assert inode.nlink >= 0, inode.ino
    is_scratch = inode.nlink == 0 and not has_expired and scratch.covers(txn, parent)
    if inode.is_dir and TRASH_PATHS.is_in(context.cluster_version):
        row = msgspec.structs.replace(row, name=known_name(name), removal=FROM_SCRATCH if is_scratch else removal)
        is_scratch = is_scratch and inode.in_cache and not inode.watched_ns
    if is_scratch:
        inode = msgspec.structs.replace(inode, is_scratch=True)
    store(txn, inode)
    if row.removal is FROM_SCRATCH:  # the quotas of ended jobs would count as many, which slows mounts down
        usage.drop_quota(txn, usage.of_directory(inode.ino))
    if inode.nlink:
        if trash.keeps_links(txn, context) and (has_expired or not scratch.covers(txn, parent)):
            trash.keep(txn, context, inode, row)
    elif is_scratch or not trash.keep(txn, context, inode, row):
        add_orphan(txn, inode)
    return inode


def add_orphan(txn: Txn, inode: Inode) -> None:
    """Record an inode without a name, which is removed once no client has it open."""
    txn.put(keys.orphan(inode.ino), b"")
    counters = load_counters(txn)
    store_counters(txn, msgspec.structs.replace(counters, orphans=counters.orphans + 1))


def adopt_orphan(txn: Txn, inode: Inode) -> None:
    """Remove the record of an orphan that is about to get a name."""
    txn.delete(keys.orphan(inode.ino))
    counters = load_counters(txn)
    store_counters(txn, msgspec.structs.replace(counters, orphans=counters.orphans - 1))
