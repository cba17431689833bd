"""The part of the namespace check that concerns usage and quotas. Pure.

The row ``V`` of a directory is compared with the inodes that have it as their parent, and with the rows of its
subdirectories *as they are stored*. So no tree is walked, and memory is that of a range of directories, and of all
users and groups. If each row agrees with those right below it, all are right.

A repair adds the difference to the directory and to all above it. That changes the difference of no other directory,
and neither does any operation, not even the move of a tree. So it stays right while files are written.
"""

from collections.abc import Generator, Iterator
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.mds.check.external_sort import Buckets, Ranges
from shoalfs.mds.check.findings import TICK_ROWS, Findings, NewFile
from shoalfs.mds.messages import AccountKind, Inode
from shoalfs.mds.model import usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_NONE: Final = InodeId(0)
_DIRECTORIES_PER_RANGE = 100_000
_BIAS: Final = 1 << 63  # scratch files take no negative numbers, which a wrong row may have
_UNSOUND: Final = frozenset(
    {
        "damaged-record",
        "dangling-dentry",
        "directory-cycle",
        "directory-with-two-names",
        "inline-and-extents",
        "unreachable-inode",
        "wrong-inode-number",
        "wrong-links",
        "wrong-nlink",
        "wrong-parent",
        "wrong-used-bytes",
    }
)
"""After these findings the sums would be compared with what is known to be wrong: that waits for their repair."""


def check(txn: ReadTxn, new_file: NewFile, findings: Findings) -> Iterator[None]:
    yield from _check_quotas(txn, findings)
    if findings.kinds.isdisjoint(_UNSOUND):
        yield from _check_sums(txn, new_file, findings)


def shares(txn: ReadTxn, findings: Findings) -> Iterator[tuple[bytes, usage.Sums] | None]:
    """For each inode, what it adds to which row ``V``. None: time for a pause."""
    for number, (key, value) in enumerate(findings.rows(txn, *keys.all_of(b"I")), 1):
        inode = findings.decoded(records.INODE, key, value, InodeId(keys.first_field(key)))
        if inode is not None and usage.counts(inode):
            sums = usage.weight(inode)
            for owner in usage.of_owners(inode.uid, inode.gid):
                yield owner, sums
            if inode.is_dir:
                sums = usage.added(sums, stored(txn, usage.of_directory(inode.ino), findings))
            if inode.nlink or _directory(txn, inode.parent, findings) is not None:
                yield usage.of_directory(inode.parent), sums
        if number % TICK_ROWS == 0:
            yield None


def stored(txn: ReadTxn, key: bytes, findings: Findings) -> usage.Sums:
    row = findings.load(records.USAGE, txn, key, _NONE) or usage.NOTHING
    return row.size_bytes, row.files, row.directories


def _directory(txn: ReadTxn, ino: int, findings: Findings) -> Inode | None:
    if not 0 < ino <= keys.U64_MAX:
        return None
    inode = findings.load(records.INODE, txn, keys.inode(InodeId(ino)), InodeId(ino))
    return inode if inode is not None and inode.is_dir else None


def _check_sums(txn: ReadTxn, new_file: NewFile, findings: Findings) -> Iterator[None]:
    ranges = yield from _ranges(txn, findings)
    owners: usage.Shifts = {}
    with new_file() as file:
        buckets = Buckets(file, len(ranges), 4)
        for share in shares(txn, findings):
            if share is None:
                yield
                continue
            key, sums = share
            kind, ino = keys.account_of(key)
            if kind == AccountKind.DIRECTORY:
                buckets.add(ranges.of(ino), (ino, *((one + _BIAS) & keys.U64_MAX for one in sums)))
            else:
                owners[key] = usage.added(owners.get(key, usage.ZERO), sums)
        for at in range(len(ranges)):
            found: usage.Shifts = {}
            for number, (ino, size_bytes, files, directories) in enumerate(buckets.read(at), 1):
                key, sums = usage.of_directory(ino), (size_bytes - _BIAS, files - _BIAS, directories - _BIAS)
                found[key] = usage.added(found.get(key, usage.ZERO), sums)
                if number % TICK_ROWS == 0:
                    yield
            first, end = ranges.bounds(at)
            behind = keys.usage(AccountKind.USER, 0) if end is None else usage.of_directory(end)
            yield from _compare(txn, usage.of_directory(first), behind, found, findings)
    yield from _compare(txn, keys.usage(AccountKind.USER, 0), keys.all_of(b"V")[1], owners, findings)


def _ranges(txn: ReadTxn, findings: Findings) -> Generator[None, None, Ranges]:
    starts: list[int] = []
    rows = findings.rows(txn, usage.of_directory(0), keys.usage(AccountKind.USER, 0), _NONE)
    for number, (key, _) in enumerate(rows):
        if number % _DIRECTORIES_PER_RANGE == 0:
            starts.append(keys.account_of(key)[1])
        if number % TICK_ROWS == TICK_ROWS - 1:
            yield
    return Ranges(starts)


def _compare(txn: ReadTxn, first: bytes, end: bytes, found: usage.Shifts, findings: Findings) -> Iterator[None]:
    """Report each usage row from ``first`` to ``end`` that differs from the sums in ``found``."""
    for number, (key, _) in enumerate(findings.rows(txn, first, end, _NONE), 1):
        found.setdefault(key, usage.ZERO)
        if number % TICK_ROWS == 0:
            yield
    for number, (key, sums) in enumerate(found.items(), 1):
        damaged = findings.damaged
        said = stored(txn, key, findings)
        if said != sums and findings.damaged == damaged:
            text = f"{usage.named(key)} counts {said} bytes, files and directories; there are {sums}"
            findings.add("wrong-usage", _inode_of(key), text, key)
        if number % TICK_ROWS == 0:
            yield


def _check_quotas(txn: ReadTxn, findings: Findings) -> Iterator[None]:
    for number, (key, value) in enumerate(findings.rows(txn, *keys.all_of(b"W"), _NONE), 1):
        quota = findings.decoded(records.QUOTA, key, value, _NONE)
        kind, ino = keys.account_of(key)
        damaged = findings.damaged
        is_stray = kind == AccountKind.DIRECTORY and _directory(txn, ino, findings) is None
        used = findings.load(records.USAGE, txn, keys.usage(kind, ino), _NONE) or usage.NOTHING
        if quota is not None and findings.damaged == damaged:
            if is_stray:
                findings.add("wrong-quota", _NONE, f"{usage.named(key)} has a quota, but does not exist", key)
            elif usage.brought_up(quota, used, 0) is not quota:
                text = f"the grace period of {usage.named(key)} does not fit its usage"
                findings.add("wrong-quota", _inode_of(key), text, key)
        if number % TICK_ROWS == 0:
            yield
    for number, (key, value) in enumerate(findings.rows(txn, *keys.all_of(b"v"), _NONE), 1):
        findings.decoded(records.QUOTA, key, value, _NONE)  # it is fitted to the usage whenever it is read
        if number % TICK_ROWS == 0:
            yield


def _inode_of(key: bytes) -> InodeId:
    kind, number = keys.account_of(key)
    return InodeId(number) if kind == AccountKind.DIRECTORY else _NONE
