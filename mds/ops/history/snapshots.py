"""The life of a snapshot: CREATE_SNAPSHOT, CONFIRM_SNAPSHOT, REMOVE_SNAPSHOT and SWEEP_SNAPSHOT.

Creating and removing one change its record alone, so they take as long for any tree. The leader confirms it when its
chunks are on disk, and sweeps a removed one in bounded steps (`mds/leader/history_service.py`).
"""

import errno
import re
from itertools import chain, islice
from typing import Final

from msgspec.structs import replace

from shoalfs.base import snapshot_numbers as numbers
from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.method import Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import mirrors, scratch, usage
from shoalfs.mds.model.history import charges, recorder, tracking
from shoalfs.mds.model.history.coverage import is_enclosed, load_state
from shoalfs.mds.ops.history.users import check_user
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn

_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.+@-]*")
_TOKEN_BYTES_MAX: Final = 16
# A backup program skips a file by its inode number and times. So the snapshots for the backups of one directory reuse
# one of the last views; no list shows them, so that few clients have to drop their caches. Others take turns.
_TURNS: Final = numbers.VIEWS_MAX - m.SNAPSHOTS_MAX


def create_snapshot(txn: Txn, context: Context, request: m.CreateSnapshot) -> m.Snapshot:
    """Create a pending snapshot.

    Raises EINVAL, EEXIST, ESTALE, ENOTDIR, ENOSPC, EMLINK, and for a user as :func:`check_user`. A pending snapshot of
    the same request is given up.
    """
    check_name(request.name, m.SNAPSHOT_NAME_BYTES_MAX)
    if len(request.token) > _TOKEN_BYTES_MAX or len(request.schedule) > m.SNAPSHOT_NAME_BYTES_MAX:
        raise BadMessage("the token or the schedule of a snapshot is too long")
    name = request.name if request.owner is None else m.user_name(request.name, request.owner)
    history = recorder.recorder_of(txn).history
    living = history.living
    # Read again, because ``kept_bytes`` in a History depends on when this node has built it.
    same = next((_load(txn, one.generation) for one in living if one.name == name), None)
    if same is not None and same.state is m.SnapshotState.READY and request.token and same.token == request.token:
        return same
    if same is not None and (same.state is m.SnapshotState.READY or same.token != request.token):
        raise PosixError(errno.EEXIST, "a snapshot of this name exists: choose another name, or remove it")
    caches = _check_for_mirror(txn, request, living) if request.mirror else ()
    check_root(txn, request.root, may_be_scratch=bool(request.mirror))
    context.check_growth()
    if request.owner is not None:
        check_user(txn, history, request, context.now_ns)
    elif len(living) - history.of_users.bit_count() >= m.SNAPSHOTS_MAX:
        raise PosixError(errno.EMLINK, f"the cluster has {m.SNAPSHOTS_MAX} snapshots: remove some")
    next_ino = inodes.load_counters(txn).next_ino
    if next_ino > numbers.INOS_MAX:
        raise PosixError(errno.EOVERFLOW, "inode numbers above 2^40 cannot be in a snapshot: copy to a new cluster")
    state = load_state(txn)
    view = _free_view(request, state, {one.view for one in living})
    if same is not None:
        _store(txn, replace(same, state=m.SnapshotState.REMOVED))
    turn = state.view if request.is_for_backup else view
    records.HISTORY.store(txn, keys.HISTORY, replace(load_state(txn), generation=state.generation + 1, view=turn))
    made = m.Snapshot(
        state.generation + 1, name, request.root, m.recorded_path(request.path), view, next_ino,
        context.now_ns, schedule=request.schedule, token=request.token, is_for_backup=request.is_for_backup,
        is_enclosed=is_enclosed(txn, request.root), mirror=request.mirror, caches=caches,
        name_index=(history.name_index or state.generation + 1) if request.mirror else 0,
        owner=request.owner, top=request.top,
        charges=() if request.owner is None else charges.first(txn, request.owner, request.root),
    )  # fmt: skip
    return _store(txn, made)


def _check_for_mirror(txn: ReadTxn, request: m.CreateSnapshot, living: list[m.Snapshot]) -> tuple[InodeId, ...]:
    """Return the caches below the root. Raises EINVAL, EMLINK."""
    check_name(request.mirror, m.SNAPSHOT_NAME_BYTES_MAX)
    if any(one.id == request.mirror and request.name not in one.snapshots for one in mirrors.records_of(txn)):
        raise PosixError(errno.ESTALE, "another copier or a takeover has changed the mirror meanwhile")
    is_of_source = any(one.id == request.mirror and not one.is_read_only for one in mirrors.records_of(txn))
    if is_of_source and mirrors.overlaps_copy(txn, request.root, request.mirror):  # it could have half of a pass
        raise PosixError(errno.EBUSY, "the copy of another mirror is at, above or below the source: take that over")
    if sum(one.mirror == request.mirror for one in living) >= m.MIRROR_SNAPSHOTS_MAX:
        raise PosixError(errno.EMLINK, f"the mirror has {m.MIRROR_SNAPSHOTS_MAX} snapshots: remove some")
    above = usage.upwards(txn, request.root)
    if any(scratch.cache_bytes(txn, InodeId(keys.account_of(key)[1])) for key in above):
        raise PosixError(errno.EINVAL, "a cache cannot be mirrored: see `shoal scratch get`")
    kind = m.AccountKind.DIRECTORY
    quotas = txn.range(keys.quota_beside(keys.usage(kind, 0)), keys.quota_beside(keys.usage(kind + 1, 0)))
    caches = (InodeId(keys.account_of(row[0])[1]) for row in quotas if records.QUOTA.decode(*row).evict_above_bytes)
    below = (one for one in caches if any(top in usage.upwards(txn, one) for top in above[:1]))
    return tuple(islice(below, m.CACHES_OMITTED_MAX))


