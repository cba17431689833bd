"""Messages of live sessions: renewals, leases, file locks, eviction."""

import enum
import zlib
from collections.abc import Iterable
from typing import Final

import msgspec

from shoalfs.base.ids import InodeId, PoolId, SessionId, TargetId
from shoalfs.base.method import Message
from shoalfs.mds.messages.cluster import MapUpdate
from shoalfs.mds.messages.records import ClaimedName, Credentials, Inode, SpentClaim

Flag = bool
"""A field that this release never reads. It only keeps its place, because a message is an array."""


class LeasedRange(Message, frozen=True):
    """Bytes of a shared file whose write lease a session has."""

    ino: InodeId
    start_bytes: int
    end_bytes: int


LOST_LOCK_CHARS_MAX: Final = 250
FENCED_REPORTED_MAX: Final = 8
FENCED_CHARS_MAX: Final = 80
LOST_LOCKS_REPORTED_MAX: Final = 4
SLOW_REPORTED_MAX: Final = 16
WAITS_REPORTED_MAX: Final = 4
WAIT_CHARS_MAX: Final = 200


class SlowTarget(Message, frozen=True):
    """A client has found this disk, or its whole server, ``factor`` times slower than its peers."""

    target: TargetId
    is_server: bool
    factor: int


class Renew(Message, frozen=True):
    """Keep a session alive, and report its state to the leader.

    ``opens``: all inodes that the session has open, if the last reply had ``want_opens``; ``writes``: those whose
    written bytes it keeps under a write lease. Both count only for ``reported_term``, the leadership that requested
    them: it may have granted more leases since, which the next leader does not know. ``used``: leased inodes that were
    used since the last renewal, or some of them; a session that holds few leases names none.
    """

    session: SessionId
    opens: tuple[InodeId, ...] | None = None
    writes: tuple[InodeId, ...] = ()
    reported_term: int = 0
    used: tuple[InodeId, ...] = ()
    map_epoch: int = 0  # of the map that the sender has
    read_bytes: int = 0  # of chunks, since its start; no server sees what it reads from its own machine's disks
    slow: tuple[SlowTarget, ...] = ()  # at most SLOW_REPORTED_MAX
    claims: tuple[ClaimedName, ...] = ()  # reported like ``writes``
    ranges: tuple[LeasedRange, ...] = ()  # likewise
    grants: tuple[int, ...] | None = None  # the serials of those that the client applies; None: it applies none
    waits: tuple[str, ...] = ()  # the servers that it is waiting for, as text for operators
    reserves: bool = False  # the client uses a share of the targets' reserves
    lost: int = 0  # changes and files that it has lost after their calls had returned, since its start
    shown_ns: tuple[tuple[InodeId, int], ...] = ()  # unused
    locks_lost: int = 0  # since its start
    last_locks_lost: tuple[str, ...] = ()  # at most LOST_LOCKS_REPORTED_MAX of them, as text for operators
    extra_wanted: int = 0  # in addition to its equal share of the reserves; see ``Room.extra``
    extra_held: int = 0  # what it may still be using of earlier ones
    fenced: tuple[str, ...] = ()  # the jobs and users whose changes get EIO after a loss
    is_partial: bool = False  # further ``opens`` and ``writes`` follow
    unacknowledged: int | None = None  # the lost changes on its list; None: it keeps none
    maps_files: bool = True  # False: it needs no garbage, and is not asked before an early deletion
    open_files: int | None = None  # by its programs, for operators; None: it does not say
    crash: str = ""  # of a mount's server within the last day, as text for operators


class Room(Message, frozen=True):
    """What the leader says of the room for changes that return before their commit (`fs/data/reservation.py`).

    The defaults stand for a leader that reserves nothing.
    """

    sharers: int = 0  # the sessions among which the targets' reserves are divided
    full_pools: tuple[PoolId, ...] = ()
    is_store_full: bool = False
    has_quotas: bool = False
    takes_promises: Flag = True
    extra: int = 0  # a further share for this session; RESERVE_PARTS would be as much as all equal shares together
    roomy_pools: tuple[PoolId, ...] = ()  # those in which it applies
    takes_sizes: Flag = True
    makes_room: Flag = True
    takes_tree_steps: Flag = True
    grows_chunks: Flag = True
    gives_credits: Flag = True
    keeps_claims: Flag = True
    has_quota_trees: bool = False  # a directory has a quota, which the names of one file cannot cross
    limits_owners: bool = False  # a user or group has a quota, and the leader knows ``Mutate.heeds_owners``
    preallocates: bool = False  # the cluster has RESERVE_ROOM


