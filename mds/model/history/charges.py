"""What users' snapshots are charged with, so that they cannot multiply a quota. Pure.

A snapshot is *charged* with what has been removed or overwritten of its data: to its owner, to the directories with a
quota that its root was in, and to the file's group and directories that have one. A user gets no further snapshot while
the charges of such an account exceed the room that its quota has left. All data in snapshots was charged, or counted
towards a quota, when the last one was taken. So together they hold each quota at most once.

A file is charged when it loses its name, and not when its rows are kept, because the trash would delay that.
"""

import errno
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import AccountKind, Charge, Inode, Snapshot, SnapshotState
from shoalfs.mds.model import quota as quotas
from shoalfs.mds.model import usage
from shoalfs.mds.model.history import kept_rows
from shoalfs.mds.model.history.coverage import History, all_snapshots
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn, Txn

_EXTENT: Final = ord("X")
_CONTENTS: Final = b"ALX"
_ACCOUNTS_MAX: Final = 64  # of one snapshot; its owner is the first


def removed(txn: Txn, history: History, inode: Inode) -> None:
    """The inode is about to lose its last name."""
    for snapshot in history.members(history.of_users & history.covering(txn, inode.ino)):
        stored = kept_rows.seen_by(txn, key := keys.inode(inode.ino), snapshot.generation)
        then = inode if stored is None else records.INODE.decode(key, stored)
        _charge(txn, snapshot, inode, min(inode.counted_bytes, then.counted_bytes), 1)


def replaced(txn: Txn, history: History, key: bytes, mask: int) -> None:
    """The row is about to change for the first time since these snapshots of users, which need it."""
    if key[0] not in _CONTENTS or not (value := txn.get(key)):
        return
    inode = records.INODE.load(txn, keys.inode(InodeId(keys.first_field(key))))
    if inode is not None and inode.nlink:
        size_bytes = records.EXTENT.decode(key, value).length_bytes if key[0] == _EXTENT else len(value)
        for snapshot in history.members(mask):
            _charge(txn, snapshot, inode, size_bytes, 0)


def first(txn: ReadTxn, owner: int, root: InodeId) -> tuple[Charge, ...]:
    """The charges of a new snapshot. Moving its files or its root elsewhere before they are removed evades none."""
    accounts = _of_user(owner), *_limited(txn, usage.upwards(txn, root))
    return tuple(Charge(account, 0, 0, takes_all=True) for account in accounts[:_ACCOUNTS_MAX])


def of_owner(txn: ReadTxn, owner: int) -> list[Snapshot]:
    """A user's snapshots with their present charges, also the removed ones."""
    return [one for one in all_snapshots(txn, containing=_of_user(owner)) if one.owner == owner]


def check_room(txn: ReadTxn, taken: Sequence[Snapshot], owner: int, root: Inode, now_ns: int) -> None:
    """Raise EDQUOT unless this user may have another snapshot, beside those ``taken``, and those of other users."""
    own = [charge.account for snapshot in taken for charge in snapshot.charges]
    for account in dict.fromkeys((_of_user(owner), *own, *_accounts(txn, root.gid, root.ino))):
        if (quota := usage.quota_of(txn, account)) is None:
            continue
        found = () if account == _of_user(owner) else all_snapshots(txn, containing=account)
        others = (one for one in found if one.owner != owner and one.state is not SnapshotState.REMOVED)
        charged = [charge for one in (*taken, *others) for charge in one.charges if charge.account == account]
        used, tree = usage.load(txn, account), usage.load(txn, usage.of_directory(root.ino))
        amounts = (
            (sum(one.size_bytes for one in charged), tree.size_bytes - used.size_bytes),
            (sum(one.files for one in charged), tree.inodes - used.inodes),
        )
        for room, (held, foreign) in zip(quotas.room(txn, account, quota, now_ns), amounts, strict=True):
            if room is not None and held > max(0, room):
                kind = AccountKind(keys.account_of(account)[0]).name.lower()
                text = f"users' snapshots hold more old data than a {kind} quota has room for"
                raise PosixError(errno.EDQUOT, f"{text}: remove one (`shoal snapshot list`), or some files")
            if room is not None and account == _of_user(owner) and held + foreign > max(0, room):
                text = "with the files of others, the directory is larger than your quota"
                raise PosixError(errno.EDQUOT, f"{text}: ask an operator for a snapshot")


def _charge(txn: Txn, snapshot: Snapshot, inode: Inode, size_bytes: int, files: int) -> None:
    stored = records.SNAPSHOT.require(txn, key := keys.snapshot(snapshot.generation))
    charges = {one.account: one for one in stored.charges}
    always = (one.account for one in stored.charges if one.takes_all)
    for account in dict.fromkeys((*always, *_accounts(txn, inode.gid, inode.parent))):
        if account in charges or len(charges) < _ACCOUNTS_MAX:
            old = charges.get(account) or Charge(account, 0, 0)
            total_bytes = min(old.size_bytes + size_bytes, keys.U64_MAX)
            charges[account] = replace(old, size_bytes=total_bytes, files=old.files + files)
    records.SNAPSHOT.store(txn, key, replace(stored, charges=tuple(charges.values())))


def _of_user(uid: int) -> bytes:
    return keys.usage(AccountKind.USER, uid)


def _accounts(txn: ReadTxn, gid: int, directory: InodeId) -> list[bytes]:
    if not usage.has_quotas(txn):
        return []
    return _limited(txn, (keys.usage(AccountKind.GROUP, gid), *usage.upwards(txn, directory)))


def _limited(txn: ReadTxn, accounts: Sequence[bytes]) -> list[bytes]:
    return [account for account in accounts if usage.quota_of(txn, account) is not None]
