"""Mutations of the cluster map, the maintenance settings and the garbage; metadata repairs."""

from shoalfs.base.ids import ChunkId, InodeId, PgId, TargetId
from shoalfs.base.method import Message
from shoalfs.mds.messages.quotas import Account, Usage
from shoalfs.mds.messages.records import ClusterMap, Pool, Target, TargetState


class MapUpdate(ClusterMap, frozen=True):
    """The reply to GET_MAP: all pools, and the targets and groups that have changed since ``since_epoch``; 0: all of
    them."""

    since_epoch: int = 0


class RegisterTarget(Message, frozen=True):
    uuid: bytes
    node: str
    address: str
    capacity_bytes: int
    rack: str = ""
    owner: str = ""  # see Target: set by the leader, whatever the chunkserver sent
    media: str = ""  # see Target


class TargetRegistered(Message, frozen=True):
    target: Target
    map_epoch: int


class SetTargetState(Message, frozen=True):
    target: TargetId
    state: TargetState


class SetTarget(Message, frozen=True):
    """Set a target's class, one of MEDIA; empty: what its chunkserver finds, from its next registration on."""

    target: TargetId
    media: str


class ExpectTarget(Message, frozen=True):
    """Do not replace the target within this time, unless it registers meanwhile. 0 withdraws that."""

    target: TargetId
    back_in_ms: int


class MapChanged(Message, frozen=True):
    map_epoch: int


class ChangeGroup(Message, frozen=True):
    """Replace the members of a placement group. Former members become ``leaving``. Raises EAGAIN unless ``epoch`` is
    the group's present one: it must not have changed since this was planned."""

    group: PgId
    epoch: int
    targets: tuple[TargetId, ...]


class SettleGroup(Message, frozen=True):
    """End a move, because every member has every chunk: only ``kept`` stay in ``leaving``. Raises EAGAIN as
    ChangeGroup."""

    group: PgId
    epoch: int
    kept: tuple[TargetId, ...] = ()


class RemoveTarget(Message, frozen=True):
    """Remove a target that is not in service and that no placement group uses."""

    target: TargetId


class Upkeep(Message, frozen=True):
    """The maintenance settings. In a request of SET_UPKEEP, None changes nothing."""

    rebalance_paused: bool | None = None
    scrub_requested_ns: int | None = None  # scrub all chunks that were last verified before then; NOW in a request
    deletions_held: bool | None = None  # no chunk is deleted, and no unreferenced chunk becomes garbage
    held_reason: str | None = None  # why deletion is suspended, for people
    deletions_released_ns: int | None = None  # older garbage does not count for the limit below; NOW in a request
    brake_percent: int | None = None  # mass-deletion limit: share of chunks that may become garbage at once; 100: none
    trash_retention_ms: int | None = None  # how long the trash keeps removed files; 0: no trash
    deletions_due_ns: int | None = None  # older garbage is deleted without a grace period; NOW in a request
    dumped_ns: int | None = None  # of the last `shoal dump` or upgrade; NOW in a request, or 0 to forget it


class CreatePool(Message, frozen=True):
    """Create a pool, with groups on the present targets. ``min_ack`` 0: the default (mds/cluster/pools.py)."""

    name: str
    replicas: int
    data: int = 1
    min_ack: int = 0
    media: str = ""  # see Pool
    cost: str = ""


class SetPool(Message, frozen=True):
    """Change what is not None. Commits that were acknowledged before stay valid. ``adds_groups``: instead, add some of
    the groups that pools lack."""

    name: str
    new_name: str | None = None
    min_ack: int | None = None
    replicas: int | None = None
    closing: bool | None = None
    media: str | None = None
    cost: str | None = None
    adds_groups: bool = False


class RemovePool(Message, frozen=True):
    """Remove a pool, after a scan of all inodes found none that uses it. ``closing_epoch``: the pool's before that
    scan."""

    name: str
    closing_epoch: int


class PoolChanged(Message, frozen=True):
    pool: Pool
    map_epoch: int


class ApplyRepair(Message, frozen=True):
    """Repair rows that contradict each other. Raises EAGAIN, without any change, if anything has changed since this was
    planned.

    ``seen``: rows and their values then (None: no such row), including every row to be changed. ``mended``: how many
    repairs were applied before, so that a repeated request is refused. ``nameless``: inodes that get a name in
    /lost+found. ``counters``: what to add to which counter. ``usage``: what to add to the usage of an account, and
    of the directories above it.
    """

    mended: int
    seen: tuple[tuple[bytes, bytes | None], ...]
    put: tuple[tuple[bytes, bytes], ...] = ()
    delete: tuple[bytes, ...] = ()
    nameless: tuple[InodeId, ...] = ()
    counters: tuple[tuple[str, int], ...] = ()
    usage: tuple[tuple[Account, Usage], ...] = ()


class ChunkList(Message, frozen=True):
    """Request of ADD_GARBAGE (chunks that no file uses and no live session can commit) and DROP_GARBAGE (deleted
    ones)."""

    chunks: tuple[ChunkId, ...]


class DiscardChunks(ChunkList, frozen=True):
    """Chunks that the session has stored, and will not commit."""