class Renewed(Message, frozen=True):
    ttl_ms: int
    map_epoch: int
    want_opens: bool  # the leader is new: invalidate what is cached under leases, then report the open inodes
    term: int = 0  # the leadership; a session that reported its opens or locks to another one reports them again
    takes_steps: bool = False  # the client may send STEPS and LEASE_FREE; a restricted one may not always
    voters: int = 0  # metadata nodes that would store an inline extent
    takes_links: Flag = True
    map_update: MapUpdate | None = None  # to ``map_epoch``, if that is short; otherwise the mount sends GET_MAP
    pause_ms: int = 0  # from the sending of this renewal to the next; 0: the usual one
    takes_whole_files: Flag = True
    takes_shared_writes: Flag = True
    takes_commit_times: Flag = True
    takes_xattrs: Flag = True
    grants: tuple[msgspec.Raw, ...] | None = ()  # each a Grant, for a client that applies them; None: those it named
    takes_data_steps: Flag = True
    room: Room = Room()
    takes_parts: Flag = True
    cleartext_networks: tuple[str, ...] = ()  # as in GrantPolicy; none for a restricted client
    time_ns: int = 0  # the leader's time of day (`mds/client/cluster_clock.py`); 0: it is unknown
    use_ms: int = 0  # how exact the uses of watched files have to be (`mds/messages/scratch.py`); 0: no file expires
    takes_packed_files: bool = False  # False: the leader is of 0.10.0, and the cluster's version is below 16


RECLAIMED_LOCKS_MAX: Final = 16_384  # in one message

LOCK_END: Final = (1 << 63) - 1
"""The last byte of a lock that reaches to the end of the file, however long it becomes: OFFSET_MAX of Linux."""


class LockKind(enum.IntEnum):
    """Values as F_RDLCK, F_WRLCK and F_UNLCK."""

    READ = 0
    WRITE = 1
    UNLOCK = 2


class Lock(Message, frozen=True):
    """A lock on bytes ``start_bytes`` to ``end_bytes``, both included.

    ``flock``: a lock of flock(2), independent of those of fcntl(2). ``owner``: the lock owner in the kernel of the
    session's machine, a process or an open file. ``pid`` is for people.
    """

    ino: InodeId
    flock: bool
    owner: int
    start_bytes: int
    end_bytes: int
    kind: int  # LockKind
    pid: int


class SetLock(Message, frozen=True):
    """Take, change or release a lock. ``term``: the leadership to which the session last reported its locks.

    ``wait``: a number that the session chooses and uses once. The request stays at the leader until the lock is
    granted, or for LOCK_PARK_MS. 0: do not wait.
    """

    session: SessionId
    term: int
    lock: Lock
    wait: int = 0


class GetLock(Message, frozen=True):
    """Request a lock that conflicts with this one."""

    session: SessionId
    term: int
    lock: Lock


class CancelLock(Message, frozen=True):
    """Have the leader answer the SetLock with this number now."""

    session: SessionId
    wait: int


class ReclaimLocks(Message, frozen=True):
    """Reclaim all locks of the session from a new leader. A leader ignores repetitions."""

    session: SessionId
    term: int
    locks: tuple[Lock, ...]  # at most RECLAIMED_LOCKS_MAX
    is_partial: bool = False  # more follow


class LocksReclaimed(Message, frozen=True):
    """The reply to a session that has reclaimed its locks from a new leader.

    ``lost``: files with a lock that was not reclaimed, because another session was granted a conflicting one.
    """

    term: int
    lost: tuple[InodeId, ...] = ()
    takes_parts: Flag = True


class LockOutcome(enum.IntEnum):
    DONE = 0
    CONFLICT = 1  # ``conflict`` is the lock that conflicts
    WAITING = 2  # not granted yet: repeat the request
    CANCELLED = 3
    DEADLOCK = 4  # waiting would never end
    GRACE = 5  # a new leader does not know all locks yet, or a request of the owner has overtaken this: repeat it soon
    RECLAIM = 6  # the leader is new: reclaim the session's locks, then repeat the request


class LockAnswer(Message, frozen=True):
    outcome: int  # LockOutcome
    term: int  # the leadership that answers
    conflict: Lock | None = None
    is_private: bool = False  # the file has no locks left, and the session its write lease: it may decide them itself
    inode: Inode | None = None  # the file when the lock was granted, with all writes of others; it may not be cached
    holder: str = ""  # of a GetLock: the client of another session that has a lock in the way


