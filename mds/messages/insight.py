"""What `shoal ui` and `shoal profile` ask the leader. All of it only reads. Pure: data only."""

from typing import Final

from shoalfs.base.ids import InodeId, PoolId, SessionId
from shoalfs.base.method import Message, Method, Nothing
from shoalfs.mds.messages import CLIENTS, MDS, OPERATORS, Quota, Usage

USAGES_LISTED_MAX: Final = 250  # in one reply
HOLDUPS_KEPT_MS: Final = 300_000
CONTENDED_LISTED_MAX: Final = 32
PROFILE_MS: Final = 3_000


class ListUsage(Message, frozen=True):
    """The committed entries of a directory after ``cookie``. Unlike READDIR it recalls no write lease."""

    ino: InodeId
    cookie: int = 0


class EntryUsage(Message, frozen=True, gc=False):
    """One entry of a directory with its ``usage``: that of the file, or of all below a directory.

    ``pool`` is where its new chunks go.
    """

    name: bytes
    ino: InodeId
    is_dir: bool
    pool: PoolId
    usage: Usage
    quota: Quota | None = None
    mtime_ns: int = 0  # of a file
    link: bytes = b""  # the target of a symlink, if it is no longer than a name: the tag of a data set
    counts_elsewhere: bool = False  # a file with several names counts in the directory of only one


class UsageListing(Message, frozen=True):
    """One page of a directory's entries, with their usage.

    ``directory`` has no name. ``cookie`` is where the next page begins, or 0 on the last page.
    """

    directory: EntryUsage
    subdirectories: int
    entries: tuple[EntryUsage, ...]
    cookie: int


class Holdup(Message, frozen=True):
    """How long requests of one session (0: an operator or the leader) have waited for another. ``cause``: "lock",
    "write" (its uncommitted changes) or "cache" (its acknowledgement of a recall). ``ino``: of the last wait."""

    waiter: SessionId
    holder: SessionId
    cause: str
    ino: InodeId
    waits: int
    total_ms: int
    is_waiting: bool


class HoldupList(Message, frozen=True):
    items: tuple[Holdup, ...]


class Contended(Message, frozen=True):
    """How much sessions have got in each other's way at one inode.

    ``recalls``: of leases on a file, or on a directory and its names, for the sake of another session. ``waits``:
    requests of all sessions that have waited for those, or have changed a shared inode after another session.
    """

    ino: InodeId
    recalls: int
    waits: int
    waited_ms: int


class GetContention(Message, frozen=True):
    """Request the contention at these inodes in the last ``within_ms``; at most in the last HOLDUPS_KEPT_MS."""

    inos: tuple[InodeId, ...]
    within_ms: int


class ContendedList(Message, frozen=True):
    """The most contended first, and at most CONTENDED_LISTED_MAX."""

    items: tuple[Contended, ...]


class ProfileSession(Message, frozen=True):
    """Have the mount with this session record a profile for PROFILE_MS. Raises UnknownMethod if it is no mount."""

    session: SessionId


class Profiled(Message, frozen=True):
    profile: bytes  # as in fs/base/profile.py; the leader does not decode it


LIST_USAGE: Final = Method(440, "mds.list_usage", ListUsage, UsageListing, roles=OPERATORS)
LIST_HOLDUPS: Final = Method(441, "mds.list_holdups", Nothing, HoldupList, roles=OPERATORS)
PROFILE_SESSION: Final = Method(442, "mds.profile_session", ProfileSession, Profiled, roles=OPERATORS)
RECORD_PROFILE: Final = Method(443, "client.record_profile", Nothing, Profiled, roles=frozenset({MDS}))
LIST_CONTENDED: Final = Method(444, "mds.list_contended", Nothing, ContendedList, roles=OPERATORS)
GET_CONTENTION: Final = Method(445, "mds.get_contention", GetContention, ContendedList, roles=CLIENTS)
