"""All operations on the metadata, one row each.

A row has request and reply, who may send it, the function that applies it, and what it changes in clients' caches. The
state machine, the leader's service, the leases and the documentation use it.
"""

import enum
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from shoalfs.base.method import Message, Nothing
from shoalfs.base.versions import Feature
from shoalfs.mds.messages import (
    CHUNKSERVER,
    CLIENTS,
    OPERATORS,
    Allocate,
    ApplyRepair,
    ChangeGroup,
    ChunkList,
    ChunksReserved,
    Cloned,
    CloneRange,
    CommitExtents,
    CommitInline,
    Committed,
    CountOpen,
    Create,
    Created,
    CreatePool,
    DiscardChunks,
    EndSession,
    Entry,
    InodesReserved,
    Link,
    MapChanged,
    MergeExtents,
    Mkdir,
    Mknod,
    NoteReads,
    Op,
    OpenSession,
    PoolChanged,
    PurgeTrash,
    Reap,
    Reaped,
    RegisterTarget,
    RemovePool,
    RemoveQuota,
    RemoveTarget,
    RemoveXattr,
    Rename,
    Renamed,
    ReserveChunks,
    ReserveInodes,
    RestoreTrash,
    Rmdir,
    SessionOpened,
    SetAttr,
    SetPool,
    SetQuota,
    SetTarget,
    SetTargetState,
    SettleGroup,
    SetXattr,
    Stepped,
    Steps,
    Symlink,
    TargetRegistered,
    Tmpfile,
    Trim,
    Trimmed,
    Unlink,
    Unlinked,
    Upkeep,
)
from shoalfs.mds.messages.grants import ChangeGrants, MarkRealm
from shoalfs.mds.ops import write_set
from shoalfs.mds.ops.access.change_grants import change_grants
from shoalfs.mds.ops.access.mark_realm import mark_realm
from shoalfs.mds.ops.cluster.change_group import change_group, settle_group
from shoalfs.mds.ops.cluster.create_pool import create_pool
from shoalfs.mds.ops.cluster.register_target import register_target
from shoalfs.mds.ops.cluster.remove_target import remove_target
from shoalfs.mds.ops.cluster.set_maintenance import set_upkeep
from shoalfs.mds.ops.cluster.set_pool import remove_pool, set_pool
from shoalfs.mds.ops.cluster.set_target import set_target
from shoalfs.mds.ops.cluster.set_target_state import set_target_state
from shoalfs.mds.ops.data.add_garbage import add_garbage
from shoalfs.mds.ops.data.allocate import allocate
from shoalfs.mds.ops.data.clone_range import clone_range
from shoalfs.mds.ops.data.commit_extents import commit_extents
from shoalfs.mds.ops.data.commit_inline import commit_inline
from shoalfs.mds.ops.data.discard_chunks import discard_chunks
from shoalfs.mds.ops.data.drop_garbage import drop_garbage
from shoalfs.mds.ops.data.merge_extents import merge_extents
from shoalfs.mds.ops.data.trim import trim
from shoalfs.mds.ops.namespace.apply_repair import apply_repair
from shoalfs.mds.ops.namespace.create import create
from shoalfs.mds.ops.namespace.link import link
from shoalfs.mds.ops.namespace.mkdir import mkdir
from shoalfs.mds.ops.namespace.mknod import mknod
from shoalfs.mds.ops.namespace.note_reads import note_reads
from shoalfs.mds.ops.namespace.purge_trash import purge_trash
from shoalfs.mds.ops.namespace.reap import reap
from shoalfs.mds.ops.namespace.removexattr import removexattr
from shoalfs.mds.ops.namespace.rename import rename
from shoalfs.mds.ops.namespace.restore_trash import restore_trash
from shoalfs.mds.ops.namespace.rmdir import rmdir
from shoalfs.mds.ops.namespace.setattr import setattr_
from shoalfs.mds.ops.namespace.setxattr import setxattr
from shoalfs.mds.ops.namespace.steps import steps
from shoalfs.mds.ops.namespace.symlink import symlink
from shoalfs.mds.ops.namespace.tmpfile import tmpfile
from shoalfs.mds.ops.namespace.unlink import unlink
from shoalfs.mds.ops.quota.count_open import count_open
from shoalfs.mds.ops.quota.remove_quota import remove_quota
from shoalfs.mds.ops.quota.set_quota import set_quota
from shoalfs.mds.ops.session.end_session import end_session
from shoalfs.mds.ops.session.open_session import open_session
from shoalfs.mds.ops.session.reserve_chunks import reserve_chunks
from shoalfs.mds.ops.session.reserve_inodes import reserve_inodes
from shoalfs.mds.ops.write_set import WriteSet
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import ReadTxn, Txn