class Invalidate(Message, frozen=True):
    """Drop what is cached under leases: lookups of ``names``, all names in ``directories``, and ``inodes``.
    ``everything``: all caches, because the leader is about to end the session. ``credits``: a quota was set, so the
    room that the session was given in any is over."""

    session: SessionId
    names: tuple[tuple[InodeId, bytes], ...] = ()
    inodes: tuple[InodeId, ...] = ()
    directories: tuple[InodeId, ...] = ()
    everything: bool = False
    credits: bool = False
    # Those of ``directories`` in which the client keeps the names that exist (`mds/leases/older_names.py`), and those
    # in which it chooses.
    keeps: tuple[InodeId, ...] = ()
    may_keep: tuple[InodeId, ...] = ()


class Invalidated(Message, frozen=True):
    """The client and its kernel have dropped these caches. ``opens``: those of the inodes that the client has open."""

    opens: tuple[InodeId, ...] = ()
    kept: tuple[InodeId, ...] = ()  # the directories in which it has kept the names that exist
    named: tuple[tuple[InodeId, tuple[bytes, ...]], ...] = ()  # some of those, with all names that it has there
    unused: tuple[InodeId, ...] = ()  # inodes whose names it has given up: the leader should recall them, too


class WantedRange(Message, frozen=True):
    """A write is about to change [start, end), and the next ones probably the ``ahead_bytes`` behind. ``is_first``: the
    session has committed all that it wrote under earlier ranges, which end. ``serial`` rises with each request,
    so that one which arrives late ends none. Later writes probably change as many bytes again every ``stride_bytes``,
    ``repeats`` times."""

    start_bytes: int
    end_bytes: int
    ahead_bytes: int = 0
    is_first: bool = False
    serial: int = 0
    stride_bytes: int = 0
    repeats: int = 0

    def repeated(self, end_bytes: int, repeats: int) -> list[tuple[int, int]]:
        """The ranges that follow [start_bytes, ``end_bytes``)."""
        shifts = (number * self.stride_bytes for number in range(1, repeats + 1))
        return [(self.start_bytes + shift, end_bytes + shift) for shift in shifts]


class LeaseWrite(Message, frozen=True):
    """Request a write lease on an open file, to keep written bytes before they are committed. One session at a time has
    it, and no other may cache the inode meanwhile. It ends with the RELEASE of the inode, or when the leader recalls
    it. A CREATE that created the inode grants one whenever its reply is leased. ``wanted``: if other sessions write to
    the file as well, a lease on these bytes will do. It ends in the same ways. ``only_credit``: no lease is wanted,
    only ``room_bytes``. ``appends``: if the file is shared, a lease on its rights is of use. ``replaces``: the lease is
    for one commit of all bytes, so it pays even beside readers."""

    session: SessionId
    ino: InodeId
    wanted: WantedRange | None = None
    only_credit: bool = False
    appends: bool = False
    replaces: bool = False


class WriteLeased(Message, frozen=True):
    """The reply to a request for a write lease.

    If it is not ``granted``, commit each write before write(2) returns. ``through_ms``: do so for that many
    milliseconds, without another request. ``has_quotas``: some quota is set, so a step needs a credit to move usage.
    ``is_shared``: as in LookedUp. ``end_bytes``: instead of the whole file, the wanted range is leased up to there, and
    the first ``repeats`` that follow it; then ``inode`` is the file, which may not be cached. ``room_bytes``: by how
    much the quotas let the file grow; None: none limits it. ``large_credit_bytes``: the session's part of that room, if
    it is more than QUOTA_CREDIT_BYTES.
    """

    granted: bool
    through_ms: int = 0
    has_quotas: bool = False
    is_shared: bool = False
    end_bytes: int = 0
    inode: Inode | None = None
    repeats: int = 0
    room_bytes: int | None = None
    rights_leased: bool = False  # as in Stat, of ``inode``
    large_credit_bytes: int = 0


class Claim(Message, frozen=True):
    """Request the right to a name in a shared directory. The leader never waits for this.

    The claim ends with its release, a look at its name, or a WRITE_BACK of the directory. It is granted only if the
    name leads to the inode in ``claimed`` or, if that is 0, does not exist.
    """

    who: Credentials
    session: SessionId
    claimed: ClaimedName
    is_rename: bool = False  # this and the next two only keep their places
    next_name: bytes = b""
    unused: InodeId = InodeId(0)
    spent: tuple[SpentClaim, ...] = ()  # as in Lookup


