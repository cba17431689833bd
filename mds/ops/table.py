"""All operations on the metadata, one row each.

A row has request and reply, who may send it, and the function that applies it. What an operation of clients changes is
declared beside its number, in `mds/messages/operations.py`, because mounts need that, too.
"""

import enum
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from shoalfs.base.method import Message, Nothing
from shoalfs.base.versions import (
    MIRRORS,
    PREALLOCATION,
    USER_SNAPSHOTS,
    Feature,
)
from shoalfs.mds import messages as m
from shoalfs.mds.messages.change_log import FinishWrites, SetChangeLog, TendChangeLog
from shoalfs.mds.messages.grants import ChangeGrants, MarkRealm
from shoalfs.mds.messages.jobs import Limit
from shoalfs.mds.messages.mirrors import Mirror, SetMirror
from shoalfs.mds.messages.space import Reserve, RoomReserved
from shoalfs.mds.ops.access.change_grants import change_grants
from shoalfs.mds.ops.access.mark_realm import mark_realm
from shoalfs.mds.ops.cluster.change_group import change_group, settle_group
from shoalfs.mds.ops.cluster.create_pool import create_pool
from shoalfs.mds.ops.cluster.expect_target import expect_target
from shoalfs.mds.ops.cluster.register_target import register_target
from shoalfs.mds.ops.cluster.remove_target import remove_target
from shoalfs.mds.ops.cluster.set_maintenance import set_upkeep
from shoalfs.mds.ops.cluster.set_pool import remove_pool, set_pool
from shoalfs.mds.ops.cluster.set_target import set_target
from shoalfs.mds.ops.cluster.set_target_state import set_target_state
from shoalfs.mds.ops.data.add_garbage import add_garbage
from shoalfs.mds.ops.data.allocate import allocate, reserve
from shoalfs.mds.ops.data.clone_range import clone_range
from shoalfs.mds.ops.data.commit_extents import commit_extents
from shoalfs.mds.ops.data.commit_inline import commit_inline
from shoalfs.mds.ops.data.discard_chunks import discard_chunks
from shoalfs.mds.ops.data.drop_garbage import drop_garbage
from shoalfs.mds.ops.data.merge_extents import merge_extents
from shoalfs.mds.ops.data.trim import trim
from shoalfs.mds.ops.history.index_names import index_names
from shoalfs.mds.ops.history.schedules import note_backup, set_schedule
from shoalfs.mds.ops.history.snapshots import confirm_snapshot, create_snapshot, remove_snapshot, sweep_snapshot
from shoalfs.mds.ops.history.users import set_user_snapshots
from shoalfs.mds.ops.mirrors import set_mirror
from shoalfs.mds.ops.namespace.apply_repair import apply_repair
from shoalfs.mds.ops.namespace.change_log import finish_writes, set_change_log, tend_change_log
from shoalfs.mds.ops.namespace.create import create
from shoalfs.mds.ops.namespace.date_directory import date_directory
from shoalfs.mds.ops.namespace.evict_file import evict_file
from shoalfs.mds.ops.namespace.link import link
from shoalfs.mds.ops.namespace.mkdir import mkdir
from shoalfs.mds.ops.namespace.mknod import mknod
from shoalfs.mds.ops.namespace.note_reads import note_reads
from shoalfs.mds.ops.namespace.purge_trash import purge_own, purge_trash
from shoalfs.mds.ops.namespace.put_file import put_file
from shoalfs.mds.ops.namespace.reap import reap
from shoalfs.mds.ops.namespace.reap_many import reap_many
from shoalfs.mds.ops.namespace.removexattr import removexattr
from shoalfs.mds.ops.namespace.rename import rename
from shoalfs.mds.ops.namespace.restore_trash import restore_own, restore_trash
from shoalfs.mds.ops.namespace.rmdir import rmdir
from shoalfs.mds.ops.namespace.setattr import setattr_
from shoalfs.mds.ops.namespace.setxattr import setxattr
from shoalfs.mds.ops.namespace.steps import steps
from shoalfs.mds.ops.namespace.symlink import symlink
from shoalfs.mds.ops.namespace.tmpfile import tmpfile
from shoalfs.mds.ops.namespace.unlink import unlink
from shoalfs.mds.ops.quota.count_open import count_open
from shoalfs.mds.ops.quota.expiry import count_time, expire_file, set_scratch_rule, watch_inodes
from shoalfs.mds.ops.quota.remove_quota import remove_quota
from shoalfs.mds.ops.quota.set_job_quota import set_job_quota
from shoalfs.mds.ops.quota.set_limit import set_limit
from shoalfs.mds.ops.quota.set_quota import set_quota
from shoalfs.mds.ops.quota.set_scratch import set_scratch
from shoalfs.mds.ops.session.end_session import end_session
from shoalfs.mds.ops.session.note_silence import note_silence
from shoalfs.mds.ops.session.open_session import open_session
from shoalfs.mds.ops.session.reserve_chunks import reserve_chunks
from shoalfs.mds.ops.session.reserve_inodes import reserve_inodes
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn

