"""Decides whether a change fits into the quotas of all accounts that it makes larger. Pure.

A change that makes no account larger is never refused. No writer is exempt, not even root: a commit does not say
who wrote.

**Promised** changes are those that a mount has made under a write lease, and that programs have seen succeed. The
leader recalls the leases of directories before a limit is reached (`mds/leader/quota_leases.py`), and a file has a
credit (`fs/data/reservation.py`). Changes that are in flight are accepted even beyond the limit, as an *overdraft*.
So no promise depends on a recall, on a clock, or on what a leader remembers. The leader puts no bound on the overdraft:
a promised change that it refused would hold up the queue of its mount, with the changes of all other users. Before
cluster version 16 there is one, for each session that has been open since the overdraft began.

The functions that check may write the overdraft. So an operation calls them last before its first write.
"""

import errno
import stat
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CLOSED_BYTES_MAX, LARGE_CREDIT_BYTES_MAX, MIB
from shoalfs.base.snapshot_numbers import is_shown
from shoalfs.mds.messages import FREE_XATTR_BYTES, Account, AccountKind, Inode, Quota
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import reserved, trash, usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context, Quotas
from shoalfs.mds.store.txn import ReadTxn, Txn

# The overdraft limits of one account, for each session, in log entries before cluster version 16.
OVERDRAFT_BYTES: Final = 128 * MIB
OVERDRAFT_FILES: Final = 8_192
OVERDRAFT_WITH_CREDIT_BYTES: Final = 256 * MIB  # with the rule ``credits``; ``large_credits`` adds one

Pair = tuple[Inode | None, Inode | None]
"""An inode as it is, and as it is to be. None: it does not exist."""


def room(txn: ReadTxn, key: bytes, quota: Quota, now_ns: int) -> tuple[int | None, int | None]:
    """How many more bytes and files the account with this row ``V`` may have; negative beyond a limit. None: no limit
    holds now."""
    used, limits = usage.load(txn, key), quota.limits
    graced_ns = now_ns - limits.grace_ms * 1_000_000
    size_bytes = _limit(limits.size_bytes, limits.soft_size_bytes, quota.size_over_ns, graced_ns)
    files = _limit(limits.files, limits.soft_files, quota.files_over_ns, graced_ns)
    return None if size_bytes is None else size_bytes - used.size_bytes, None if files is None else files - used.inodes


def _limit(hard: int | None, soft: int | None, over_ns: int | None, graced_ns: int) -> int | None:
    return soft if over_ns is not None and over_ns <= graced_ns else hard


def applies(txn: ReadTxn, context: Context) -> bool:
    """Whether anything has to be checked."""
    return context.quotas is not Quotas.CHECKED and usage.has_quotas(txn)


def check(txn: Txn, context: Context, *pairs: Pair, is_promised: bool = False) -> None:
    """Raise EDQUOT unless all these changes together fit."""
    if not applies(txn, context):
        return
    parts = [usage.limited_shifts(txn, *pair) for pair in pairs]
    is_promised = is_promised or context.quotas is Quotas.PROMISED
    overdrawn: list[tuple[bytes, Quota]] = []
    for key, quota, what in _beyond(txn, parts[0] if len(parts) == 1 else usage.joined(*parts), context):
        if not is_promised or not _is_within_bound(txn, context, quota):
            raise PosixError(errno.EDQUOT, f"the quota on the {what} of {usage.named(key)} is used up")
        overdrawn.append((key, quota))
    for key, quota in overdrawn:
        usage.store_state(txn, key, quota)


def _is_within_bound(txn: ReadTxn, context: Context, quota: Quota) -> bool:
    if context.rules.strict_quotas:
        return True
    counters = records.COUNTERS.require(txn, keys.COUNTERS)
    sessions, each_bytes = counters.sessions, OVERDRAFT_BYTES
    if context.rules.credits:
        sessions, each_bytes = counters.next_session - 1 - quota.ended_sessions, OVERDRAFT_WITH_CREDIT_BYTES
    if context.rules.large_credits:
        each_bytes += LARGE_CREDIT_BYTES_MAX
    return quota.overdraft_bytes <= sessions * each_bytes and quota.overdraft_files <= sessions * OVERDRAFT_FILES


