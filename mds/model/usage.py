"""The usage of directories, users and groups: one row ``V`` each, which every change of an inode keeps exact. Pure.

An inode counts for its owner, for its group, and in its ``parent`` and each directory above that. So a change costs a
row for each level, and so does the move of a directory, which takes its own row's sums along. A row of zeros is not
stored.

The commands of a batch mostly change file after file in a few places. The way up is gone once for each; changes add to
its rows in memory, with the same result.

An inode without a name counts only if it ``is_held``. From cluster version 16 on it then has a row ``h``, by which the
leader finds it after its last close. A removed directory passes nothing on to those above it.

A user or group without a row ``W`` has the **default** quota, which is the row ``W`` of DEFAULT_ID. Id 0 has not. Its
grace periods and its overdraft are in a row ``v``, which is written when one of them begins or ends. That row is void
once another default is set. So setting one walks no accounts: those beyond its soft limit are so since then.
"""

from operator import attrgetter
from typing import Final

import msgspec

from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.mds.messages import DEFAULT_ID, AccountKind, Inode, Quota, Usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.replay import rules_of
from shoalfs.mds.store.txn import ReadTxn, Txn
from shoalfs.mds.store.write_batch import WriteBatch

Sums = tuple[int, int, int]
"""The fields of a Usage, or how they change."""
Shifts = dict[bytes, Sums]
"""How rows ``V`` change, by their keys."""
Attribution = tuple[InodeId, int, int]
"""The parent, owner and group of a file."""

NOTHING: Final = Usage()
ZERO: Final = (0, 0, 0)
_DIRECTORY, _USER, _GROUP = map(int, AccountKind)
_DEFAULTS: Final = {kind: keys.quota_beside(keys.usage(kind, DEFAULT_ID)) for kind in (_USER, _GROUP)}
_EXEMPT: Final = frozenset(keys.usage(kind, 0) for kind in _DEFAULTS)
_files: Final = attrgetter("files")
_TABLE: Final = ord("V")
_UNCHANGED: Final = ((InodeId(0), 0, 0), 0, 0)

counted_fields: Final = attrgetter("used_bytes", "nlink", "parent", "uid", "gid", "is_held", "xattr_bytes", "reserved")
"""The fields of an inode on which usage depends, besides those that never change."""


class _Known(msgspec.Struct):
    """The unsaved rows of all accounts of a place, and the keys of those that have a quota, and a soft one."""

    rows: list[Usage]
    limited: list[bytes]
    soft: list[bytes]


def load(txn: ReadTxn, key: bytes) -> Usage:
    return records.USAGE.load(txn, key) or NOTHING


def quota_of(txn: ReadTxn, key: bytes, used: Usage | None = None) -> Quota | None:
    """The quota of the account whose row ``V`` has this key: its own, or else the default. ``used``: what that row had
    before a change that the quota does not reflect yet."""
    own = _own_quota(txn, key)
    if own is not None or (default := _default_for(txn, key)) is None:
        return own
    found = records.QUOTA.load(txn, keys.default_use_beside(key))
    if found is None or (found.default_ns, found.limits) != (default.default_ns, default.limits):
        found = default
    return brought_up(found, used or load(txn, key), default.default_ns)


def _own_quota(txn: ReadTxn, key: bytes) -> Quota | None:
    return records.QUOTA.load(txn, keys.quota_beside(key))


def _default_for(txn: ReadTxn, key: bytes) -> Quota | None:
    return None if key[1] not in _DEFAULTS or key in _EXEMPT else records.QUOTA.load(txn, _DEFAULTS[key[1]])


def store_state(txn: Txn, key: bytes, quota: Quota) -> None:
    """Store what :func:`quota_of` has returned, with other grace periods or another overdraft."""
    records.QUOTA.store(txn, keys.default_use_beside(key) if quota.default_ns else keys.quota_beside(key), quota)


def has_quotas(txn: ReadTxn) -> bool:
    return records.COUNTERS.require(txn, keys.COUNTERS).quotas > 0


