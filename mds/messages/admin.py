"""Requests of operators and their replies: status, checks, repairs, dumps."""

import enum

import msgspec

from shoalfs.base.ids import ChunkId, InodeId, PgId, PoolId, SessionId, TargetId
from shoalfs.base.method import Message
from shoalfs.mds.messages.cluster import ApplyRepair, Upkeep
from shoalfs.mds.messages.heartbeat import Remedy, ScrubReport
from shoalfs.mds.messages.history import SnapshotStatus
from shoalfs.mds.messages.records import ClusterMap, Extent
from shoalfs.mds.messages.sessions import SlowTarget
from shoalfs.mds.messages.trash import TrashReach


class GetStatus(Message, frozen=True):
    pass


class RaftStatus(Message, frozen=True):
    node: int
    leader: int  # 0: unknown
    leader_address: str
    term: int
    commit_index: int
    applied_index: int
    members: tuple[tuple[int, str], ...]
    readers: tuple[int, ...] = ()  # the members that never vote

    @property
    def voting(self) -> dict[int, str]:
        """The other members, with those that will vote once they have caught up."""
        return {node: address for node, address in self.members if node not in self.readers}


class TargetUsage(Message, frozen=True):
    target: TargetId
    capacity_bytes: int
    used_bytes: int
    chunks: int
    seen_ms_ago: int
    failed: str = ""  # why it is out of service, as its chunkserver reported last
    reads_per_s: int = 0  # of chunks or parts of them, in about the last second
    writes_per_s: int = 0
    waiting_peers: int = 0  # of its server, see Heartbeat
    stored_bytes: int = 0  # the part of ``used_bytes`` that is chunks
    remedy: Remedy = Remedy.RESTART  # for ``failed``


class SessionInfo(Message, frozen=True):
    session: SessionId
    client: str
    opens: int  # inodes that the leader keeps for it: not the leased ones, and also those that it has closed lately
    renewed_ms_ago: int
    leases: int = 0
    read_bytes_per_s: int = 0  # see Renew
    slow: tuple[SlowTarget, ...] = ()  # likewise
    waits: tuple[str, ...] = ()  # likewise
    is_silent: bool = False  # its TTL is over, and no other client has needed what it holds
    lost: int = 0  # see Renew
    locks_lost: int = 0  # likewise
    last_locks_lost: tuple[str, ...] = ()  # likewise
    fenced: tuple[str, ...] = ()  # likewise
    unacknowledged: int | None = None  # likewise
    open_files: int | None = None  # likewise
    crash: str = ""  # likewise

    @property
    def shown_opens(self) -> int:
        return self.opens if self.open_files is None else self.open_files


class RepairStatus(Message, frozen=True):
    """Missing copies and moves, as far as the leader knows: it learns of them as the targets' inventories arrive."""

    missing_chunks: int = 0  # copies that targets in service lack
    missing_bytes: int = 0
    last_copies: int = 0  # chunks with one good copy left
    lost_chunks: int = 0  # chunks without a good copy that can be read
    groups_moving: int = 0
    targets_syncing: int = 0
    copied_chunks: int = 0  # since this node became leader
    copied_bytes: int = 0
    bytes_per_s: int = 0  # recently
    eta_s: int | None = None  # None: unknown, because nothing was copied recently; 0: no copy is missing
    checked_percent: int = 100  # share of the targets' inventories that was compared since the map changed
    full_targets: tuple[TargetId, ...] = ()  # targets without free space for their missing copies
    moving_chunks: int = 0  # of the missing copies, those of chunks with full redundancy thanks to outgoing targets
    uncompared_bytes: int = 0  # what moves have to copy besides: the leader lists only some thousand missing copies


class Gaps(Message, frozen=True):
    """Copies that the map promises, and that may not exist. ``missing``: each target with each group of which it lacks
    chunks, except groups that move. ``uncompared``: the targets that have registered with this leader, and whose
    inventory it has not compared yet. After a short restart they still count as up."""

    missing: tuple[tuple[TargetId, PgId], ...] = ()
    uncompared: tuple[TargetId, ...] = ()


class ScrubStatus(Message, frozen=True):
    target: TargetId
    report: ScrubReport


