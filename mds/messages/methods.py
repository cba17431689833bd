"""The RPC methods of the metadata service, and the roles of peers that may call them.

For the operations within MUTATE, `mds/ops/table.py` lists the roles.
"""

from typing import Final

from shoalfs.base.limits import PAYLOAD_BYTES_MAX
from shoalfs.base.method import Method, Nothing
from shoalfs.mds.messages.admin import (
    ChunkClasses,
    ClassifyChunks,
    DumpOffer,
    DumpPiece,
    FindPaths,
    FoundPaths,
    Gaps,
    GetStatus,
    Inspection,
    ListPoolUsers,
    MdsStatus,
    NamespaceChecked,
    OpenCheck,
    OpenDump,
    PlanRepair,
    PoolUsers,
    ReadDump,
    ReadInspection,
    RepairPlans,
    ResolvePath,
)
from shoalfs.mds.messages.cluster import MapUpdate
from shoalfs.mds.messages.heartbeat import Heartbeat, HeartbeatReply, ReportReplicas
from shoalfs.mds.messages.history import (
    CacheListing,
    Comparison,
    CreateSnapshot,
    Differences,
    ListCaches,
    ListSnapshots,
    ScheduleListing,
    Snapshot,
    SnapshotListing,
    SyncTarget,
    UserListing,
    UserRequest,
)
from shoalfs.mds.messages.namespace import Entry, NoteReads
from shoalfs.mds.messages.operations import Mutate, Mutated
from shoalfs.mds.messages.quotas import (
    AccountCredits,
    AccountStatus,
    GetCredits,
    GetUsage,
    ListOwners,
    ListQuotas,
    QuotaListing,
)
from shoalfs.mds.messages.reads import (
    Access,
    ExtentMap,
    FetchedMany,
    FetchFiles,
    FoundMany,
    FsStat,
    GetAttr,
    GetExtents,
    GetMap,
    GetXattr,
    GetXattrMany,
    LinkTarget,
    Listing,
    Listings,
    ListXattr,
    LookedUp,
    Lookup,
    LookupMany,
    Open,
    Opened,
    ReadDir,
    ReadDirMany,
    ReadLink,
    Release,
    Stat,
    StatFs,
    XattrNames,
    XattrValue,
    XattrValues,
)
from shoalfs.mds.messages.scratch import GetScratch, ScratchStatus
from shoalfs.mds.messages.sessions import (
    CancelLock,
    Claim,
    Claimed,
    EvictSession,
    FreeLeased,
    GetLock,
    Invalidate,
    Invalidated,
    LeaseFree,
    LeaseWrite,
    LockAnswer,
    LocksReclaimed,
    ReclaimLocks,
    Renew,
    Renewed,
    SetLock,
    WriteBack,
    WriteLeased,
    WrittenBack,
)
from shoalfs.mds.messages.tiers import Changes, CountReads, FeedCursor, InodeList
from shoalfs.mds.messages.trash import ListOwnTrash, ListTrash, TrashListing

CLIENT: Final = "client"
CHUNKSERVER: Final = "chunkserver"
MDS: Final = "mds"
ADMIN: Final = "admin"
CLIENTS: Final = frozenset({CLIENT, ADMIN})
ANY_CLIENT: Final = frozenset({CLIENT, CHUNKSERVER, ADMIN})
OPERATORS: Final = frozenset({ADMIN})
OPERATORS_AND_CHUNKSERVERS: Final = frozenset({ADMIN, CHUNKSERVER})
_BULK: Final = 1 << 20