def is_strict(txn: ReadTxn) -> bool:
    """Whether quotas hold against removed files, links and extended attributes: false only in a replay."""
    return rules_of(records.FORMAT.require(txn, keys.FORMAT).cluster_version).strict_quotas


def counts(inode: Inode) -> bool:
    return (inode.nlink > 0 or inode.is_held) and inode.ino != ROOT_INODE


def weight(inode: Inode) -> Sums:
    """What the inode itself adds to its accounts, if it counts."""
    return (inode.counted_bytes, 0, 1) if inode.is_dir else (inode.counted_bytes, 1, 0)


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


def _in_place(before: Inode | None, after: Inode | None) -> tuple[Attribution, int, int] | None:
    """Where a file counts, and by how many bytes and files that changes, if it is only made, written or removed.

    None for all others.
    """
    if before is None or not counts(before):
        if after is None or not counts(after):
            return _UNCHANGED
        return None if after.is_dir else ((after.parent, after.uid, after.gid), after.counted_bytes, 1)
    place = before.parent, before.uid, before.gid
    if after is None or not counts(after):
        return None if before.is_dir else (place, -before.counted_bytes, -1)
    if place != (after.parent, after.uid, after.gid):
        return None
    if not (more_bytes := after.counted_bytes - before.counted_bytes):
        return _UNCHANGED
    return None if after.is_dir else (place, more_bytes, 0)


def keys_of(txn: ReadTxn, place: Attribution) -> list[bytes]:
    """The rows ``V`` in which a file counts."""
    parent, uid, gid = place
    return [*of_owners(uid, gid), *upwards(txn, parent)]


def _shifts(txn: ReadTxn, before: Inode | None, after: Inode | None) -> Shifts:
    gained = _shares(txn, after, 1) if after is not None and counts(after) else {}
    return joined(_shares(txn, before, -1), gained) if before is not None and counts(before) else gained


def limited_shifts(txn: ReadTxn, before: Inode | None, after: Inode | None) -> Shifts:
    """What changes if the record ``before`` becomes ``after``; None: there is no such record. Accounts without a quota
    may be left out."""
    change = _in_place(before, after)
    if change is None:
        return _shifts(txn, before, after)
    if change is _UNCHANGED:
        return {}
    place, size_bytes, files = change
    known = _known(txn).get(place)
    return dict.fromkeys(keys_of(txn, place) if known is None else known.limited, (size_bytes, files, 0))


def _shares(txn: ReadTxn, inode: Inode, sign: int) -> Shifts:
    size_bytes, files, directories = weight(inode)
    sums = (sign * size_bytes, sign * files, sign * directories)
    shares = dict.fromkeys(of_owners(inode.uid, inode.gid), sums)
    if directories:
        below = load(txn, of_directory(inode.ino))
        sums = (sign * (below.size_bytes + size_bytes), sign * below.files, sign * (below.directories + 1))
    return shares | dict.fromkeys(upwards(txn, inode.parent), sums)


def joined(*parts: Shifts) -> Shifts:
    """All of them together, without the rows that stay as they are."""
    total: Shifts = {}
    for part in parts:
        for key, sums in part.items():
            total[key] = added(total.get(key, ZERO), sums)
    return {key: sums for key, sums in total.items() if sums != ZERO}


def added(one: Sums, other: Sums) -> Sums:
    return one[0] + other[0], one[1] + other[1], one[2] + other[2]


def count(txn: Txn, before: Inode | None, after: Inode | None, now_ns: int) -> None:
    """The record ``before`` becomes ``after``. Refuses nothing: `mds/model/quota.py` has decided before."""
    change = _in_place(before, after)
    if change is _UNCHANGED:
        return
    if change is None:
        apply(txn, _shifts(txn, before, after), now_ns)
    else:
        count_files(txn, *change, now_ns)


