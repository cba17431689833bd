"""Reads of usage and quotas. Each takes a few rows, whatever is below a directory. Pure."""

import errno
from collections.abc import Callable
from itertools import islice

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import NAME_BYTES_MAX, STATFS_ABOVE_MAX
from shoalfs.base.snapshot_numbers import original
from shoalfs.mds import messages as m
from shoalfs.mds.messages.insight import USAGES_LISTED_MAX, EntryUsage, ListUsage, UsageListing
from shoalfs.mds.messages.pool_space import Space
from shoalfs.mds.model import inline, permission, quota, usage
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.query import scans
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn


def get_usage(txn: ReadTxn, request: m.GetUsage) -> m.AccountStatus:
    """Return an account's usage and quota. Raises EACCES, and as :func:`~shoalfs.mds.model.quota.key_of`."""
    who, account = request.who, request.account
    key = quota.key_of(txn, account, takes_default=True)
    if account.kind is m.AccountKind.DIRECTORY:
        _check_readable(who, inodes.load(txn, InodeId(account.id)))
    elif not account.is_default:
        is_own = who.uid == account.id if account.kind is m.AccountKind.USER else permission.in_group(who, account.id)
        if not is_own and who.uid != 0:
            raise PosixError(errno.EACCES)
    return m.AccountStatus(account, usage.load(txn, key), usage.quota_of(txn, key))


def as_xattr(txn: ReadTxn, who: m.Credentials, inode: m.Inode) -> bytes:
    """The value of USAGE_XATTR. Raises EACCES."""
    used = m.Usage(*usage.weight(inode))
    if inode.is_dir:
        _check_readable(who, inode)
        quota.check_counted(inode.ino)
        used = usage.load(txn, usage.of_directory(inode.ino))
    return b"size_bytes=%d files=%d directories=%d" % (used.size_bytes, used.files, used.directories)


def _check_readable(who: m.Credentials, directory: m.Inode) -> None:
    """Check that the user may read the directory, even if the mount's kernel has allowed the call.

    Linux checks no permission for attributes in ``system.``.
    """
    permission.check(msgspec.structs.replace(who, is_checked=False), directory, permission.READ)


def list_usage(txn: ReadTxn, request: ListUsage) -> UsageListing:
    """Return a page of a directory's entries with their usage. Raises ESTALE, ENOTDIR, EINVAL."""
    directory = inodes.load(txn, request.ino)
    if not directory.is_dir:
        raise PosixError(errno.ENOTDIR)
    quota.check_counted(directory.ino)
    if not 0 <= request.cookie < keys.U64_MAX:
        raise PosixError(errno.EINVAL)
    first, (_, end) = keys.listing(directory.ino, request.cookie + 1), keys.under(b"E", directory.ino)
    entries, cookie = [], 0
    for key, value in islice(txn.range(first, end), USAGES_LISTED_MAX):
        row = records.LISTING.decode(key, value)
        entry = _entry_usage(txn, row.name, inode := inodes.load(txn, row.ino))
        is_elsewhere = not inode.is_dir and inode.nlink > 1 and inode.parent != directory.ino
        entries.append(msgspec.structs.replace(entry, counts_elsewhere=True) if is_elsewhere else entry)
        if len(entries) == USAGES_LISTED_MAX:
            cookie = keys.second_field(key)
    return UsageListing(_entry_usage(txn, b"", directory), max(0, directory.nlink - 2), tuple(entries), cookie)


def _entry_usage(txn: ReadTxn, name: bytes, inode: m.Inode) -> EntryUsage:
    if not inode.is_dir:
        is_short_link = inode.is_symlink and inode.size_bytes <= NAME_BYTES_MAX
        link = inline.load(txn, inode.ino) if is_short_link else b""
        return EntryUsage(name, inode.ino, False, inode.pool, m.Usage(*usage.weight(inode)), None, inode.mtime_ns, link)
    key = usage.of_directory(inode.ino)
    return EntryUsage(name, inode.ino, True, inode.pool, usage.load(txn, key), usage.quota_of(txn, key))


def list_quotas(txn: ReadTxn, request: m.ListQuotas) -> m.QuotaListing:
    """Leaves out removed directories, which keep their quota as long as they can be restored. Raises EINVAL."""
    first, end = keys.all_of(b"W")
    if (after := request.after) is not None:
        if not 0 <= after.id <= keys.U64_MAX:
            raise PosixError(errno.EINVAL)
        first = keys.quota_beside(keys.usage(after.kind, after.id)) + b"\0"
    items = []
    for key, value in islice(txn.range(first, end), m.QUOTAS_LISTED_MAX):
        kind, number = keys.account_of(key)
        used = usage.load(txn, keys.usage(kind, number))
        items.append(m.AccountStatus(m.Account(m.AccountKind(kind), number), used, records.QUOTA.decode(key, value)))
    after = items[-1].account if len(items) == m.QUOTAS_LISTED_MAX else None
    return m.QuotaListing(tuple(item for item in items if _exists(txn, item.account)), after)


