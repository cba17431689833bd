"""SET_SCRATCH_RULE, COUNT_TIME, WATCH_INODES, EXPIRE_FILE: let the files of a scratch directory expire.

`mds/messages/scratch.py` has the rules. The leader proposes the last three (`mds/leader/expiry.py`).
"""

import errno
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.limits import COMMAND_ITEMS_MAX
from shoalfs.base.method import Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.model import dentry, quota, scratch, trash
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.step import EARLIER_NS_MAX
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn

_GAPS_MAX: Final = 32
_JITTER_NS: Final = 1_000_000_000  # between the reading of the leader's two clocks; it does not add up
_PROCESSES: Final = (1 << 32) - 1


def set_scratch_rule(txn: Txn, context: Context, request: m.ScratchRule) -> Nothing:
    """With another expiry than before, all ages count from now. Raises EINVAL, ESTALE, ENOTDIR, ENOENT, and ENOSPC if
    there are too many rules."""
    quota.key_of(txn, m.Account(m.AccountKind.DIRECTORY, request.ino))
    if request.expire_ms and not m.EXPIRE_MS_MIN <= request.expire_ms <= m.EXPIRE_MS_MAX:
        raise PosixError(errno.EINVAL, "files expire after a second to ten years")
    directory, before = inodes.load(txn, request.ino), scratch.rule_of(txn, request.ino)
    scratch.put_rule(txn, request)
    is_new = request.expire_ms and not (request.expire_ms == before.expire_ms and directory.watched_ns)
    watched_ns = context.now_ns if is_new else directory.watched_ns
    inodes.store_if_changed(txn, directory, context.now_ns, is_scratch=True, watched_ns=watched_ns)
    return Nothing()


def count_time(txn: Txn, context: Context, request: m.CountTime) -> Nothing:
    """What the log's time has gained beyond ``ran_ms`` becomes a gap. So does the time by which new changes may
    be dated too early."""
    row = scratch.load_rules(txn)
    gaps, lost_ns = list(row.clock.gaps), context.now_ns - row.clock.counted_ns - max(0, request.ran_ms) * 1_000_000
    if lost_ns > _JITTER_NS:
        gaps.append((context.now_ns, lost_ns))
    if request.behind_ms > 0:
        gaps.append((context.now_ns, min(request.behind_ms * 1_000_000, EARLIER_NS_MAX)))
    longest_ns = m.lifetime_ns(max([rule.expire_ms for rule in row.rules], default=0))
    gaps = [gap for gap in gaps if row.clock.age_ns(gap[0]) <= longest_ns]  # files from before the others are due
    while len(gaps) > _GAPS_MAX:
        gaps[:2] = [(gaps[1][0], gaps[0][1] + gaps[1][1])]  # which makes no file older
    records.SCRATCH_RULES.store(txn, keys.SCRATCH_RULES, replace(row, clock=m.ExpiryClock(context.now_ns, (*gaps,))))
    return Nothing()


def watch_inodes(txn: Txn, context: Context, request: m.WatchInodes) -> Nothing:
    """Programs see no change of these inodes. Raises BadMessage."""
    if len(request.inos) > COMMAND_ITEMS_MAX or min(request.inos, default=1) <= 0:
        raise BadMessage(f"at most {COMMAND_ITEMS_MAX} inodes are marked together, with numbers from 1 on")
    for ino in request.inos:
        inode = records.INODE.load(txn, keys.inode(ino))
        if inode is not None and inode.nlink and not inode.watched_ns:
            inodes.store(txn, replace(inode, version=inode.version + 1, watched_ns=context.now_ns))
    return Nothing()


def expire_file(txn: Txn, context: Context, request: m.ExpireFile) -> Nothing:
    """A file with other names keeps its ctime, or each of them would take another period."""
    if (found := _expired(txn, request)) is None:
        return Nothing()
    entry, file, top = found
    inodes.store(txn, dentry.remove(txn, inodes.load(txn, request.parent), request.name, entry, context.now_ns))
    # For a restore, all that has expired in one scratch directory is one removal.
    removal = m.Removal(top % _PROCESSES + 1, m.EXPIRY_PROGRAM, is_command=True, at_ns=context.now_ns, listed_ns=0)
    unlink = m.Unlink(m.ROOT_CREDENTIALS, request.parent, request.name)
    left = inodes.unlinked(txn, context, unlink.who, file, unlink.parent, unlink.name, removal, has_expired=True)
    if left.nlink:
        inodes.store(txn, left := replace(left, ctime_ns=file.ctime_ns), context.now_ns)
    if context.changes is not None:
        context.changes.applied(unlink, (left,))
    return Nothing()


def _expired(txn: ReadTxn, request: m.ExpireFile) -> tuple[records.Dentry, m.Inode, int] | None:
    """Return the name's entry, the file and its scratch directory; None if it has to stay."""
    if not 0 < request.parent <= keys.U64_MAX or not trash.retention_ms(txn):
        return None
    entry = records.DENTRY.load(txn, keys.dentry(request.parent, request.name))
    if entry is None or entry.ino != request.ino:
        return None
    file, way = inodes.load(txn, entry.ino), scratch.way_to_top(txn, request.parent)
    return (entry, file, way[-1].ino) if scratch.status_of(txn, way).left_ns(file) == 0 else None