def confirm_snapshot(txn: Txn, context: Context, request: m.ConfirmSnapshot) -> m.Snapshot:
    """Mark a pending snapshot as ready. Raises ENOENT."""
    snapshot = _load(txn, request.generation)
    if snapshot is None or snapshot.state is m.SnapshotState.REMOVED:
        raise PosixError(errno.ENOENT, "the snapshot was removed before it was on disk: create it again")
    return _store(txn, replace(snapshot, state=m.SnapshotState.READY))


def remove_snapshot(txn: Txn, context: Context, request: m.RemoveSnapshot) -> Nothing:
    """Mark a snapshot as removed. This may be repeated, and is never refused for lack of space. Raises EBUSY."""
    snapshot = _load(txn, request.generation)
    if snapshot is not None and snapshot.state is m.SnapshotState.READY and mirrors.needs(txn, snapshot):
        raise PosixError(errno.EBUSY, f"a mirror needs snapshot {snapshot.name}: see `shoal mirror --help`")
    if snapshot is not None and snapshot.state is not m.SnapshotState.REMOVED:
        _store(txn, replace(snapshot, state=m.SnapshotState.REMOVED))
    return Nothing()


def sweep_snapshot(txn: Txn, context: Context, request: m.SweepSnapshot) -> m.Swept:
    """Release some kept rows of a removed snapshot, and its record after the last. Raises EBUSY for another one."""
    snapshot, label = _load(txn, request.generation), request.generation
    if snapshot is None:
        return m.Swept(done=True)
    if snapshot.state is not m.SnapshotState.REMOVED:
        raise PosixError(errno.EBUSY, f"snapshot {snapshot.name} was not removed")
    count, watcher = context.bounds.swept_max, recorder.recorder_of(txn)
    found = [keys.name_of(key) for key, _ in islice(txn.range(*keys.under(b"B", label)), count + 1)]
    for key in found[:count]:
        watcher.release(txn, key, label, context.now_ns)
    is_done = len(found) <= count and tracking.sweep(txn, watcher.history, snapshot, count)
    if is_done:
        txn.delete(keys.snapshot(label))
    return m.Swept(done=is_done)


def check_name(name: str, bytes_max: int) -> None:
    """Names go into paths and mount options. Raises EINVAL."""
    if len(name) > bytes_max or not _NAME.fullmatch(name):
        raise PosixError(
            errno.EINVAL, f"a name has 1 to {bytes_max} letters, digits and _ . + @ -, and begins with none of . + @ -"
        )


def check_root(txn: ReadTxn, ino: InodeId, *, may_be_scratch: bool = False) -> None:
    """Raise ESTALE, ENOTDIR and EINVAL unless the directory can have snapshots."""
    if numbers.is_shown(ino):
        raise PosixError(errno.EINVAL, "the directory is in a snapshot: name one outside of .snapshots")
    root = records.INODE.load(txn, keys.inode(ino)) if 0 < ino <= keys.U64_MAX else None
    if root is None or not root.nlink:
        raise PosixError(errno.ESTALE, "the directory was removed")
    if not root.is_dir:
        raise PosixError(errno.ENOTDIR, "not a directory: name the directory that has the file")
    if not may_be_scratch and scratch.covers(txn, ino):
        raise PosixError(errno.EINVAL, "scratch directories and caches have no snapshots: see `shoal scratch get`")


def _free_view(request: m.CreateSnapshot, state: records.HistoryRow, used: set[int]) -> int:
    if request.is_for_backup:
        first, start, end = _TURNS, _TURNS + request.root % m.SNAPSHOTS_MAX, numbers.VIEWS_MAX
    else:
        first, start, end = 1, state.view + 1, _TURNS
    return next(view for view in chain(range(start, end), range(first, start)) if view not in used)


def _load(txn: ReadTxn, generation: int) -> m.Snapshot | None:
    return records.SNAPSHOT.load(txn, keys.snapshot(generation)) if 0 < generation <= keys.U64_MAX else None


def _store(txn: Txn, snapshot: m.Snapshot) -> m.Snapshot:
    state = load_state(txn)
    records.HISTORY.store(txn, keys.HISTORY, replace(state, changes=state.changes + 1))
    records.SNAPSHOT.store(txn, keys.snapshot(snapshot.generation), snapshot)
    recorder.follow(txn, recorder.recorder_of(txn).history.changed(snapshot))
    return snapshot
