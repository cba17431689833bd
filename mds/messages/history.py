"""Snapshots of directories, their schedules, and off-site backups. Pure: data only.

`mds/messages/snapshot.py` is about something else: Raft's copies of the whole store.
"""

import enum
from typing import Final

from shoalfs.base.ids import InodeId, SessionId, TargetId
from shoalfs.base.method import Message

SNAPSHOTS_MAX: Final = 4_096
SCHEDULES_MAX: Final = 1_024
OFF_SITE_MAX: Final = 64  # directories whose last backup is recorded
SNAPSHOT_NAME_BYTES_MAX: Final = 128
SNAPSHOT_PATH_BYTES_MAX: Final = 255  # of a directory's path that is recorded, for people
TAKE_MS: Final = 120_000  # by then the leader has taken a snapshot, or has given up


def recorded_path(path: bytes) -> bytes:
    return path if len(path) <= SNAPSHOT_PATH_BYTES_MAX else b"..." + path[3 - SNAPSHOT_PATH_BYTES_MAX :]


class SnapshotState(enum.IntEnum):
    PENDING = 0  # rows are kept for it, and its chunks may not be on disk yet: no client sees it
    READY = 1
    REMOVED = 2  # its kept rows are being handed on to older snapshots, or dropped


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

    def is_of(self, path: bytes) -> bool:
        return self.path == recorded_path(path)


class MissingWrites(Message, frozen=True):
    """A snapshot may lack writes of this client: its session has ended, or else there is no space for them."""

    session: SessionId
    client: str
    has_ended: bool

    def __str__(self) -> str:
        why = "it has stopped responding" if self.has_ended else "a quota or a pool is full"
        return f"session {self.session} ({self.client!r}) has not committed its last writes: {why}"


class TakenSnapshot(Snapshot, frozen=True):
    """The reply to the request that takes it. ``missing`` is not stored."""

    missing: tuple[MissingWrites, ...] = ()


class CreateSnapshot(Message, frozen=True):
    name: str
    root: InodeId
    path: bytes
    token: bytes = b""
    is_for_backup: bool = False
    schedule: str = ""


class ConfirmSnapshot(Message, frozen=True):
    generation: int


class RemoveSnapshot(Message, frozen=True):
    generation: int


class SweepSnapshot(Message, frozen=True):
    generation: int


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


class SnapshotListing(Message, frozen=True):
    """One page of the snapshots that are ready, the oldest first."""

    snapshots: tuple[Snapshot, ...]
    eof: bool
    held_bytes: int


class ScheduleListing(Message, frozen=True):
    schedules: tuple[ScheduleStatus, ...]
