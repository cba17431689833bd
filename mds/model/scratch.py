"""Scratch directories, whose removed files skip the trash and the mass-deletion limit, and caches among them. Pure.

Only the top of a scratch tree is marked. What counts is where a file is when it loses its last name, so a file or
directory that was moved out is protected like any other. Directories still go to the trash, unlisted, because the
paths of expired files and of earlier removals lead through them.
"""

import errno
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import SCRATCH_RULES_MAX, Inode, ScratchRule, ScratchRules, ScratchStatus
from shoalfs.mds.model import usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn, Txn

_NO_RULES: Final = ScratchRules()


def covers(txn: ReadTxn, directory: InodeId) -> bool:
    """Whether the directory is in a scratch tree."""
    return bool(way_to_top(txn, directory))


def way_to_top(txn: ReadTxn, directory: InodeId) -> list[Inode]:
    """Return the directory and those above it, up to the nearest scratch directory; none if there is none."""
    way: dict[InodeId, Inode] = {}
    while directory not in way and (inode := _find(txn, directory)) is not None:
        way[directory] = inode
        if inode.is_scratch:
            return list(way.values())
        directory = inode.parent
    return []


def _find(txn: ReadTxn, ino: InodeId) -> Inode | None:
    return records.INODE.load(txn, keys.inode(ino)) if 0 < ino <= keys.U64_MAX else None


def load_rules(txn: ReadTxn) -> ScratchRules:
    return records.SCRATCH_RULES.load(txn, keys.SCRATCH_RULES) or _NO_RULES


def rule_of(txn: ReadTxn, directory: InodeId) -> ScratchRule:
    return next((rule for rule in load_rules(txn).rules if rule.ino == directory), ScratchRule(directory))


def is_live(txn: ReadTxn, rule: ScratchRule) -> bool:
    """Whether its directory exists."""
    return (directory := _find(txn, rule.ino)) is not None and directory.nlink > 0


def live_rules(txn: ReadTxn) -> list[ScratchRule]:
    return [rule for rule in load_rules(txn).rules if is_live(txn, rule)]


def put_rule(txn: Txn, rule: ScratchRule) -> None:
    """Replace the rule of its directory, and drop those of removed ones. Raises ENOSPC before it writes."""
    if rule == rule_of(txn, rule.ino):
        return
    rules = [one for one in live_rules(txn) if one.ino != rule.ino] + [rule] * (rule != ScratchRule(rule.ino))
    if len(rules) > SCRATCH_RULES_MAX:
        raise PosixError(errno.ENOSPC, f"at most {SCRATCH_RULES_MAX} directories have an expiry or job quotas")
    records.SCRATCH_RULES.store(txn, keys.SCRATCH_RULES, replace(load_rules(txn), rules=tuple(rules)))


def status_of(txn: ReadTxn, way: list[Inode]) -> ScratchStatus:
    """Return what holds in the first directory of a :func:`way_to_top`."""
    if not way:
        return ScratchStatus()
    rule, times_ns = rule_of(txn, way[-1].ino), [directory.watched_ns for directory in way]
    since_ns = max(times_ns) if all(times_ns) else None
    return ScratchStatus(len(way) - 1, rule.expire_ms, rule.has_job_quotas, since_ns, load_rules(txn).clock)


def arrived_ns(directory: Inode, now_ns: int) -> int:
    """Return ``watched_ns`` for a directory that may come under another expiry now."""
    return directory.watched_ns and now_ns


def cache_bytes(txn: ReadTxn, directory: InodeId) -> int:
    """The size above which the directory's files are evicted; 0: it is no cache."""
    quota = usage.quota_of(txn, usage.of_directory(directory))
    return 0 if quota is None else quota.evict_above_bytes


def used_ns(inode: Inode, now_ns: int) -> int:
    """Return when the file was last read, written or renamed.

    An access time in the future cannot keep it in a cache.
    """
    return inode.atime_ns if inode.ctime_ns < inode.atime_ns <= now_ns else inode.ctime_ns