MUTATE: Final = Method(100, "mds.mutate", Mutate, Mutated, roles=ANY_CLIENT)
LOOKUP: Final = Method(101, "mds.lookup", Lookup, LookedUp, roles=CLIENTS)
LOOKUP_MANY: Final = Method(102, "mds.lookup_many", LookupMany, FoundMany, 0, _BULK, CLIENTS)
GETATTR: Final = Method(103, "mds.getattr", GetAttr, Stat, roles=CLIENTS)
READLINK: Final = Method(104, "mds.readlink", ReadLink, LinkTarget, roles=CLIENTS)
READDIR: Final = Method(105, "mds.readdir", ReadDir, Listing, 0, _BULK, CLIENTS)
ACCESS: Final = Method(106, "mds.access", Access, Nothing, roles=CLIENTS)
OPEN: Final = Method(107, "mds.open", Open, Opened, 0, _BULK, CLIENTS)
RELEASE: Final = Method(108, "mds.release", Release, Nothing, roles=CLIENTS)
GET_EXTENTS: Final = Method(109, "mds.get_extents", GetExtents, ExtentMap, 0, _BULK, CLIENTS)
GETXATTR: Final = Method(110, "mds.getxattr", GetXattr, XattrValue, roles=CLIENTS)
READDIR_MANY: Final = Method(152, "mds.readdir_many", ReadDirMany, Listings, roles=CLIENTS)
GETXATTR_MANY: Final = Method(151, "mds.getxattr_many", GetXattrMany, XattrValues, roles=CLIENTS)
LISTXATTR: Final = Method(111, "mds.listxattr", ListXattr, XattrNames, roles=CLIENTS)
STATFS: Final = Method(112, "mds.statfs", StatFs, FsStat, roles=CLIENTS)
GET_MAP: Final = Method(113, "mds.get_map", GetMap, MapUpdate, roles=ANY_CLIENT, has_long_reply=True)
RENEW: Final = Method(114, "mds.renew", Renew, Renewed, roles=CLIENTS)
SET_LOCK: Final = Method(115, "mds.set_lock", SetLock, LockAnswer, roles=CLIENTS)
GET_LOCK: Final = Method(116, "mds.get_lock", GetLock, LockAnswer, roles=CLIENTS)
CANCEL_LOCK: Final = Method(117, "mds.cancel_lock", CancelLock, Nothing, roles=CLIENTS)
RECLAIM_LOCKS: Final = Method(118, "mds.tell_locks", ReclaimLocks, LocksReclaimed, roles=CLIENTS)
INVALIDATE: Final = Method(119, "client.invalidate", Invalidate, Invalidated, roles=frozenset({MDS}))
EVICT: Final = Method(121, "mds.evict", EvictSession, Nothing, roles=OPERATORS)
FETCH_FILES: Final = Method(140, "mds.fetch_files", FetchFiles, FetchedMany, 0, _BULK, CLIENTS)
# 153 is in use in 0.5.0.
LEASE_WRITE: Final = Method(123, "mds.lease_write", LeaseWrite, WriteLeased, roles=CLIENTS)
LEASE_FREE: Final = Method(125, "mds.lease_free", LeaseFree, FreeLeased, roles=CLIENTS)
CLAIM: Final = Method(372, "mds.claim", Claim, Claimed, roles=CLIENTS)
NOTE_READS: Final = Method(150, "mds.note_reads", NoteReads, Nothing, roles=CLIENTS)
WRITE_BACK: Final = Method(124, "client.write_back", WriteBack, WrittenBack, roles=frozenset({MDS}))
READ_CHANGES: Final = Method(170, "mds.read_changes", FeedCursor, Changes, roles=CLIENTS)
COUNT_READS: Final = Method(171, "mds.count_reads", CountReads, Nothing, roles=CLIENTS)
FIND_WRITTEN: Final = Method(172, "mds.find_written", InodeList, InodeList, roles=CLIENTS)
LIST_WRITTEN: Final = Method(173, "client.list_written", InodeList, InodeList, roles=frozenset({MDS}))
HEARTBEAT: Final = Method(120, "mds.heartbeat", Heartbeat, HeartbeatReply, roles=frozenset({CHUNKSERVER}))
REPORT_REPLICAS: Final = Method(122, "mds.report_replicas", ReportReplicas, Nothing, roles=CLIENTS)
STATUS: Final = Method(130, "mds.status", GetStatus, MdsStatus, roles=OPERATORS, has_long_reply=True)
GET_GAPS: Final = Method(537, "mds.get_gaps", Nothing, Gaps, roles=OPERATORS_AND_CHUNKSERVERS, has_long_reply=True)
OPEN_CHECK: Final = Method(142, "mds.open_check", OpenCheck, Inspection, roles=OPERATORS)
READ_CHECK: Final = Method(143, "mds.read_check", ReadInspection, NamespaceChecked, roles=OPERATORS)
POOL_USERS: Final = Method(141, "mds.pool_users", ListPoolUsers, PoolUsers, roles=OPERATORS)
CLASSIFY_CHUNKS: Final = Method(132, "mds.classify_chunks", ClassifyChunks, ChunkClasses, roles=OPERATORS)
PLAN_REPAIR: Final = Method(144, "mds.plan_mend", PlanRepair, Inspection, roles=OPERATORS)
READ_PLANS: Final = Method(145, "mds.read_plans", ReadInspection, RepairPlans, roles=OPERATORS)
FIND_PATHS: Final = Method(146, "mds.find_paths", FindPaths, Inspection, roles=OPERATORS)
READ_PATHS: Final = Method(147, "mds.read_paths", ReadInspection, FoundPaths, roles=OPERATORS)
LIST_TRASH: Final = Method(137, "mds.list_trash", ListTrash, TrashListing, roles=OPERATORS)
LIST_OWN_TRASH: Final = Method(158, "mds.list_own_trash", ListOwnTrash, TrashListing, roles=CLIENTS)
OPEN_DUMP: Final = Method(134, "mds.open_dump", OpenDump, DumpOffer, roles=OPERATORS)
READ_DUMP: Final = Method(135, "mds.read_dump", ReadDump, DumpPiece, 0, _BULK, OPERATORS)
RESOLVE: Final = Method(133, "mds.resolve", ResolvePath, Entry, roles=OPERATORS)
GET_USAGE: Final = Method(350, "mds.get_usage", GetUsage, AccountStatus, roles=CLIENTS)
GET_SCRATCH: Final = Method(570, "mds.get_scratch", GetScratch, ScratchStatus, roles=CLIENTS)
GET_CREDITS: Final = Method(449, "mds.get_credits", GetCredits, AccountCredits, roles=CLIENTS)
LIST_QUOTAS: Final = Method(351, "mds.list_quotas", ListQuotas, QuotaListing, roles=OPERATORS)
LIST_OWNERS: Final = Method(447, "mds.list_owners", ListOwners, QuotaListing, roles=OPERATORS)
TAKE_SNAPSHOT: Final = Method(352, "mds.take_snapshot", CreateSnapshot, Snapshot, roles=OPERATORS)
LIST_SNAPSHOTS: Final = Method(
    353, "mds.list_snapshots", ListSnapshots, SnapshotListing, roles=OPERATORS, has_long_reply=True
)
LIST_SCHEDULES: Final = Method(354, "mds.list_schedules", Nothing, ScheduleListing, roles=OPERATORS)
COMPARE_SNAPSHOTS: Final = Method(
    580, "mds.compare_snapshots", Comparison, Differences, roles=OPERATORS, has_long_reply=True
)
LIST_CACHES: Final = Method(581, "mds.list_caches", ListCaches, CacheListing, roles=OPERATORS, has_long_reply=True)
OWN_SNAPSHOTS: Final = Method(582, "mds.own_snapshots", UserRequest, UserListing, roles=CLIENTS)
SYNC_TARGET: Final = Method(230, "chunk.sync_target", SyncTarget, Nothing, roles=frozenset({MDS}))

assert _BULK <= PAYLOAD_BYTES_MAX
