"""What an operation knows besides its request."""

import enum
import errno
from collections.abc import Sequence
from typing import Protocol

import msgspec

from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.ids import SessionId
from shoalfs.base.limits import TIME_NS_MAX, TIME_NS_MIN
from shoalfs.base.versions import NEWEST_VERSION
from shoalfs.mds.messages import Create, Inode
from shoalfs.mds.messages.change_log import Unfinished
from shoalfs.mds.store.bounds import BOUNDS, Bounds
from shoalfs.mds.store.replay import RULES, Rules


class Quotas(enum.Enum):
    """How quotas apply to an operation (`mds/model/quota.py`)."""

    STRICT = enum.auto()
    PROMISED = enum.auto()  # a program has seen it succeed
    CHECKED = enum.auto()  # it is a part of one that was checked as a whole


class ChangeLog(Protocol):
    """Records the changes of operations whose reply does not say what they have changed: see
    `mds/model/changes/writer.py`.
    """

    def changing(self, inode: Inode, rules: Rules) -> None: ...

    def applied(self, request: object, inodes: Sequence[Inode]) -> None: ...

    def created(self, request: Create, file: Inode) -> None: ...

    def finished(self, file: Inode, write: Unfinished) -> None: ...


class Context(msgspec.Struct, frozen=True, gc=False):
    now_ns: int  # monotone over the whole log
    session: SessionId  # a live one; 0 for commands of the leader, a chunkserver or an operator
    bounds: Bounds = BOUNDS
    is_full: bool = False
    rules: Rules = RULES  # others only for entries of older releases
    quotas: Quotas = Quotas.STRICT
    cluster_version: int = NEWEST_VERSION  # says which features are switched on
    changes: ChangeLog | None = None  # None: the change log is off
    late_ns: int = 0  # of a step: the log's time, from which the trash counts, is so much after ``now_ns``
    is_copier: bool = False  # the session is that of a mirror's copier, whose removals skip the trash

    def written_ns(self, asked_ns: int | None) -> int | None:
        """Return when a program wrote what is committed, as the request says; None: now. Raises BadMessage."""
        if asked_ns is None or not self.rules.write_times:
            return None
        if not TIME_NS_MIN <= asked_ns <= TIME_NS_MAX:
            raise BadMessage(f"a file cannot be written at {asked_ns}")
        return asked_ns

    def changed_ns(self, asked_ns: int | None, before_ns: int) -> int:
        """The ctime that a commit gives a file which had ``before_ns``. One that the request names is neither from the
        future nor the old one, because programs that look for changes compare it."""
        if asked_ns is None or not self.rules.commit_ctimes:
            return self.now_ns
        return min(max(asked_ns, before_ns + 1), self.now_ns)

    def filled_ns(self, asked_ns: int | None, file: Inode) -> int:
        """As :meth:`changed_ns`, for a commit of bytes. The first ones may keep the ctime: a file that stays open is
        created ahead of them, with the times that programs have seen."""
        is_first = file.data_version == 1 and self.rules.shown_times
        return self.changed_ns(asked_ns, file.ctime_ns - is_first)

    def check_growth(self) -> None:
        """Check for room, before the first write of an operation that enlarges the store permanently.

        Raises ENOSPC if it is full.

        Operations that remove, rename or change attributes are never refused: they need little space, and free some.
        """
        if self.is_full:
            raise PosixError(errno.ENOSPC, "the metadata service has no room for more: see `shoal status`")

    def check_more_bytes(self, inode: Inode) -> None:
        """As :meth:`check_growth`, for a write to a file. The first bytes of a file are always accepted: it was created
        while there was space, and the program that closed it relies on them. Raises ENOSPC."""
        if inode.data_version > 1:
            self.check_growth()
