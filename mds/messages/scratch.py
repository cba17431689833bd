"""The rules of scratch directories: when their files expire, and who gives quotas to jobs. Pure.

**Uses.** Below an expiring directory every file and directory is *watched*: ``Inode.watched_ns`` is not 0. New ones
inherit that, and the leader marks the others. Clients report each open and close of a watched file, whatever their
options (`fs/vfs/file_uses.py`). No use before the mark is known, so no age counts from earlier.

**Age** counts from the latest of a file's last use, its ctime, and ``watched_ns`` of the directories up to the top:
when each was marked or moved, and when the expiry was set. It counts only the time in which the cluster has run.
"""

from typing import Final

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.mds.messages.quotas import Limits
from shoalfs.mds.messages.records import Credentials, Inode

SCRATCH_RULES_MAX: Final = 1_000
EXPIRE_MS_MIN: Final = 1_000
EXPIRE_MS_MAX: Final = 3_650 * 86_400_000
EXPIRY_PROGRAM: Final = b"expiry"  # as the trash names what has removed a file
USE_MS_MAX: Final = 86_400_000
_USE_MS_MIN: Final = 200


def use_ms(expire_ms: int) -> int:
    """Return how exact the time of a use is: one is recorded only if the last is longer ago than this."""
    return max(_USE_MS_MIN, min(expire_ms // 40, USE_MS_MAX))


def lifetime_ns(expire_ms: int) -> int:
    """Return the age at which a file goes. It allows for the uses that the clients and the leader have left out."""
    return (expire_ms + 2 * use_ms(expire_ms)) * 1_000_000


def may_expire(inode: Inode) -> bool:
    """Only regular files have uses that clients see. Sealed ones are the versions of data sets."""
    return inode.is_file and not inode.is_sealed


class ExpiryClock(Message, frozen=True):
    """The time in which the cluster has run, up to ``counted_ns`` in the log.

    ``gaps``: the end and the length of each span that does not count, the oldest first. The cluster was off or had no
    leader then, or its clock has jumped.
    """

    counted_ns: int = 0
    gaps: tuple[tuple[int, int], ...] = ()

    def age_ns(self, since_ns: int) -> int:
        lost_ns = sum([min(length_ns, end_ns - since_ns) for end_ns, length_ns in self.gaps if end_ns > since_ns])
        return max(0, self.counted_ns - since_ns - lost_ns)


class ScratchRule(Message, frozen=True):
    """Make the directory a scratch directory with this rule. ``expire_ms``: files go to the trash when they were unused
    for so long; 0: never. ``has_job_quotas``: its owner and root may set the quotas of its subdirectories."""

    ino: InodeId
    expire_ms: int = 0
    has_job_quotas: bool = False


class ScratchRules(Message, frozen=True):
    """The one row with all rules. Those of removed directories stay until it is written again."""

    rules: tuple[ScratchRule, ...] = ()
    clock: ExpiryClock = ExpiryClock()


class GetScratch(Message, frozen=True):
    ino: InodeId


class ScratchStatus(Message, frozen=True):
    """What holds in one directory. The nearest scratch directory decides, which is ``levels`` above it; None: there is
    none.

    ``since_ns``: no age in the directory counts from earlier; None: its files are not watched yet. ``paused``: why the
    leader lets no file expire now.
    """

    levels: int | None = None
    expire_ms: int = 0
    has_job_quotas: bool = False
    since_ns: int | None = None
    clock: ExpiryClock = ExpiryClock()
    paused: str = ""

    def below(self, directory: Inode) -> ScratchStatus:
        """Return the status of a subdirectory that is no scratch directory itself."""
        is_watched = self.since_ns is not None and directory.watched_ns
        since_ns = max(self.since_ns or 0, directory.watched_ns) if is_watched else None
        return replace(self, levels=None if self.levels is None else self.levels + 1, since_ns=since_ns)

    def left_ns(self, file: Inode) -> int | None:
        """Return how much longer a file in the directory stays without a use, at least. None: it does not expire."""
        if not self.expire_ms or not may_expire(file):
            return None
        if self.since_ns is None or not file.watched_ns:
            return lifetime_ns(self.expire_ms)
        return max(0, lifetime_ns(self.expire_ms) - self.clock.age_ns(max(self.since_ns, used_ns(file))))


def used_ns(file: Inode) -> int:
    """Return the last known use or change of a watched file. A mount may date its ctime before its birth in the log."""
    return max(file.watched_ns, file.ctime_ns, file.btime_ns)


class CountTime(Message, frozen=True):
    """Advance the ExpiryClock: since the last such command the leader has run for ``ran_ms``, by a clock that nobody
    sets. ``behind_ms``: its time of day, by which mounts date their changes, has fallen so far behind the log's."""

    ran_ms: int
    behind_ms: int = 0


class WatchInodes(Message, frozen=True):
    """Have clients report the uses of these inodes from now on."""

    inos: tuple[InodeId, ...]


class ExpireFile(Message, frozen=True):
    """Move this name to the trash, if it still leads to ``ino`` and that has expired."""

    parent: InodeId
    name: bytes
    ino: InodeId


class SetJobQuota(Message, frozen=True):
    """Replace the limits of ``ino``, a subdirectory of ``parent``, which has job quotas. Without any limit its quota is
    removed."""

    who: Credentials
    parent: InodeId
    ino: InodeId
    limits: Limits
