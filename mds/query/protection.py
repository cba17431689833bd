"""Reads: how current the mirrors are, and what protects a directory. Pure."""

from collections.abc import Iterable
from contextlib import suppress

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.mds import messages as m
from shoalfs.mds.messages.mirrors import Mirror, Role
from shoalfs.mds.messages.protection import Protection
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import mirrors, scratch
from shoalfs.mds.model.history.coverage import History
from shoalfs.mds.model.trash import retention_ms
from shoalfs.mds.query import history, reads, trash
from shoalfs.mds.store.txn import ReadTxn


def of_mirrors(txn: ReadTxn, now_ns: int) -> tuple[m.MirrorStatus, ...]:
    return _statuses(sorted(mirrors.records_of(txn), key=lambda one: one.path), now_ns)


def _statuses(found: Iterable[Mirror], now_ns: int) -> tuple[m.MirrorStatus, ...]:
    """An unfinished takeover counts as late: the copy is neither kept current nor writable."""
    return tuple(
        m.MirrorStatus(
            one.id, one.role.name.lower(), one.is_dataset, one.path, one.peer, one.peer_path, one.moment_ns,
            one.lag_s(now_ns), one.is_late(now_ns) or one.role is Role.TAKING_OVER, one.left_out, one.left_out_count,
            one.failure,
        )
        for one in found
    )  # fmt: skip


def of_directory(txn: ReadTxn, snapshots: History, directory: InodeId, now_ns: int) -> Protection:
    """Raises ESTALE."""
    created_ns, way = inodes.load(txn, directory).btime_ns, mirrors.way_up(txn, directory)
    is_scratch = scratch.covers(txn, directory)
    has_trash = not is_scratch and not mirrors.is_read_only(txn, directory)  # passes skip the trash
    backup = None if is_scratch else _newest_backup(txn, way)
    current = (one for one in mirrors.covering(txn, directory) if one.role in (Role.SOURCE, Role.COPY))
    return Protection(
        now_ns,
        created_ns,
        is_scratch,
        is_cache=any(scratch.cache_bytes(txn, one) for one in way),
        snapshots=history.protection(txn, snapshots, directory),
        trash_ms=retention_ms(txn) if has_trash else 0,
        is_trash_cut_short=has_trash and bool(trash.reach(txn, now_ns).purged_ns),
        backup_ns=backup.snapshot_ns if backup else 0,
        is_backup_overdue=backup is not None and history.is_overdue(backup, now_ns),
        mirrors=_statuses(current, now_ns),
    )


def _newest_backup(txn: ReadTxn, way: list[InodeId]) -> m.OffSiteBackup | None:
    """A backup is recorded by its path, so it counts for the directory that is there now."""
    for backup in sorted(history.backups(txn), key=lambda one: -one.snapshot_ns):
        with suppress(PosixError):  # nothing is there any more
            if reads.resolve(txn, m.ResolvePath(backup.path)).inode.ino in way:
                return backup
    return None
