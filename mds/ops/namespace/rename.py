"""RENAME: move a name, replace an existing one, leave a whiteout, or exchange two names, as renameat2(2).

The checks are in the order of Linux (fs/namei.c, vfs_rename), because programs and test suites depend on which error
comes first. A replaced name keeps its place in the listing, so that a program that reads the directory sees it once.

A mount with the write leases applies it locally first: `fs/pending/queue/step_effects.py` must give the same result.
"""

import errno
import stat
from dataclasses import dataclass

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LINK_COUNT_MAX
from shoalfs.mds.messages import Credentials, Inode, Rename, Renamed, RenameFlags
from shoalfs.mds.model import dentry, links, permission, quota, scratch
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import realm
from shoalfs.mds.ops.namespace import make_entry
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.records import Dentry
from shoalfs.mds.store.txn import ReadTxn, Txn

_KNOWN_FLAGS = {
    int(f): f
    for f in (
        RenameFlags.NONE,
        RenameFlags.NOREPLACE,
        RenameFlags.EXCHANGE,
        RenameFlags.WHITEOUT,
        RenameFlags.WHITEOUT | RenameFlags.NOREPLACE,
    )
}


@dataclass(frozen=True, slots=True)
class _Side:
    """One side of a rename: a directory, a name in it, and its entry and inode (None: there is no such name)."""

    parent: Inode
    name: bytes
    entry: Dentry | None
    inode: Inode | None


def rename(txn: Txn, context: Context, request: Rename) -> Renamed:
    """Move or exchange names.

    If both names lead to one inode, nothing changes, as POSIX says; ``other`` is that inode then.
    """
    flags = _check_flags(request.flags)
    if RenameFlags.WHITEOUT in flags:
        if not context.rules.whiteouts:
            raise PosixError(errno.EINVAL)
        inodes.check_credentials(request.who)
    old = _side(txn, request.who, request.parent, request.name)
    no_replace = RenameFlags.NOREPLACE in flags
    new = _side(txn, request.who, request.new_parent, request.new_name, errno.EEXIST if no_replace else errno.EBUSY)
    realm.check_same(old.parent, new.parent)
    if old.entry is None or old.inode is None:
        raise PosixError(errno.ENOENT)
    if new.inode is not None and no_replace:
        raise PosixError(errno.EEXIST)
    if new.inode is None and RenameFlags.EXCHANGE in flags:
        raise PosixError(errno.ENOENT)
    exchange = RenameFlags.EXCHANGE in flags
    _check_ancestors(txn, old, new, exchange=exchange)
    if new.inode is not None and new.inode.ino == old.inode.ino:
        return Renamed(old.inode, new.inode)
    _check_permissions(request.who, old, new, exchange=exchange)
    if not exchange and new.inode is not None and new.inode.is_dir and new.inode.size_bytes:
        raise PosixError(errno.ENOTEMPTY)
    _check_quotas(txn, context, old, new, exchange=exchange)
    if exchange:
        return _exchange(txn, context, old, new)
    whiteout = None
    if RenameFlags.WHITEOUT in flags:
        whiteout = make_entry.make_inode(txn, context, request.who, old.parent, stat.S_IFCHR)
    return _move(txn, context, request.who, old, new, whiteout)


# --- checks -------------------------------------------------------------------------------------------------


def _check_flags(flags: int) -> RenameFlags:
    """Raise EINVAL for flags that are unknown or contradict each other."""
    try:
        known = _KNOWN_FLAGS[flags]
    except KeyError:
        raise PosixError(errno.EINVAL) from None
    return known


def _side(txn: ReadTxn, who: Credentials, parent: InodeId, name: bytes, dots_errno: int = errno.EBUSY) -> _Side:
    directory = dentry.search(txn, who, parent)
    dentry.check_name(name)
    if name in dentry.DOTS:
        raise PosixError(dots_errno)
    entry = dentry.find(txn, directory, name)
    return _Side(directory, name, entry, None if entry is None else inodes.load(txn, entry.ino))


def _check_ancestors(txn: ReadTxn, old: _Side, new: _Side, *, exchange: bool) -> None:
    """Raise if an inode would move below itself, or if a directory would be replaced by something inside it."""
    if old.parent.ino == new.parent.ino:
        return
    if old.inode is not None and old.inode.is_dir and dentry.is_below(txn, new.parent, old.inode.ino):
        raise PosixError(errno.EINVAL)
    if new.inode is not None and new.inode.is_dir and dentry.is_below(txn, old.parent, new.inode.ino):
        raise PosixError(errno.EINVAL if exchange else errno.ENOTEMPTY)


