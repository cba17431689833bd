"""The usage of directories, users and groups: one row ``V`` each, which every change of an inode keeps exact. Pure.

An inode counts for its owner, for its group, and in its ``parent`` and each directory above that. So a change costs a
row for each level, and so does the move of a directory, which takes its own row's sums along. A row of zeros is not
stored.

An inode without a name counts only if it ``is_held``. A removed directory passes nothing on to those above it.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from shoalfs.mds.messages import AccountKind, Inode, Quota, Usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn, Txn
from shoalfs.transport.base.ids import ROOT_INODE, InodeId

Sums = tuple[int, int, int]
"""The fields of a Usage, or how they change."""
Shifts = dict[bytes, Sums]
"""How rows ``V`` change, by their keys."""

NOTHING: Final = Usage()
ZERO: Final = (0, 0, 0)
_DIRECTORY, _USER, _GROUP = map(int, AccountKind)


def load(txn: ReadTxn, key: bytes) -> Usage:
    return records.USAGE.load(txn, key) or NOTHING


def quota_of(txn: ReadTxn, key: bytes) -> Quota | None:
    """The quota of the account whose row ``V`` has this key."""
    return records.QUOTA.load(txn, keys.quota_beside(key))


def has_quotas(txn: ReadTxn) -> bool:
    return records.COUNTERS.require(txn, keys.COUNTERS).quotas > 0


def counts(inode: Inode) -> bool:
    return (inode.nlink > 0 or inode.is_held) and inode.ino != ROOT_INODE


def weight(inode: Inode) -> Sums:
    """What the inode itself adds to its accounts, if it counts."""
    return (0, 0, 1) if inode.is_dir else (inode.used_bytes, 1, 0)


def of_owners(uid: int, gid: int) -> tuple[bytes, bytes]:
    return keys.usage(_USER, uid), keys.usage(_GROUP, gid)


def of_directory(ino: int) -> bytes:
    return keys.usage(_DIRECTORY, ino)


def named(key: bytes) -> str:
    """The account of a row ``V`` or ``W``, for people."""
    kind, number = keys.account_of(key)
    return f"{AccountKind(kind).name.lower()} {number}"


def upwards(txn: ReadTxn, ino: InodeId) -> list[bytes]:
    """The keys of the directory and of those above it, the nearest first. In a damaged tree: as far as the way goes."""
    found: dict[bytes, None] = {}
    while 0 < ino <= keys.U64_MAX:
        key = keys.usage(_DIRECTORY, ino)
        if ino == ROOT_INODE:
            return [*found, key]
        directory = records.INODE.load(txn, keys.inode(ino))
        if directory is None or not directory.is_dir or key in found:
            break
        found[key] = None
        if not directory.nlink:
            break
        ino = directory.parent
    return list(found)


def shifts(txn: ReadTxn, before: Inode | None, after: Inode | None) -> Shifts:
    """What changes if the record ``before`` becomes ``after``. None: there is no such record."""
    if before is not None and not counts(before):
        before = None
    if after is not None and not counts(after):
        after = None
    if before is None or after is None:
        inode, sign = (after, 1) if before is None else (before, -1)
        return {} if inode is None else dict(_shares(txn, inode, sign))
    if before.parent == after.parent and before.uid == after.uid and before.gid == after.gid:
        more_bytes = after.used_bytes - before.used_bytes
        if not more_bytes or after.is_dir:
            return {}
        return dict.fromkeys((*of_owners(after.uid, after.gid), *upwards(txn, after.parent)), (more_bytes, 0, 0))
    return joined(dict(_shares(txn, before, -1)), dict(_shares(txn, after, 1)))


def _shares(txn: ReadTxn, inode: Inode, sign: int) -> Iterator[tuple[bytes, Sums]]:
    size_bytes, files, directories = weight(inode)
    sums = (sign * size_bytes, sign * files, sign * directories)
    for key in of_owners(inode.uid, inode.gid):
        yield key, sums
    if directories:
        below = load(txn, of_directory(inode.ino))
        sums = (sign * below.size_bytes, sign * below.files, sign * (below.directories + 1))
    for key in upwards(txn, inode.parent):
        yield key, sums


def joined(*parts: Shifts) -> Shifts:
    """All of them together, without the rows that stay as they are."""
    total: Shifts = {}
    for part in parts:
        for key, sums in part.items():
            total[key] = added(total.get(key, ZERO), sums)
    return {key: sums for key, sums in total.items() if sums != ZERO}


def added(one: Sums, other: Sums) -> Sums:
    return one[0] + other[0], one[1] + other[1], one[2] + other[2]


def apply(txn: Txn, changes: Shifts, now_ns: int) -> None:
    """Change the rows. Refuses nothing: `mds/model/quota.py` has decided before."""
    if not changes:
        return
    is_limited = has_quotas(txn)
    for key, (size_bytes, files, directories) in changes.items():
        old = records.USAGE.load(txn, key) or NOTHING
        new = Usage(old.size_bytes + size_bytes, old.files + files, old.directories + directories)
        if new.files or new.directories or new.size_bytes:
            records.USAGE.store(txn, key, new)
        else:
            txn.delete(key)
        if is_limited and (quota := quota_of(txn, key)) is not None:
            now = brought_up(quota, new, now_ns)
            if now is not quota:
                records.QUOTA.store(txn, keys.quota_beside(key), now)


def brought_up(quota: Quota, usage: Usage, now_ns: int) -> Quota:
    """The quota at this usage, at which a grace period may begin or end. The same object if nothing changes."""
    size_ns = _over_since(usage.size_bytes, quota.limits.soft_size_bytes, quota.size_over_ns, now_ns)
    files_ns = _over_since(usage.inodes, quota.limits.soft_files, quota.files_over_ns, now_ns)
    if size_ns == quota.size_over_ns and files_ns == quota.files_over_ns:
        return quota
    return msgspec.structs.replace(quota, size_over_ns=size_ns, files_over_ns=files_ns)


def _over_since(used: int, soft: int | None, over_ns: int | None, now_ns: int) -> int | None:
    if soft is None or used <= soft:
        return None
    return now_ns if over_ns is None else over_ns


def drop_quota(txn: Txn, key: bytes) -> None:
    """The account whose row ``V`` has this key need not have one."""
    if txn.delete(keys.quota_beside(key)):
        count_quotas(txn, -1)


def count_quotas(txn: Txn, more: int) -> None:
    counters = records.COUNTERS.require(txn, keys.COUNTERS)
    records.COUNTERS.store(txn, keys.COUNTERS, msgspec.structs.replace(counters, quotas=counters.quotas + more))


def removed(txn: Txn, inode: Inode, now_ns: int) -> None:
    """The record of an inode without a name is deleted. A directory takes its rows along."""
    apply(txn, shifts(txn, inode, None), now_ns)
    if inode.is_dir:
        txn.delete(of_directory(inode.ino))
        drop_quota(txn, of_directory(inode.ino))
