"""Snapshots of directories, their schedules, and off-site backups. Pure: data only.

`mds/messages/snapshot.py` is about something else: Raft's copies of the whole store.
"""

import enum
from typing import Final

from shoalfs.base.ids import ROOT_INODE, InodeId, SessionId, TargetId
from shoalfs.base.method import Message
from shoalfs.mds.messages.records import Credentials, Inode

SNAPSHOTS_MAX: Final = 4_096  # of operators, schedules and mirrors
USER_SNAPSHOTS_MAX: Final = 4_096  # of all users together, beside those
OWN_SNAPSHOTS_MAX: Final = 64  # the most that an operator can allow each user
USER_LIFE_S_MAX: Final = 366 * 86_400
MIRROR_SNAPSHOTS_MAX: Final = 16  # of one mirror; each records the changes for itself
CACHES_OMITTED_MAX: Final = 256  # by a mirror's snapshot; it holds further ones as it holds scratch directories
INDEXED_TOGETHER_MAX: Final = 500  # names and directories in one INDEX_NAMES
UNLISTED_MAX: Final = 4_096  # directories in one request for differences
SCHEDULES_MAX: Final = 1_024
OFF_SITE_MAX: Final = 64  # directories whose last backup is recorded
SNAPSHOT_NAME_BYTES_MAX: Final = 128
SNAPSHOT_PATH_BYTES_MAX: Final = 255  # of a directory's path that is recorded, for people
TAKE_MS: Final = 120_000  # by then the leader has taken a snapshot, or has given up
UPGRADE_FOR_MIRRORS: Final = "a mirror needs a finished upgrade of the cluster: run `shoal cluster upgrade finish`"
UPGRADE_FOR_USERS: Final = "users' snapshots need a finished upgrade of the cluster: `shoal cluster upgrade finish`"


def user_name(name: str, uid: int) -> str:
    """The full name of a user's snapshot. No other name has a tilde, so nobody can take one that another needs."""
    return f"{name}~{uid}"


def recorded_path(path: bytes) -> bytes:
    return path if len(path) <= SNAPSHOT_PATH_BYTES_MAX else b"..." + path[3 - SNAPSHOT_PATH_BYTES_MAX :]


class SnapshotState(enum.IntEnum):
    PENDING = 0  # rows are kept for it, and its chunks may not be on disk yet: no client sees it
    READY = 1
    REMOVED = 2  # its kept rows are being handed on to older snapshots, or dropped


class MissingWrites(Message, frozen=True):
    """A snapshot may lack writes of this client: its session has ended, or else there is no space for them."""

    session: SessionId
    client: str
    has_ended: bool

    def __str__(self) -> str:
        why = "it has stopped responding" if self.has_ended else "a quota or a pool is full"
        return f"session {self.session} ({self.client!r}) has not committed its last writes: {why}"


class Charge(Message, frozen=True):
    """What a user's snapshot holds of the account with this row ``V`` (`mds/model/history/charges.py`)."""

    account: bytes
    size_bytes: int
    files: int
    takes_all: bool = False  # also of files that count in other accounts


class UserRules(Message, frozen=True):
    """How many snapshots each user may have, and when they expire. ``count`` 0: users take none."""

    count: int = 4
    life_s: int = 7 * 86_400

    def expires_ns(self, snapshot: Snapshot) -> int | None:
        return None if snapshot.owner is None else snapshot.created_ns + self.life_s * 10**9


class Snapshot(Message, frozen=True):
    """The record of one snapshot.

    ``generation`` rises with each snapshot of the cluster. ``view``: see `base/snapshot_numbers.py`. ``next_ino``: no
    inode from this number on existed. ``kept_bytes``: of files that were changed or removed after it, and that no later
    snapshot has; clones count in each file.
    """

    generation: int
    name: str
    root: InodeId
    path: bytes  # of the root when the snapshot was taken
    view: int
    next_ino: int
    created_ns: int
    state: SnapshotState = SnapshotState.PENDING
    schedule: str = ""
    token: bytes = b""  # of the request, so that a repeated one finds its snapshot
    is_for_backup: bool = False  # it is not listed, and has the same inode numbers as the directory's previous one
    is_enclosed: bool = False  # not all users could reach its root, so no other directory lists it
    kept_bytes: int = 0
    missing: tuple[MissingWrites, ...] = ()  # only in the reply to the request that takes it
    # From cluster version 17 on. A mirror's snapshot holds scratch directories, and can be compared with a later one.
    mirror: str = ""
    caches: tuple[InodeId, ...] = ()  # the directories whose contents it omits
    name_index: int = 0  # see `mds/model/history/tracking.py`
    owner: int | None = None  # the user who has taken it; None: an operator
    top: InodeId = InodeId(0)  # of the user's request
    charges: tuple[Charge, ...] = ()

    def omits(self, directory: Inode) -> bool:
        """Whether it leaves out the contents of a directory that had this record."""
        return directory.ino in self.caches if self.mirror else directory.is_scratch

    def is_of(self, path: bytes) -> bool:
        return self.path == recorded_path(path)


class CreateSnapshot(Message, frozen=True):
    name: str
    root: InodeId
    path: bytes
    token: bytes = b""
    is_for_backup: bool = False
    schedule: str = ""
    mirror: str = ""
    owner: int | None = None
    top: InodeId = InodeId(0)