def _check_permissions(who: Credentials, old: _Side, new: _Side, *, exchange: bool) -> None:
    assert old.inode is not None
    dentry.check_remove(who, old.parent, old.inode, directory=old.inode.is_dir)
    if new.inode is None:
        dentry.check_insert(who, new.parent, subdirectory=False)
    else:
        as_directory = new.inode.is_dir if exchange else old.inode.is_dir
        dentry.check_remove(who, new.parent, new.inode, directory=as_directory)
    if old.parent.ino == new.parent.ino:
        return
    # A directory that changes its parent changes its own "..", which needs permission to write to it.
    if old.inode.is_dir:
        permission.check(who, old.inode, permission.WRITE)
    if exchange and new.inode is not None and new.inode.is_dir:
        permission.check(who, new.inode, permission.WRITE)
    gains = old.inode.is_dir - (new.inode is not None and new.inode.is_dir)
    if new.parent.nlink + gains > LINK_COUNT_MAX or (exchange and old.parent.nlink - gains > LINK_COUNT_MAX):
        raise PosixError(errno.EMLINK)


def _check_quotas(txn: Txn, context: Context, old: _Side, new: _Side, *, exchange: bool) -> None:
    """Raise EDQUOT unless what is moved fits, in the place of what it replaces; EXDEV for one of several names."""
    if old.parent.ino == new.parent.ino or not quota.applies(txn, context):
        return
    moved = (old.inode, new.inode) if exchange else (old.inode,)
    if any(inode is not None and inode.nlink > 1 and not inode.is_dir for inode in moved):
        links.check_same_tree(txn, context, old.parent.ino, new.parent.ino)
    pairs = [_moved(txn, old, new)]
    if exchange:
        pairs.append(_moved(txn, new, old))
    elif new.inode is not None and (new.inode.is_dir or new.inode.nlink == 1):
        pairs.append((new.inode, None))
    quota.check(txn, context, *pairs)


def _moved(txn: ReadTxn, source: _Side, target: _Side) -> quota.Pair:
    assert source.inode is not None
    parent = links.parent_after(txn, source.inode, lost=source.parent.ino, gained=target.parent.ino)
    return source.inode, replace(source.inode, parent=parent)


# --- effects ------------------------------------------------------------------------------------------------


def _move(txn: Txn, context: Context, who: Credentials, old: _Side, new: _Side, whiteout: Inode | None) -> Renamed:
    assert old.entry is not None
    assert old.inode is not None
    now_ns = context.now_ns
    moved = _with_parent(txn, old, new, now_ns)
    if whiteout is None:
        source = dentry.remove(txn, old.parent, old.name, old.entry, now_ns)
    else:
        dentry.put_rows(txn, old.parent, old.name, whiteout, old.entry.cookie, with_kind=context.rules.listed_kinds)
        source = inodes.content_changed(old.parent, now_ns, nlink=old.parent.nlink - old.inode.is_dir)
    target = source if new.parent.ino == source.ino else new.parent
    if new.entry is None or new.inode is None:
        replaced = None
        target = dentry.insert(txn, target, new.name, moved, now_ns, with_kind=context.rules.listed_kinds)
    else:
        replaced = inodes.unlinked(txn, context, who, new.inode, new.parent.ino, new.name)
        dentry.put_rows(txn, target, new.name, moved, new.entry.cookie, with_kind=context.rules.listed_kinds)
        nlink = target.nlink + moved.is_dir - replaced.is_dir
        target = inodes.content_changed(target, now_ns, nlink=nlink)
    inodes.store(txn, target)
    if source.ino != target.ino:
        inodes.store(txn, source)
    return Renamed(moved, replaced)


def _exchange(txn: Txn, context: Context, old: _Side, new: _Side) -> Renamed:
    assert old.entry is not None
    assert old.inode is not None
    assert new.entry is not None
    assert new.inode is not None
    now_ns = context.now_ns
    moved = _with_parent(txn, old, new, now_ns)
    other = _with_parent(txn, new, old, now_ns)
    dentry.put_rows(txn, old.parent, old.name, other, old.entry.cookie, with_kind=context.rules.listed_kinds)
    dentry.put_rows(txn, new.parent, new.name, moved, new.entry.cookie, with_kind=context.rules.listed_kinds)
    if old.parent.ino == new.parent.ino:
        inodes.store(txn, inodes.content_changed(old.parent, now_ns))
    else:
        gains = moved.is_dir - other.is_dir
        inodes.store(txn, inodes.content_changed(old.parent, now_ns, nlink=old.parent.nlink - gains))
        inodes.store(txn, inodes.content_changed(new.parent, now_ns, nlink=new.parent.nlink + gains))
    return Renamed(moved, other)


def _with_parent(txn: Txn, source: _Side, target: _Side, now_ns: int) -> Inode:
    """Store the inode of ``source`` after its move to ``target``: its ctime changes, and its parent."""
    assert source.inode is not None
    parent = links.move(txn, source.inode, lost=source.parent.ino, gained=target.parent.ino)
    has_arrived = source.inode.is_dir and parent != source.inode.parent
    watched_ns = scratch.arrived_ns(source.inode, now_ns) if has_arrived else source.inode.watched_ns
    return inodes.store_changed(txn, source.inode, now_ns, parent=parent, watched_ns=watched_ns)