CHUNKSERVERS: Final = frozenset({m.CHUNKSERVER})
LEADER_ONLY: Final = frozenset[str]()  # the leader proposes them itself


class Session(enum.Enum):
    """Whether an operation belongs to a session. Outside of a session no outcome is recorded, so a retry applies the
    operation again."""

    ALWAYS = enum.auto()
    NEVER = enum.auto()
    EITHER = enum.auto()  # END_SESSION: within the session that it ends, or outside of any


ALWAYS, NEVER, EITHER = Session


@dataclass(frozen=True, slots=True)
class Row:
    """One operation. ``senders``: the roles of peers that may send it. ``feature``: until it is switched on, the
    operation is as unknown as it is to older nodes."""

    request: type[Message]
    reply: type[Message]
    function: Callable[[Txn, Context, Any], Any]
    senders: frozenset[str]
    session: Session
    feature: Feature | None = None


OPERATIONS: Final[dict[m.Op, Row]] = {
    m.Op.OPEN_SESSION: Row(m.OpenSession, m.SessionOpened, open_session, m.CLIENTS, NEVER),
    m.Op.END_SESSION: Row(m.EndSession, Nothing, end_session, m.CLIENTS, EITHER),
    m.Op.NOTE_SILENCE: Row(m.NoteSilence, Nothing, note_silence, LEADER_ONLY, NEVER),
    m.Op.RESERVE_CHUNKS: Row(m.ReserveChunks, m.ChunksReserved, reserve_chunks, m.CLIENTS, ALWAYS),
    m.Op.RESERVE_INODES: Row(m.ReserveInodes, m.InodesReserved, reserve_inodes, m.CLIENTS, ALWAYS),
    m.Op.CREATE: Row(m.Create, m.Created, create, m.CLIENTS, ALWAYS),
    m.Op.MKNOD: Row(m.Mknod, m.Entry, mknod, m.CLIENTS, ALWAYS),
    m.Op.MKDIR: Row(m.Mkdir, m.Entry, mkdir, m.CLIENTS, ALWAYS),
    m.Op.SYMLINK: Row(m.Symlink, m.Entry, symlink, m.CLIENTS, ALWAYS),
    m.Op.LINK: Row(m.Link, m.Entry, link, m.CLIENTS, ALWAYS),
    m.Op.UNLINK: Row(m.Unlink, m.Unlinked, unlink, m.CLIENTS, ALWAYS),
    m.Op.RMDIR: Row(m.Rmdir, m.Unlinked, rmdir, m.CLIENTS, ALWAYS),
    m.Op.RENAME: Row(m.Rename, m.Renamed, rename, m.CLIENTS, ALWAYS),
    m.Op.SETATTR: Row(m.SetAttr, m.Entry, setattr_, m.CLIENTS, ALWAYS),
    m.Op.DATE_DIRECTORY: Row(m.DateDirectory, Nothing, date_directory, LEADER_ONLY, NEVER),
    m.Op.SETXATTR: Row(m.SetXattr, m.Entry, setxattr, m.CLIENTS, ALWAYS),
    m.Op.REMOVEXATTR: Row(m.RemoveXattr, m.Entry, removexattr, m.CLIENTS, ALWAYS),
    m.Op.TMPFILE: Row(m.Tmpfile, m.Entry, tmpfile, m.CLIENTS, ALWAYS),
    m.Op.STEPS: Row(m.Steps, m.Stepped, steps, m.CLIENTS, ALWAYS),
    m.Op.PUT_FILE: Row(m.PutFile, m.Renamed, put_file, m.CLIENTS, ALWAYS),
    m.Op.NOTE_READS: Row(m.NoteReads, Nothing, note_reads, LEADER_ONLY, NEVER),
    m.Op.COMMIT_INLINE: Row(m.CommitInline, m.Committed, commit_inline, m.CLIENTS, ALWAYS),
    m.Op.COMMIT_EXTENTS: Row(m.CommitExtents, m.Progress, commit_extents, m.CLIENTS, ALWAYS),
    m.Op.ALLOCATE: Row(m.Allocate, m.Progress, allocate, m.CLIENTS, ALWAYS),
    m.Op.RESERVE: Row(Reserve, RoomReserved, reserve, LEADER_ONLY, NEVER, PREALLOCATION),
    m.Op.CLONE_RANGE: Row(m.CloneRange, m.Cloned, clone_range, m.CLIENTS, ALWAYS),
    m.Op.MERGE_EXTENTS: Row(m.MergeExtents, m.Committed, merge_extents, m.CLIENTS, ALWAYS),
    m.Op.DISCARD_CHUNKS: Row(m.DiscardChunks, Nothing, discard_chunks, m.CLIENTS, ALWAYS),
    m.Op.REAP: Row(m.Reap, m.Reaped, reap, LEADER_ONLY, NEVER),
    m.Op.REAP_MANY: Row(m.ReapMany, m.ReapedMany, reap_many, LEADER_ONLY, NEVER),
    m.Op.TRIM: Row(m.Trim, m.Trimmed, trim, LEADER_ONLY, NEVER),
    m.Op.REGISTER_TARGET: Row(m.RegisterTarget, m.TargetRegistered, register_target, CHUNKSERVERS, NEVER),
    m.Op.SET_TARGET_STATE: Row(m.SetTargetState, m.MapChanged, set_target_state, m.OPERATORS, NEVER),
    m.Op.SET_TARGET: Row(m.SetTarget, m.MapChanged, set_target, m.OPERATORS, NEVER),
    m.Op.EXPECT_TARGET: Row(m.ExpectTarget, m.MapChanged, expect_target, m.OPERATORS_AND_CHUNKSERVERS, NEVER),
    m.Op.ADD_GARBAGE: Row(m.ChunkList, Nothing, add_garbage, LEADER_ONLY, NEVER),
    m.Op.DROP_GARBAGE: Row(m.ChunkList, Nothing, drop_garbage, LEADER_ONLY, NEVER),
    m.Op.CHANGE_GROUP: Row(m.ChangeGroup, m.MapChanged, change_group, LEADER_ONLY, NEVER),
    m.Op.SETTLE_GROUP: Row(m.SettleGroup, m.MapChanged, settle_group, LEADER_ONLY, NEVER),
    m.Op.REMOVE_TARGET: Row(m.RemoveTarget, m.MapChanged, remove_target, m.OPERATORS, NEVER),
    m.Op.SET_UPKEEP: Row(m.Upkeep, m.Upkeep, set_upkeep, m.OPERATORS, NEVER),
    m.Op.CREATE_POOL: Row(m.CreatePool, m.PoolChanged, create_pool, m.OPERATORS, NEVER),
    m.Op.SET_POOL: Row(m.SetPool, m.PoolChanged, set_pool, m.OPERATORS, NEVER),
    m.Op.CHANGE_GRANTS: Row(ChangeGrants, Nothing, change_grants, LEADER_ONLY, NEVER),
    m.Op.MARK_REALM: Row(MarkRealm, Nothing, mark_realm, m.OPERATORS, NEVER),
    m.Op.MEND: Row(m.ApplyRepair, Nothing, apply_repair, m.OPERATORS, NEVER),
    m.Op.PURGE_TRASH: Row(m.PurgeTrash, Nothing, purge_trash, m.OPERATORS, NEVER),
    m.Op.PURGE_OWN: Row(m.PurgeOwn, Nothing, purge_own, m.CLIENTS, NEVER),
    m.Op.RESTORE_TRASH: Row(m.RestoreTrash, m.Entry, restore_trash, m.OPERATORS, NEVER),
    m.Op.RESTORE_OWN: Row(m.RestoreOwn, m.Created, restore_own, m.CLIENTS, NEVER),
    m.Op.REMOVE_POOL: Row(m.RemovePool, m.MapChanged, remove_pool, m.OPERATORS, NEVER),
    m.Op.SET_QUOTA: Row(m.SetQuota, Nothing, set_quota, m.OPERATORS, NEVER),
    m.Op.REMOVE_QUOTA: Row(m.RemoveQuota, Nothing, remove_quota, m.OPERATORS, NEVER),
    m.Op.COUNT_OPEN: Row(m.CountOpen, Nothing, count_open, LEADER_ONLY, NEVER),
    m.Op.SET_SCRATCH: Row(m.SetScratch, Nothing, set_scratch, m.OPERATORS, NEVER),
    m.Op.EVICT_FILE: Row(m.EvictFile, Nothing, evict_file, LEADER_ONLY, NEVER),
    m.Op.SET_SCRATCH_RULE: Row(m.ScratchRule, Nothing, set_scratch_rule, m.OPERATORS, NEVER),
    m.Op.SET_JOB_QUOTA: Row(m.SetJobQuota, Nothing, set_job_quota, m.CLIENTS, NEVER),
    m.Op.COUNT_TIME: Row(m.CountTime, Nothing, count_time, LEADER_ONLY, NEVER),
    m.Op.WATCH_INODES: Row(m.WatchInodes, Nothing, watch_inodes, LEADER_ONLY, NEVER),
    m.Op.EXPIRE_FILE: Row(m.ExpireFile, Nothing, expire_file, LEADER_ONLY, NEVER),
    m.Op.CREATE_SNAPSHOT: Row(m.CreateSnapshot, m.Snapshot, create_snapshot, LEADER_ONLY, NEVER),
    m.Op.CONFIRM_SNAPSHOT: Row(m.ConfirmSnapshot, m.Snapshot, confirm_snapshot, LEADER_ONLY, NEVER),
    m.Op.REMOVE_SNAPSHOT: Row(m.RemoveSnapshot, Nothing, remove_snapshot, m.OPERATORS, NEVER),
    m.Op.SWEEP_SNAPSHOT: Row(m.SweepSnapshot, m.Swept, sweep_snapshot, LEADER_ONLY, NEVER),
    m.Op.INDEX_NAMES: Row(m.IndexNames, Nothing, index_names, LEADER_ONLY, NEVER, MIRRORS),
    m.Op.SET_USER_SNAPSHOTS: Row(m.UserRules, Nothing, set_user_snapshots, m.OPERATORS, NEVER, USER_SNAPSHOTS),
    m.Op.SET_SCHEDULE: Row(m.Schedule, Nothing, set_schedule, m.OPERATORS, NEVER),
    m.Op.NOTE_BACKUP: Row(m.OffSiteBackup, Nothing, note_backup, m.OPERATORS, NEVER),
    m.Op.SET_LIMIT: Row(Limit, Nothing, set_limit, m.OPERATORS, NEVER),
    m.Op.SET_CHANGE_LOG: Row(SetChangeLog, Nothing, set_change_log, m.OPERATORS, NEVER),
    m.Op.TEND_CHANGE_LOG: Row(TendChangeLog, Nothing, tend_change_log, LEADER_ONLY, NEVER),
    m.Op.FINISH_WRITES: Row(FinishWrites, Nothing, finish_writes, LEADER_ONLY, NEVER),
    m.Op.SET_MIRROR: Row(SetMirror, Mirror, set_mirror, LEADER_ONLY, NEVER, MIRRORS),
}