class ConfirmSnapshot(Message, frozen=True):
    generation: int


class RemoveSnapshot(Message, frozen=True):
    generation: int


class SweepSnapshot(Message, frozen=True):
    generation: int


class IndexNames(Message, frozen=True):
    name_index: int
    directories: tuple[InodeId, ...]


class SyncTarget(Message, frozen=True):
    """Put all chunks of the target on disk."""

    target: TargetId


class Swept(Message, frozen=True):
    done: bool


class Schedule(Message, frozen=True):
    """A snapshot of ``root`` in each period, of which the newest ``keep`` stay. ``keep`` 0 removes the schedule."""

    name: str
    root: InodeId
    path: bytes
    period_s: int
    keep: int
    since_ns: int = 0  # set when it is stored


class OffSiteBackup(Message, frozen=True):
    """The last backup of a directory. ``snapshot_ns``: the moment that it has; 0 removes the record."""

    path: bytes
    snapshot_ns: int
    max_age_s: int = 0  # beyond it the backup is overdue; 0: never


class ScheduleStatus(Message, frozen=True):
    """A schedule of snapshots, when its next one is due, and why this leader's last attempt failed, if it did."""

    schedule: Schedule
    due_ns: int
    is_missed: bool
    failure: str = ""


class SnapshotStatus(Message, frozen=True):
    """A summary of all snapshots, schedules and off-site backups.

    ``held_bytes``: the data that only snapshots have, one copy of it. ``removing``: removed snapshots whose space is
    not freed yet. ``missed``: the first of the schedules that are late.
    """

    count: int = 0
    held_bytes: int = 0
    newest_ns: int = 0
    removing: int = 0
    schedules: int = 0
    missed_count: int = 0
    missed: tuple[ScheduleStatus, ...] = ()
    backups: tuple[OffSiteBackup, ...] = ()
    overdue: tuple[bytes, ...] = ()  # paths of those


class ListSnapshots(Message, frozen=True):
    after: int = 0  # a generation
    mirror: str = ""  # the others may be left out


class SnapshotListing(Message, frozen=True):
    """One page of the snapshots that are ready, the oldest first."""

    snapshots: tuple[Snapshot, ...]
    eof: bool
    held_bytes: int
    user_rules: UserRules = UserRules()


class UserRequest(Message, frozen=True):
    """List the user's snapshots: after removing some, or taking one of the directory ``ino``. Names may be short or
    full.

    The tenants of different volumes have the same user ids. So a request has only the snapshots below ``top``, the root
    of its mount or grant, and not below ``outside``, the client's other grants. A removed directory is where it was.
    """

    who: Credentials
    ino: InodeId
    take: str | None = None
    remove: tuple[str, ...] = ()
    token: bytes = b""
    top: InodeId = ROOT_INODE
    outside: tuple[InodeId, ...] = ()


class UserListing(Message, frozen=True):
    """Each snapshot has only the charge of its owner."""

    snapshots: tuple[Snapshot, ...]
    rules: UserRules
    taken: str = ""  # its full name
    lacks_writes: bool = False


class ScheduleListing(Message, frozen=True):
    schedules: tuple[ScheduleStatus, ...]


class SnapshotProtection(Message, frozen=True):
    """The snapshots that hold a directory's contents, without those of mirrors and backups, and the most frequent
    schedule that takes such snapshots (``period_s`` 0: none). ``may_take``: its owner may take snapshots of it."""

    count: int = 0
    newest_ns: int = 0
    period_s: int = 0
    keep: int = 0
    may_take: bool = False


class Name(Message, frozen=True, gc=False):
    """A name in a snapshot. ``path`` leads from the snapshot's root, which has the parent 0 and an empty path."""

    parent: InodeId
    path: bytes

    @property
    def name(self) -> bytes:
        return self.path.rpartition(b"/")[2]


class Difference(Message, frozen=True, gc=False):
    """An inode in two snapshots of one directory, with its live number and all its names there. None: it is not in it.

    ``ranges``: the first and end bytes, in order, where a regular file may differ from the old one. All its other bytes
    are the same.
    """

    old: Inode | None
    new: Inode | None
    old_names: tuple[Name, ...]
    new_names: tuple[Name, ...]
    has_other_xattrs: bool = False
    ranges: tuple[tuple[int, int], ...] = ()

    @property
    def unchanged_bytes(self) -> int:
        """The length of the prefix that both have."""
        if self.old is None or self.new is None:
            return 0
        return self.ranges[0][0] if self.ranges else self.new.size_bytes


class Comparison(Message, frozen=True):
    """What is left of comparing two snapshots, given by their generations. ``old`` 0: an empty tree.

    ``after``: the inodes up to this number are compared; None: all are. ``unlisted``: directories whose entries are
    yet to be compared from a cookie on, the last one first. A client may hold some back for a later request.
    """

    old: int
    new: int
    after: int | None = 0
    unlisted: tuple[tuple[InodeId, int], ...] = ()


class Differences(Message, frozen=True):
    """One page, which may be empty although something is left."""

    items: tuple[Difference, ...]
    left: Comparison


class ListCaches(Message, frozen=True):
    generation: int


class CacheListing(Message, frozen=True):
    paths: tuple[bytes, ...] | None  # None: the leader is still indexing names, so ask again
