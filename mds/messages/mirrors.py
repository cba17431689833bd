"""Mirrors: directories that `shoal sync --every` keeps current at another cluster. Pure: data only.

Each of the two clusters has a record of the mirror, and neither knows how to reach the other: the copier writes both.
docs/internals/mirrors.md has the life of a record.
"""

import enum
from typing import Final

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.method import Message, Method, Nothing
from shoalfs.mds.messages import OPERATORS, SetScratch, Usage

MIRRORS_MAX: Final = 128  # records of one cluster
MIRROR_BYTES_MAX: Final = 4_096  # of one record
MARKS_MAX: Final = 64  # in one SetMirror
_LATE_PERIODS: Final = 5
_LATE_S_MIN: Final = 900


class Role(enum.IntEnum):
    """What a cluster's directory is in a mirror."""

    SOURCE = 0
    COPY = 1
    TAKING_OVER = 2  # a copy that is being returned to its last whole moment
    TAKEN_OVER = 3  # an ordinary directory. The record refuses the old source's passes, and lets the mirror go back


class Mirror(Message, frozen=True):
    """One cluster's record of a mirror. ``moment_ns`` is by the clock of the source's cluster."""

    id: str  # the same at both clusters, and in both directions
    role: Role
    root: InodeId
    path: bytes  # of the root, for people
    peer: str  # the other cluster, for people
    peer_path: bytes
    every_s: int = 0
    since_ns: int = 0  # when it got this role; set when it is stored
    moment_ns: int = 0  # the last state of the source that the copy has whole; 0: none yet
    arrived_ns: int = 0  # when that was recorded here; set when it is stored
    max_lag_s: int = 0  # see :meth:`is_late`
    left_out: tuple[bytes, ...] = ()  # the first of the caches below the root, whose contents are not copied
    left_out_count: int = 0
    failure: str = ""  # why the last pass has failed, if the copier could still say so here
    is_dataset: bool = False  # of `shoal dataset mirror`: the record only reports, and has none of the fields below
    epoch: int = 0  # rises by one with each change, so a copier that has lost the copy cannot record anything
    term: int = 0  # the number of takeovers
    writer: SessionId = SessionId(0)  # the only session that may change a copy
    whole: str = ""  # this cluster's snapshot of ``moment_ns``
    next: str = ""  # the snapshot of the pass that is under way
    next_ns: int = 0  # its moment, once the source has taken it
    undone: str = ""  # a snapshot of the copy, which is being returned from that to ``whole``
    is_staged: bool = False  # all files of the pass, or of the return, are in the copy under hidden names
    keeps_undone: bool = False  # the copy was the source, so what it loses by that return stays in a snapshot
    taken: tuple[int, int] = (0, 0)  # the bytes and inodes that the copy had when it took over; set when it is stored

    @property
    def is_read_only(self) -> bool:
        return not self.is_dataset and self.role in (Role.COPY, Role.TAKING_OVER)

    @property
    def snapshots(self) -> tuple[str, ...]:
        """The names of those that it needs."""
        return self.whole, self.next, self.undone

    def lag_s(self, now_ns: int) -> int:
        """The age of what the copy has; before the first whole moment, that of the mirror. If the source's clock is
        ahead, it counts from the arrival."""
        return max(0, now_ns - (min(self.moment_ns, self.arrived_ns or self.moment_ns) or self.since_ns)) // 10**9

    def is_late(self, now_ns: int) -> bool:
        """Whether the lag is beyond ``max_lag_s``; without that, beyond five periods and a quarter of an hour."""
        lag_s_max = self.max_lag_s or max(_LATE_PERIODS * self.every_s, _LATE_S_MIN)
        return self.role in (Role.SOURCE, Role.COPY) and self.lag_s(now_ns) > lag_s_max


class Mirrors(Message, frozen=True):
    """The row with all records. ``above``: the directories above read-only copies, except the root directory."""

    items: tuple[Mirror, ...] = ()
    above: tuple[InodeId, ...] = ()


class SetMirror(Message, frozen=True):
    """Store a record, whose epoch is one above that of the stored one, or 1. It may be repeated.

    ``marks``: the directories of a copy that become or cease to be scratch. ``forgets``: remove the record instead.
    ``growth``: what the pass that begins will have added in the end.
    """

    mirror: Mirror
    marks: tuple[SetScratch, ...] = ()
    forgets: bool = False
    growth: Usage | None = None


class HoldNames(Message, frozen=True):
    """Add these directories to those whose names other sessions wait for (`mds/leases/holds.py`); with none, end that.
    ``session`` is the writer of a copy."""

    session: SessionId
    directories: tuple[InodeId, ...]


class MirrorListing(Message, frozen=True):
    mirrors: tuple[Mirror, ...]
    now_ns: int  # by the leader's clock


SET_MIRROR: Final = Method(590, "mds.set_mirror", SetMirror, Mirror, roles=OPERATORS)
HOLD_NAMES: Final = Method(589, "mds.hold_names", HoldNames, Nothing, roles=OPERATORS)
LIST_MIRRORS: Final = Method(591, "mds.list_mirrors", Nothing, MirrorListing, roles=OPERATORS, has_long_reply=True)
