"""Reads: snapshots of directories, when their schedules are due, and off-site backups. Pure.

The periods of a schedule begin at multiples of its length, counted in UTC from 1970. It is due while the present period
has no snapshot of it. So a new leader needs no memory, and a cluster that was stopped takes one snapshot, not many.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.versions import USER_SNAPSHOTS
from shoalfs.mds import messages as m
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import mirrors, scratch, usage
from shoalfs.mds.model.history.coverage import History, all_snapshots, is_listed, user_rules
from shoalfs.mds.query import reads
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_SECOND_NS: Final = 10**9
_LISTED_MAX: Final = 500
_MISSED_LISTED_MAX: Final = 16
_LATE_S_MAX: Final = 300  # a snapshot counts as missed after so long, or after a whole period


def list_snapshots(txn: ReadTxn, request: m.ListSnapshots) -> m.SnapshotListing:
    """Return a page of the snapshots that are ready. Raises BadMessage."""
    if not 0 <= request.after < keys.U64_MAX:
        raise BadMessage(f"{request.after} is no generation of a snapshot")
    found = all_snapshots(txn, request.after, containing=request.mirror.encode())
    ready = (one for one in found if one.state is m.SnapshotState.READY)
    page = tuple(islice(ready, _LISTED_MAX))
    return m.SnapshotListing(
        page, len(page) < _LISTED_MAX, max(0, inodes.load_counters(txn).held_bytes), user_rules(txn)
    )


def of_user(txn: ReadTxn, history: History, request: m.UserRequest) -> m.UserListing:
    def is_below(snapshot: m.Snapshot) -> bool:
        nearest = next((ino for ino in mirrors.way_up(txn, snapshot.root) if ino in borders), snapshot.top)
        return nearest == request.top or borders == {ROOT_INODE}

    borders = {request.top, *request.outside}
    own = (
        records.SNAPSHOT.require(txn, keys.snapshot(one.generation))  # with its present charges
        for one in history.shown.values()
        if one.owner == request.who.uid and is_below(one)
    )
    return m.UserListing(tuple(replace(one, charges=one.charges[:1]) for one in own), user_rules(txn))


def by_schedule(snapshots: Iterable[m.Snapshot]) -> Mapping[tuple[str, InodeId], list[m.Snapshot]]:
    """Return the snapshots that are ready, by the name and the root of their schedule, the oldest first."""
    found = defaultdict(list)
    for one in filter(is_listed, snapshots):
        found[one.schedule, one.root].append(one)
    return found


def schedules(txn: ReadTxn, now_ns: int, failures: Mapping[str, str]) -> m.ScheduleListing:
    stored = [records.SCHEDULE.decode(*row) for row in txn.range(*keys.all_of(b"y"))]
    taken = by_schedule(all_snapshots(txn) if stored else ())
    found = []
    for one in stored:
        due_ns, period_ns = one.since_ns, one.period_s * _SECOND_NS
        if own := taken.get((one.name, one.root)):
            due_ns = max(due_ns, (own[-1].created_ns // period_ns + 1) * period_ns)
        is_missed = now_ns - due_ns > min(one.period_s, _LATE_S_MAX) * _SECOND_NS
        found.append(m.ScheduleStatus(one, due_ns, is_missed, failures.get(one.name, "")))
    return m.ScheduleListing(tuple(found))


def protection(txn: ReadTxn, history: History, directory: InodeId) -> m.SnapshotProtection:
    """Any user may learn this: it has no names and no paths."""
    holding = [one for one in history.members(history.contents(txn, directory)) if is_listed(one) and not one.mirror]
    found = m.SnapshotProtection(len(holding), max((one.created_ns for one in holding), default=0))
    if scratch.covers(txn, directory):
        return found
    above = set(usage.upwards(txn, directory))
    stored = (records.SCHEDULE.decode(*row) for row in txn.range(*keys.all_of(b"y")))
    period_s, keep = min(
        ((one.period_s, one.keep) for one in stored if usage.of_directory(one.root) in above), default=(0, 0)
    )
    may_take = USER_SNAPSHOTS.is_in(reads.cluster_version(txn)) and user_rules(txn).count > 0
    return replace(found, period_s=period_s, keep=keep, may_take=may_take)


def backups(txn: ReadTxn) -> tuple[m.OffSiteBackup, ...]:
    return tuple(records.OFF_SITE.decode(*row) for row in txn.range(*keys.all_of(b"J")))


def is_overdue(backup: m.OffSiteBackup, now_ns: int) -> bool:
    return 0 < backup.max_age_s * _SECOND_NS < now_ns - backup.snapshot_ns


def status(txn: ReadTxn, now_ns: int, failures: Mapping[str, str]) -> m.SnapshotStatus:
    snapshots = list(all_snapshots(txn))
    ready = list(filter(is_listed, snapshots))
    planned = schedules(txn, now_ns, failures).schedules
    missed = [one for one in planned if one.is_missed]
    return m.SnapshotStatus(
        count=len(ready),
        held_bytes=max(0, inodes.load_counters(txn).held_bytes),
        newest_ns=ready[-1].created_ns if ready else 0,
        removing=sum(one.state is m.SnapshotState.REMOVED for one in snapshots),
        schedules=len(planned),
        missed_count=len(missed),
        missed=tuple(missed[:_MISSED_LISTED_MAX]),
        backups=backups(txn),
        overdue=tuple(one.path for one in backups(txn) if is_overdue(one, now_ns)),
    )