class Absence(Message, frozen=True):
    """A target that is down, and replaced in ``replaced_in_ms``. ``kept``: why it is not, however long it stays
    down. ``is_announced``: the time is that of ``Target.back_by_ns``."""

    target: TargetId
    away_ms: int
    replaced_in_ms: int
    kept: str = ""
    is_announced: bool = False


class StuckGroups(Message, frozen=True):
    """Placement groups of one pool that cannot move off ``targets``, which are draining or out. ``lacking``: how many
    more targets that takes."""

    pool: PoolId
    targets: tuple[TargetId, ...]
    groups: int
    lacking: int


class NearlyFull(Message, frozen=True):
    """Every placement group of the pool has a target that is ``percent`` full (at least TRASH_YIELDS_PERCENT)."""

    pool: PoolId
    percent: int


class PoolUsage(Message, frozen=True):
    """What the targets of a pool report as used, in parts; with all copies and fragments (`mds/space/census.py`)."""

    pool: PoolId
    files_bytes: int
    trash_bytes: int
    snapshots_bytes: int  # that only they have
    removed_open_bytes: int
    garbage_bytes: int
    other_bytes: int  # of other pools on the same targets, and of other programs on the same disks
    age_ms: int = 0

    @property
    def parts(self) -> dict[str, int]:
        names = ("files", "trash", "snapshots", "removed_open", "garbage", "other")
        return {name: getattr(self, f"{name}_bytes") for name in names}


class StoreRoom(Message, frozen=True):
    """How full the leader's metadata store is: rows take ``used_bytes`` of ``bytes_max``; its file may be larger.
    ``disk_free_bytes``: where that file is. ``is_full``: operations that enlarge the store are refused."""

    used_bytes: int = 0
    bytes_max: int = 0
    disk_free_bytes: int = 0
    is_full: bool = False


class MirrorStatus(Message, frozen=True):
    """How current a mirror is, by the leader's clock. The other fields are those of its record (`mirrors.py`)."""

    id: str
    role: str  # the name of its Role, in lower case
    is_dataset: bool
    path: bytes
    peer: str
    peer_path: bytes
    moment_ns: int
    lag_s: int
    is_late: bool
    left_out: tuple[bytes, ...]
    left_out_count: int
    failure: str


class MdsStatus(Message, frozen=True):
    raft: RaftStatus
    map: ClusterMap
    usage: tuple[TargetUsage, ...]
    sessions: tuple[SessionInfo, ...]
    inodes: int
    inline_files: int
    inline_bytes: int
    orphans: int
    garbage_chunks: int
    counters: dict[str, int]
    repair: RepairStatus = RepairStatus()
    scrubs: tuple[ScrubStatus, ...] = ()
    upkeep: Upkeep = Upkeep()
    scrub_period_ms: int = 0
    trashed: int = 0  # removed files and directories in the trash
    absences: tuple[Absence, ...] = ()
    stuck: tuple[StuckGroups, ...] = ()
    nearly_full: tuple[NearlyFull, ...] = ()
    trashed_bytes: int | None = None  # their size, one copy of each; None: not added up yet
    store: StoreRoom = StoreRoom()
    deletions_delayed: str = ""  # why the mass-deletion limit delays deletion; empty: it does not
    snapshots: SnapshotStatus = SnapshotStatus()
    held_back: tuple[str, ...] = ()  # the limits that make calls wait now
    pool_usage: tuple[PoolUsage, ...] = ()  # of the pools that the leader has counted
    kept_for_dump: int = 0  # of ``garbage_chunks``, at most: replaced ones that stay for a day after `shoal dump`
    cleartext_networks: tuple[str, ...] = ()  # as in GrantPolicy
    trash_reach: TrashReach = TrashReach()
    reserved_bytes: dict[PoolId, int] = msgspec.field(default_factory=dict)  # by fallocate, in bytes of files
    mirrors: tuple[MirrorStatus, ...] = ()


class ListPoolUsers(Message, frozen=True):
    """Request for the inodes after ``after_ino`` that use this pool."""

    pool: PoolId
    after_ino: InodeId