class Claimed(Message, frozen=True):
    """The reply to a claim on a name.

    If ``directory`` is None the claim is refused: the mutation has to be sent, and gets the error if there is one.
    Otherwise its owner, mode and access control lists stay as they are until the claim ends. ``is_shared`` and
    ``rights_leased``: as in LookedUp.

    The times of ``directory`` are those of the grant, before which no change is dated. A stat shows the mtime and the
    ctime in ``times_ns``, if the claim is granted.
    """

    directory: Inode | None
    is_shared: bool = True
    rights_leased: bool = False
    has_quotas: bool = True  # as in WriteLeased
    claimed_ns: int | None = None  # unused
    times_ns: tuple[int, int] | None = None


LEASED_TOGETHER_MAX: Final = 2_048


class LeaseFree(Message, frozen=True):
    """Request write leases on inodes that no other session caches, at most LEASED_TOGETHER_MAX. Unless all of
    ``needed`` are granted, none of ``wanted`` is. What is granted counts as open until its RELEASE. ``recalls``: other
    sessions are first asked to drop the small files and directories among them. ``is_sweep``: also the large
    ones that are needed, and the large files that are not known to be open."""

    session: SessionId
    needed: tuple[InodeId, ...]
    wanted: tuple[InodeId, ...] = ()
    recalls: bool = False
    is_sweep: bool = False


class FreeLeased(Message, frozen=True):
    granted: tuple[InodeId, ...]
    has_quotas: bool = False  # as in WriteLeased


ALL_WRITES: Final = InodeId(0)


class Look(Message, frozen=True):
    """Another client reads a directory: this ``name``, its attributes (empty), or all names (None)."""

    name: bytes | None


class WriteBack(Message, frozen=True):
    """The leader recalls a write lease: commit the written bytes of this inode, or the files that were created in it,
    and keep no more of them without a new lease or claim. With ``look`` a busy holder may keep the lease: it then
    reports what its programs see, and commits only for a listing; of claims it ends just that name's. For ALL_WRITES,
    from cluster version 10 on: commit all that was changed under any lease or claim before the first request with this
    ``serial``, and keep the leases.

    ``others``: these leases are recalled too, but the reply does not wait for their commits.
    ``may_be_for_quota``: then the leases of directories that uncommitted steps make below these end as well."""

    session: SessionId
    ino: InodeId
    look: Look | None = None
    serial: int = 0
    others: tuple[InodeId, ...] = ()
    may_be_for_quota: bool = True


REFUSED_LISTED_MAX: Final = 1_024


class OwedNames(Message, frozen=True):
    """The names in one directory that a client has changed and cannot commit yet, and the time of the last change. They
    travel as checksums, so that thousands fit into a reply; another name with the same one merely waits, too."""

    checksums: frozenset[int]
    changed_ns: int

    @classmethod
    def of(cls, names: Iterable[bytes], changed_ns: int) -> OwedNames:
        return cls(frozenset(map(zlib.crc32, names)), changed_ns)

    def has(self, name: bytes) -> bool:
        return zlib.crc32(name) in self.checksums


class WrittenBack(Message, frozen=True):
    """A client's answer to the recall of a write lease.

    ``done``: all earlier writes are committed, or are lost and their programs get an error. False: the client is still
    at work, and has to be asked again; ``progress`` changes as long as it commits, or waits for servers.

    ``directory``: the lease was kept, and these are the attributes with all uncommitted changes; the name leads to
    ``child``, which is 0 if it does not exist, and None if that is unknown. ``refused``: for ALL_WRITES, the first
    REFUSED_LISTED_MAX inodes whose changes stay uncommitted for lack of space. ``released``: those of ``others`` that
    are done; and ``child`` or the files that were committed in the directory, if their write leases have ended.
    ``owed``: the client is stuck, and has changed nothing else of the directory.
    """

    done: bool
    directory: Inode | None = None
    child: InodeId | None = None
    progress: int = 0
    refused: tuple[InodeId, ...] = ()
    released: tuple[InodeId, ...] = ()
    owed: OwedNames | None = None


class EvictSession(Message, frozen=True):
    """End another client's session; its uncommitted writes are lost. Returns when the session has ended."""

    session: SessionId