def list_owners(txn: ReadTxn, request: m.ListOwners) -> m.QuotaListing:
    """List users or groups, each with the quota that holds for it. Raises EINVAL."""
    kind = request.kind
    if kind is m.AccountKind.DIRECTORY or not 0 <= request.first_id <= m.DEFAULT_ID:
        raise PosixError(errno.EINVAL)
    first, end = keys.usage(kind, request.first_id), keys.usage(kind, m.DEFAULT_ID)
    tables = txn.range(first, end), txn.range(keys.quota_beside(first), keys.quota_beside(end))
    ids = {keys.account_of(key)[1] for rows in tables for key, _ in islice(rows, m.QUOTAS_LISTED_MAX)}
    items = []
    for number in sorted(ids)[: m.QUOTAS_LISTED_MAX]:
        used = usage.load(txn, key := keys.usage(kind, number))
        items.append(m.AccountStatus(m.Account(kind, number), used, usage.quota_of(txn, key, used)))
    return m.QuotaListing(tuple(items), items[-1].account if len(items) == m.QUOTAS_LISTED_MAX else None)


def _exists(txn: ReadTxn, account: m.Account) -> bool:
    if account.kind is not m.AccountKind.DIRECTORY:
        return True
    inode = records.INODE.load(txn, keys.inode(InodeId(account.id)))
    return inode is not None and inode.nlink > 0


def statfs(
    txn: ReadTxn,
    request: m.StatFs,
    space_of: Callable[[m.Pool], Space],
    files_left: Callable[[int], int],
    now_ns: int,
    *,
    is_store_full: bool = False,
) -> m.FsStat:
    """What statfs(2) says at an inode: the space of its pool and the inodes that the store has room for, within the
    quotas above it. ``files_left`` gets the number of inodes that exist."""
    inos = (original(ino) for ino in (request.ino, *request.above[:STATFS_ABOVE_MAX]) if 0 < ino <= keys.U64_MAX)
    inode = next(filter(None, (records.INODE.load(txn, keys.inode(ino)) for ino in inos)), None)
    pool = None if inode is None else records.POOL.load(txn, keys.pool(inode.pool))
    space = space_of(pool or records.POOL.require(txn, keys.pool(inodes.load(txn, ROOT_INODE).pool)))
    count = scans.counts(txn).inodes
    free_bytes, inodes_free = (0, 0) if is_store_full else (space.available_bytes, files_left(count))
    withheld_bytes = space.unused_bytes - free_bytes
    whole = m.FsStat(space.capacity_bytes, free_bytes, count, inodes_free, withheld_bytes, space.lacks_reports)
    if inode is None or request.only_pool or not usage.has_quotas(txn):
        return whole
    return _within_quotas(txn, inode, whole, now_ns)


def _within_quotas(txn: ReadTxn, inode: m.Inode, whole: m.FsStat, now_ns: int) -> m.FsStat:
    """Size and use are those of the nearest directory with a limit, a hard one if it has both. Free is the least that
    any directory above, or the pool, has left."""
    found, limits_files = whole, False
    for key in reversed(usage.upwards(txn, inode.ino if inode.is_dir else inode.parent)):
        if (limited := usage.quota_of(txn, key)) is None:
            continue
        used, limits = usage.load(txn, key), limited.limits
        room_bytes, room_files = quota.room(txn, key, limited, now_ns)
        size_bytes = limits.soft_size_bytes if limits.size_bytes is None else limits.size_bytes
        files = limits.soft_files if limits.files is None else limits.files
        if size_bytes is not None:
            unused = max(0, size_bytes - max(0, used.size_bytes))
            free = _least(unused, found.free_bytes, room_bytes)
            found = msgspec.structs.replace(
                found, capacity_bytes=size_bytes, free_bytes=free, withheld_bytes=unused - free
            )
        if files is not None:
            taken = min(max(0, used.inodes), files)
            free = _least(files - taken, found.inodes_free, room_files)
            found = msgspec.structs.replace(found, inodes=taken, inodes_free=free)
            limits_files = True
        elif size_bytes is not None and not limits_files:
            found = msgspec.structs.replace(found, inodes=max(0, used.inodes))
    return found


def _least(*amounts: int | None) -> int:
    return max(0, min(amount for amount in amounts if amount is not None))