CHUNKSERVERS: Final = frozenset({CHUNKSERVER})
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
    """One operation. ``senders``: the roles of peers that may send it. ``touches`` adds what it will change to a write
    set. ``feature``: until it is switched on, the operation is as unknown as it is to older nodes."""

    request: type[Message]
    reply: type[Message]
    function: Callable[[Txn, Context, Any], Any]
    senders: frozenset[str]
    session: Session
    touches: Callable[[ReadTxn, Any, WriteSet], None]
    feature: Feature | None = None


OPERATIONS: Final[dict[Op, Row]] = {
    Op.OPEN_SESSION: Row(OpenSession, SessionOpened, open_session, CLIENTS, NEVER, write_set.nothing),
    Op.END_SESSION: Row(EndSession, Nothing, end_session, CLIENTS, EITHER, write_set.nothing),
    Op.RESERVE_CHUNKS: Row(ReserveChunks, ChunksReserved, reserve_chunks, CLIENTS, ALWAYS, write_set.nothing),
    Op.RESERVE_INODES: Row(ReserveInodes, InodesReserved, reserve_inodes, CLIENTS, ALWAYS, write_set.nothing),
    Op.CREATE: Row(Create, Created, create, CLIENTS, ALWAYS, write_set.create),
    Op.MKNOD: Row(Mknod, Entry, mknod, CLIENTS, ALWAYS, write_set.make),
    Op.MKDIR: Row(Mkdir, Entry, mkdir, CLIENTS, ALWAYS, write_set.make),
    Op.SYMLINK: Row(Symlink, Entry, symlink, CLIENTS, ALWAYS, write_set.make),
    Op.LINK: Row(Link, Entry, link, CLIENTS, ALWAYS, write_set.link),
    Op.UNLINK: Row(Unlink, Unlinked, unlink, CLIENTS, ALWAYS, write_set.remove),
    Op.RMDIR: Row(Rmdir, Unlinked, rmdir, CLIENTS, ALWAYS, write_set.remove),
    Op.RENAME: Row(Rename, Renamed, rename, CLIENTS, ALWAYS, write_set.rename),
    Op.SETATTR: Row(SetAttr, Entry, setattr_, CLIENTS, ALWAYS, write_set.inode),
    Op.SETXATTR: Row(SetXattr, Entry, setxattr, CLIENTS, ALWAYS, write_set.inode),
    Op.REMOVEXATTR: Row(RemoveXattr, Entry, removexattr, CLIENTS, ALWAYS, write_set.inode),
    Op.TMPFILE: Row(Tmpfile, Entry, tmpfile, CLIENTS, ALWAYS, write_set.nothing),
    Op.STEPS: Row(Steps, Stepped, steps, CLIENTS, ALWAYS, write_set.steps),
    Op.NOTE_READS: Row(NoteReads, Nothing, note_reads, LEADER_ONLY, NEVER, write_set.nothing),
    Op.COMMIT_INLINE: Row(CommitInline, Committed, commit_inline, CLIENTS, ALWAYS, write_set.inode),
    Op.COMMIT_EXTENTS: Row(CommitExtents, Committed, commit_extents, CLIENTS, ALWAYS, write_set.inode),
    Op.ALLOCATE: Row(Allocate, Committed, allocate, CLIENTS, ALWAYS, write_set.inode),
    Op.CLONE_RANGE: Row(CloneRange, Cloned, clone_range, CLIENTS, ALWAYS, write_set.inode),
    Op.MERGE_EXTENTS: Row(MergeExtents, Committed, merge_extents, CLIENTS, ALWAYS, write_set.nothing),
    Op.DISCARD_CHUNKS: Row(DiscardChunks, Nothing, discard_chunks, CLIENTS, ALWAYS, write_set.nothing),
    Op.REAP: Row(Reap, Reaped, reap, LEADER_ONLY, NEVER, write_set.nothing),
    Op.TRIM: Row(Trim, Trimmed, trim, LEADER_ONLY, NEVER, write_set.nothing),
    Op.REGISTER_TARGET: Row(RegisterTarget, TargetRegistered, register_target, CHUNKSERVERS, NEVER, write_set.nothing),
    Op.SET_TARGET_STATE: Row(SetTargetState, MapChanged, set_target_state, OPERATORS, NEVER, write_set.nothing),
    Op.SET_TARGET: Row(SetTarget, MapChanged, set_target, OPERATORS, NEVER, write_set.nothing),
    Op.ADD_GARBAGE: Row(ChunkList, Nothing, add_garbage, LEADER_ONLY, NEVER, write_set.nothing),
    Op.DROP_GARBAGE: Row(ChunkList, Nothing, drop_garbage, LEADER_ONLY, NEVER, write_set.nothing),
    Op.CHANGE_GROUP: Row(ChangeGroup, MapChanged, change_group, LEADER_ONLY, NEVER, write_set.nothing),
    Op.SETTLE_GROUP: Row(SettleGroup, MapChanged, settle_group, LEADER_ONLY, NEVER, write_set.nothing),
    Op.REMOVE_TARGET: Row(RemoveTarget, MapChanged, remove_target, OPERATORS, NEVER, write_set.nothing),
    Op.SET_UPKEEP: Row(Upkeep, Upkeep, set_upkeep, OPERATORS, NEVER, write_set.nothing),
    Op.CREATE_POOL: Row(CreatePool, PoolChanged, create_pool, OPERATORS, NEVER, write_set.nothing),
    Op.SET_POOL: Row(SetPool, PoolChanged, set_pool, OPERATORS, NEVER, write_set.nothing),
    Op.CHANGE_GRANTS: Row(ChangeGrants, Nothing, change_grants, LEADER_ONLY, NEVER, write_set.nothing),
    Op.MARK_REALM: Row(MarkRealm, Nothing, mark_realm, OPERATORS, NEVER, write_set.mark_realm),
    Op.MEND: Row(ApplyRepair, Nothing, apply_repair, OPERATORS, NEVER, write_set.apply_repair),
    Op.PURGE_TRASH: Row(PurgeTrash, Nothing, purge_trash, OPERATORS, NEVER, write_set.nothing),
    Op.RESTORE_TRASH: Row(RestoreTrash, Entry, restore_trash, OPERATORS, NEVER, write_set.restore),
    Op.REMOVE_POOL: Row(RemovePool, MapChanged, remove_pool, OPERATORS, NEVER, write_set.nothing),
    Op.SET_QUOTA: Row(SetQuota, Nothing, set_quota, OPERATORS, NEVER, write_set.nothing),
    Op.REMOVE_QUOTA: Row(RemoveQuota, Nothing, remove_quota, OPERATORS, NEVER, write_set.nothing),
    Op.COUNT_OPEN: Row(CountOpen, Nothing, count_open, LEADER_ONLY, NEVER, write_set.nothing),
}
