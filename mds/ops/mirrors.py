"""SET_MIRROR: store or remove the record of a mirror, and remove the snapshots that it no longer needs."""

import errno

import msgspec
from msgspec.structs import replace

from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.ids import SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.messages.mirrors import MARKS_MAX, MIRROR_BYTES_MAX, MIRRORS_MAX, Mirror, Role, SetMirror
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import mirrors, quota, usage
from shoalfs.mds.model.history.recorder import recorder_of
from shoalfs.mds.ops.history.snapshots import check_name, remove_snapshot
from shoalfs.mds.ops.quota.set_scratch import set_scratch
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn


def set_mirror(txn: Txn, context: Context, request: SetMirror) -> Mirror:
    """Returns the stored record. Raises ESTALE if another has changed it, EBUSY while another copier has the copy,
    EPERM after a takeover, EDQUOT, and for a new copy ENOTEMPTY, EINVAL and EMLINK."""
    new = request.mirror
    check_name(new.id, m.SNAPSHOT_NAME_BYTES_MAX)
    if len(msgspec.msgpack.encode(new)) > MIRROR_BYTES_MAX or len(request.marks) > MARKS_MAX:
        raise BadMessage(f"the record of a mirror has at most {MIRROR_BYTES_MAX} bytes, and {MARKS_MAX} marks")
    old = next((one for one in mirrors.records_of(txn) if one.id == new.id), None)
    others = tuple(one for one in mirrors.records_of(txn) if one is not old)
    if old is not None and not request.forgets and old == _completed(txn, new, old, 0):
        return old
    if new.epoch != (old.epoch if old else 0) + 1 and not (request.forgets and old is None):
        raise PosixError(errno.ESTALE, "another copier or a takeover has changed the mirror meanwhile")
    if not request.forgets:
        _check(txn, old, new := _completed(txn, new, old, context.now_ns), others)
    if request.growth is not None:
        _check_room(txn, new, request.growth, context.now_ns)
    records.MIRRORS.store(txn, keys.MIRRORS, mirrors.with_records(txn, others if request.forgets else (*others, new)))
    for snapshot in recorder_of(txn).history.living:
        if snapshot.mirror == new.id and (request.forgets or snapshot.name not in new.snapshots):
            remove_snapshot(txn, context, m.RemoveSnapshot(snapshot.generation))
    for mark in request.marks:
        if new.root in mirrors.way_up(txn, mark.ino):
            try:
                set_scratch(txn, context, mark)
            except PosixError:  # a directory with files cannot become a cache, so it is only scratch
                set_scratch(txn, context, replace(mark, evict_above_bytes=0))
    return new


def _completed(txn: ReadTxn, new: Mirror, old: Mirror | None, now_ns: int) -> Mirror:
    """With the fields that the leader sets."""
    if old is not None and old.role is new.role:
        since_ns, taken = old.since_ns, old.taken
    else:
        used = usage.load(txn, usage.of_directory(new.root)) if new.role is Role.TAKEN_OVER else m.Usage()
        since_ns, taken = now_ns, (used.size_bytes, used.inodes)
    arrived_ns = old.arrived_ns if old is not None and old.moment_ns == new.moment_ns else new.moment_ns and now_ns
    return replace(new, since_ns=since_ns, arrived_ns=arrived_ns, taken=taken)


def _check_room(txn: ReadTxn, copy: Mirror, growth: m.Usage, now_ns: int) -> None:
    """Only the quotas on the whole copy limit a pass, and only its result. No user can make room in a copy, and what
    one of them has too much must not cost all others their second site."""
    for key in usage.upwards(txn, copy.root):
        if (limited := usage.quota_of(txn, key)) is not None:
            wanted = (growth.size_bytes, "bytes"), (growth.inodes, "files")
            for room, (more, unit) in zip(quota.room(txn, key, limited, now_ns), wanted, strict=True):
                if room is not None and more > max(0, room):
                    text = f"the pass needs {more - room} {unit} more than the quota of {usage.named(key)} allows"
                    raise PosixError(errno.EDQUOT, f"{text}: raise that, or remove files from the source")


def _check(txn: ReadTxn, old: Mirror | None, new: Mirror, others: tuple[Mirror, ...]) -> None:
    if old is None and len(others) >= MIRRORS_MAX:
        raise PosixError(errno.EMLINK, f"the cluster has {MIRRORS_MAX} mirrors: see `shoal mirror forget --help`")
    if old is not None and not new.is_dataset and (old.root, old.is_dataset) != (new.root, False):
        raise BadMessage("a mirror keeps its directory")
    if not new.is_read_only:
        return
    if old is not None and old.role is not Role.COPY and new.role is Role.COPY and new.term <= old.term:
        raise PosixError(errno.EPERM, "the directory has taken over, or is the mirror's source")
    if not _is_copier(txn, new.writer):
        raise PosixError(errno.ESTALE, "the copier's session has ended, or is from before the upgrade")
    if old is not None and old.is_read_only:
        if new.role is Role.COPY and new.writer != old.writer and _is_copier(txn, old.writer):
            raise PosixError(errno.EBUSY, f"another copier has the copy, in session {old.writer}")
        return
    root = inodes.load(txn, new.root)
    if not (root.is_dir and root.nlink and root.parent != root.ino) or (root.in_cache and old is None):
        raise PosixError(errno.EINVAL, "a copy is a directory below the root, and outside of caches")
    if mirrors.overlaps_copy(txn, new.root, new.id):
        raise PosixError(errno.EINVAL, "the copy of another mirror is at, above or below it: see `shoal mirror list`")
    if old is None and root.size_bytes:
        raise PosixError(errno.ENOTEMPTY, "a copy starts as a new or empty directory")


def _is_copier(txn: ReadTxn, session: SessionId) -> bool:
    row = records.SESSION.load(txn, keys.session(session)) if 0 < session <= keys.U64_MAX else None
    return row is not None and row.is_copier