class PoolUsers(Message, frozen=True):
    """One page: the number of ``files`` and ``directories``, and the first of them (0: none). ``next_ino``: the
    ``after_ino`` of the next request; 0: this was the last page."""

    files: int
    directories: int
    example: InodeId
    next_ino: InodeId


class OpenCheck(Message, frozen=True):
    """Start a check of all metadata as of now. READ_CHECK reads the Inspection. Raises Overloaded while INSPECTIONS_MAX
    are open."""


class Inspection(Message, frozen=True):
    """The work of a separate process, which is read page by page (mds/check/worker_pool.py)."""

    number: int


class ReadInspection(Message, frozen=True):
    """Request a page of an inspection's results.

    ``page`` is 1, 2, ... in order, or the last one again if its reply was lost; 0 only keeps the inspection open. Fails
    with ESTALE if the inspection is gone: the leader has changed, or no request came for INSPECTION_LEASE_MS.
    """

    number: int
    page: int


class Finding(Message, frozen=True):
    """One broken invariant. ``kind`` is a stable word (``wrong-nlink``), ``text`` is for people."""

    kind: str
    ino: InodeId
    text: str
    key: bytes = b""  # the row in question, if ``ino`` alone does not identify it


class NamespaceChecked(Message, frozen=True):
    """A page of a check, with what was found since the page before; it may be empty. ``extents``: those of the checked
    inodes, each with its inode, so that the caller can verify the chunks. ``unlisted``: inodes whose extents did not
    all fit, and the offset from which GET_EXTENTS has the rest."""

    done: bool
    inodes: int
    findings: tuple[Finding, ...]
    extents: tuple[tuple[InodeId, Extent], ...]
    unlisted: tuple[tuple[InodeId, int], ...] = ()


class FindPaths(Message, frozen=True):
    """Find the paths of these inodes, at most PATHS_MAX. READ_PATHS reads the Inspection."""

    inos: tuple[InodeId, ...]


class FoundPaths(Message, frozen=True):
    """Some of the inodes, each with a path from the root; without those that have no name."""

    paths: tuple[tuple[InodeId, bytes], ...]
    done: bool


class PlanRepair(Message, frozen=True):
    """Plan repairs of these findings, from the present metadata. READ_PLANS reads the Inspection."""

    findings: tuple[Finding, ...]


class Plan(Message, frozen=True):
    """The planned repair of one finding. If ``repair`` is None there is none, and ``text`` says why.

    Plans of a lower ``phase`` come first. The check runs again before the next phase, because one repair may make
    others unnecessary.
    """

    text: str
    phase: int = 0
    repair: ApplyRepair | None = None


class RepairPlans(Message, frozen=True):
    """The plans in the order of the findings. Empty until ``done``."""

    plans: tuple[Plan, ...]
    done: bool


class ClassifyChunks(Message, frozen=True):
    """Request how the metadata use these chunks."""

    chunks: tuple[ChunkId, ...]


class ChunkClass(enum.IntEnum):
    LINKED = 0  # at least one extent uses it
    RESERVED = 1  # a live session may still commit it
    GARBAGE = 2  # no file uses it; it is to be deleted
    UNKNOWN = 3  # unreferenced: no file uses it, and no session can commit it
    BEYOND = 4  # its number was never reserved: it is newer than restored metadata or of another cluster, and is kept


class ChunkClasses(Message, frozen=True):
    classes: tuple[int, ...]


class OpenDump(Message, frozen=True):
    """Start a dump of all metadata as of now (mds/backup/dump_format.py). Raises Overloaded while another dump is
    read."""


class DumpOffer(Message, frozen=True):
    number: int
    unrecorded: str = ""  # why the log has not taken the dump's time, so that no chunks are kept for it


class ReadDump(Message, frozen=True):
    """The reply's payload has up to DUMP_PIECE_BYTES from ``offset_bytes``, or nothing while the dump is still being
    written. Raises BadMessage if the dump does not exist any more."""

    number: int
    offset_bytes: int


class DumpPiece(Message, frozen=True):
    eof: bool  # no more data follows


class ResolvePath(Message, frozen=True):
    """Find an inode by its path from the root; the last symlink is not followed. For operators (`shoal info`)."""

    path: bytes
