"""SET_SCHEDULE and NOTE_BACKUP: when the leader takes snapshots, and when the last off-site backup was made."""

import errno
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.method import Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.ops.history.snapshots import check_name, check_root
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn

_NAME_BYTES_MAX: Final = m.SNAPSHOT_NAME_BYTES_MAX - len("-2000-01-01-000000")
_PERIOD_S_MAX: Final = 366 * 86_400


def set_schedule(txn: Txn, context: Context, request: m.Schedule) -> Nothing:
    """The snapshots of a removed schedule stay. Raises EINVAL, EEXIST, EMLINK, and as CREATE_SNAPSHOT for the root."""
    check_name(request.name, _NAME_BYTES_MAX)
    key = keys.schedule(request.name)
    if not request.keep:
        txn.delete(key)
        return Nothing()
    if not 0 < request.keep < m.SNAPSHOTS_MAX or not 0 < request.period_s <= _PERIOD_S_MAX:
        raise PosixError(errno.EINVAL, f"a schedule keeps 1 to {m.SNAPSHOTS_MAX - 1} snapshots, at least one a year")
    check_root(txn, request.root)
    before, path = records.SCHEDULE.load(txn, key), m.recorded_path(request.path)
    if before is None:
        _check_room(txn, b"y", m.SCHEDULES_MAX, "schedules")
    elif before.root != request.root and before.path != path:
        raise PosixError(errno.EEXIST, f"another directory has the schedule {request.name}: choose another --prefix")
    records.SCHEDULE.store(txn, key, replace(request, path=path, since_ns=context.now_ns))
    return Nothing()


def note_backup(txn: Txn, context: Context, request: m.OffSiteBackup) -> Nothing:
    """Record the last off-site backup of a directory, or forget it if there is no time. Raises EINVAL, EMLINK."""
    if not request.path or not 0 <= request.snapshot_ns <= context.now_ns or request.max_age_s < 0:
        raise PosixError(errno.EINVAL, "a backup has a directory, and a time that is not in the future")
    key = keys.off_site(m.recorded_path(request.path))
    if not request.snapshot_ns:
        txn.delete(key)
        return Nothing()
    if txn.get(key) is None:
        _check_room(txn, b"J", m.OFF_SITE_MAX, "directories with backups")
    records.OFF_SITE.store(txn, key, replace(request, path=m.recorded_path(request.path)))
    return Nothing()


def _check_room(txn: ReadTxn, prefix: bytes, count_max: int, what: str) -> None:
    if sum(1 for _ in txn.range(*keys.all_of(prefix))) >= count_max:
        raise PosixError(errno.EMLINK, f"the cluster has {count_max} {what}: remove some")