def _beyond(txn: ReadTxn, changes: usage.Shifts, context: Context) -> list[tuple[bytes, Quota, str]]:
    """The accounts that these changes take beyond a limit, each with the overdraft that it would have, and a word for
    that limit."""
    found = []
    for key, (size_bytes, files, directories) in changes.items():
        quota = usage.quota_of(txn, key)
        if quota is None:
            continue
        room_bytes, room_files = room(txn, key, quota, context.now_ns)
        is_large = room_bytes is not None and size_bytes > max(0, room_bytes)
        if is_large or (room_files is not None and files + directories > max(0, room_files)):
            overdrawn = replace(
                quota,
                overdraft_bytes=_overdraft(quota.overdraft_bytes, size_bytes, room_bytes),
                overdraft_files=_overdraft(quota.overdraft_files, files + directories, room_files),
            )
            is_within = all(left is None or left >= 0 for left in (room_bytes, room_files))
            if context.rules.credits and (is_within or not _has_overdraft(quota)):
                counters = records.COUNTERS.require(txn, keys.COUNTERS)
                overdrawn = replace(overdrawn, ended_sessions=counters.next_session - 1 - counters.sessions)
            found.append((key, overdrawn, "size" if is_large else "files"))
    return found


def _has_overdraft(quota: Quota) -> bool:
    return bool(quota.overdraft_bytes or quota.overdraft_files)


def _overdraft(before: int, more: int, left: int | None) -> int:
    """Return an account's overdraft after a change. It is reset whenever the account is back within its limit."""
    if left is None:
        return 0
    return max(0, more - left) if left >= 0 else before + max(0, more)


def checked(context: Context) -> Context:
    """A context that checks no quotas, for the parts of an operation that was checked as a whole."""
    return replace(context, quotas=Quotas.CHECKED)


def new_file(parent: Inode, uid: int, gid: int) -> Inode:
    """An inode that counts as a new one in ``parent`` would."""
    file = replace(parent, ino=InodeId(0), mode=stat.S_IFREG, nlink=1, uid=uid, gid=gid, parent=parent.ino)
    return replace(file, counts_xattrs=False) if file.counts_xattrs else file


def with_xattrs(context: Context, inode: Inode, xattr_bytes: int) -> Inode:
    """The inode with extended attributes of this size. Large ones count once they grow: so no upgrade has to go through
    all inodes, and no call that makes an attribute smaller is refused."""
    grows = xattr_bytes > max(inode.xattr_bytes, FREE_XATTR_BYTES) and context.rules.strict_quotas
    return replace(inode, xattr_bytes=xattr_bytes, counts_xattrs=inode.counts_xattrs or grows)


def check_bytes(
    txn: Txn, context: Context, inode: Inode, ranges: Sequence[tuple[int, int]], replaced_bytes: Callable[[], int]
) -> Inode:
    """Raise EDQUOT unless these ranges, which lie apart, may be written to the file. ``replaced_bytes`` says how many
    of its current bytes are replaced; it is called only if that matters. Returns the inode to continue with.

    A file without a name is held from its first write on; before cluster version 16, only outside of the trash.
    """
    if not applies(txn, context):
        return inode
    held = inode if inode.nlink else replace(inode, is_held=True)
    after = replace(held, used_bytes=inode.used_bytes + sum(end - start for start, end in ranges))
    if _beyond(txn, usage.limited_shifts(txn, inode, after), context):
        size_bytes = max([inode.size_bytes, *(end for _, end in ranges)])
        after = replace(after, used_bytes=after.used_bytes - replaced_bytes(), size_bytes=size_bytes)
        after = reserved.changed(inode, after, reserved.unwritten_bytes(txn, context.bounds, inode, ranges))
        check(txn, context, (inode, after), is_promised=_may_be_closed(txn, context, after))
    if inode.nlink or context.rules.strict_quotas:
        return held
    return held if trash.row_of(txn, inode.ino) is None else inode


def _may_be_closed(txn: ReadTxn, context: Context, inode: Inode) -> bool:
    """Whether these are the first bytes of a file that the session has created locally, and so few that close(2) may
    have returned without waiting for them."""
    if inode.data_version > 1 or inode.used_bytes > CLOSED_BYTES_MAX:
        return False
    row = records.SESSION.load(txn, keys.session(context.session))
    return row is not None and any(first <= inode.ino < end for first, end in row.inodes)


def check_counted(directory: InodeId) -> None:
    """Raise EOPNOTSUPP for a directory whose usage would seem to be nothing."""
    if is_shown(directory):
        raise PosixError(errno.EOPNOTSUPP, "directories in snapshots have no usage and no quota")


def key_of(txn: ReadTxn, account: Account, *, takes_default: bool = False) -> bytes:
    """The key of the account's row ``V``. Raises EINVAL for an invalid id; for a directory ESTALE, ENOTDIR, and ENOENT
    if it was removed."""
    if account.kind is AccountKind.DIRECTORY:
        check_counted(InodeId(account.id))
        directory = inodes.load(txn, InodeId(account.id))
        if not directory.is_dir or not directory.nlink:
            raise PosixError(errno.ENOENT if directory.is_dir else errno.ENOTDIR)
    elif not inodes.is_id(account.id) and not (takes_default and account.is_default):
        raise PosixError(errno.EINVAL, f"{account.id} is no id of a user or group")
    return keys.usage(account.kind, account.id)