def count_files(txn: Txn, place: Attribution, size_bytes: int, files: int, now_ns: int) -> None:
    """As :func:`count`: the place has this many more bytes and files."""
    known = (txn.derived[_TABLE].get(place) or _keep(txn, place)) if isinstance(txn, WriteBatch) else None
    if known is not None and (files >= 0 or min(map(_files, known.rows)) > -files):
        for row in known.rows:
            row.size_bytes += size_bytes
            row.files += files
        for key in known.soft:
            new = load(txn, key)
            _bring_up(txn, key, Usage(new.size_bytes - size_bytes, new.files - files, new.directories), now_ns)
        return
    apply(txn, dict.fromkeys(keys_of(txn, place), (size_bytes, files, 0)), now_ns)


def _keep(txn: WriteBatch, place: Attribution) -> _Known | None:
    """Have the rows of this place saved with the batch, and keep them until then. Places share the rows that they have
    in common. None: an account has no file yet."""
    changed = keys_of(txn, place)
    rows = [txn.decoded.get(key) or load(txn, key) for key in changed]
    if min(map(_files, rows)) <= 0:
        return None
    txn.put_in_place(changed, records.USAGE.encode)
    known = txn.derived[_TABLE][place] = _Known(rows, [], [])
    for key in changed if has_quotas(txn) else ():
        if (quota := quota_of(txn, key)) is not None:
            known.limited.append(key)
            if (quota.limits.soft_size_bytes, quota.limits.soft_files) != (None, None):
                known.soft.append(key)
    return known


def _known(txn: ReadTxn) -> dict[Attribution, _Known]:
    return txn.derived[_TABLE] if isinstance(txn, WriteBatch) else {}


def forget(txn: Txn) -> None:
    """Rows ``V``, quotas or the tree are about to change in another way than by :func:`count`."""
    _known(txn).clear()


def apply(txn: Txn, changes: Shifts, now_ns: int) -> None:
    """Change these rows, and the grace periods of their quotas."""
    forget(txn)
    is_limited = has_quotas(txn)
    for key, (size_bytes, files, directories) in changes.items():
        old = records.USAGE.load(txn, key) or NOTHING
        new = Usage(old.size_bytes + size_bytes, old.files + files, old.directories + directories)
        if new.files or new.directories or new.size_bytes:
            records.USAGE.store(txn, key, new)
        else:
            txn.delete(key)
        if is_limited:
            _bring_up(txn, key, old, now_ns)


def _bring_up(txn: Txn, key: bytes, before: Usage, now_ns: int) -> None:
    quota = quota_of(txn, key, before)
    if quota is not None and (now := brought_up(quota, load(txn, key), now_ns)) is not quota:
        store_state(txn, key, now)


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
    forget(txn)
    if txn.delete(keys.quota_beside(key)):
        _count_quotas(txn, -1)


def fall_back(txn: Txn, key: bytes, now_ns: int) -> None:
    """Remove the account's own quota, if it has one. Under a default, its grace periods begin now."""
    had_own = _own_quota(txn, key) is not None
    drop_quota(txn, key)
    if had_own and (default := _default_for(txn, key)) is not None:
        store_state(txn, key, brought_up(default, load(txn, key), now_ns))


def put_quota(txn: Txn, key: bytes, quota: Quota, now_ns: int) -> None:
    """Give the account whose row ``V`` has this key other limits."""
    forget(txn)
    if _own_quota(txn, key) is None:
        _count_quotas(txn, 1)
    records.QUOTA.store(txn, keys.quota_beside(key), brought_up(quota, load(txn, key), now_ns))


def _count_quotas(txn: Txn, more: int) -> None:
    counters = records.COUNTERS.require(txn, keys.COUNTERS)
    records.COUNTERS.store(txn, keys.COUNTERS, msgspec.structs.replace(counters, quotas=counters.quotas + more))


def removed(txn: Txn, inode: Inode, now_ns: int) -> None:
    """The record of an inode without a name is deleted. A directory takes its rows along."""
    count(txn, inode, None, now_ns)
    if inode.counts_until_close:
        txn.delete(keys.held(inode.ino))
    if inode.is_dir:
        txn.delete(of_directory(inode.ino))
        drop_quota(txn, of_directory(inode.ino))
