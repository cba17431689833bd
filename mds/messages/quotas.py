"""Usage and quotas of directories, users and groups (docs/operations/quotas.md)."""

import enum
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.mds.messages.records import Credentials

USAGE_XATTR: Final = b"system.shoal.usage"  # not listed, so that no program copies it
LIMIT_MAX: Final = 1 << 62
GRACE_MS_DEFAULT: Final = 7 * 86_400_000
QUOTAS_LISTED_MAX: Final = 500  # in one reply
DEFAULT_ID: Final = (1 << 32) - 1  # no user or group has it; its quota is the default of those that have none


class AccountKind(enum.IntEnum):
    DIRECTORY = 0
    USER = 1
    GROUP = 2


class Account(Message, frozen=True, order=True, gc=False):
    """What has a usage, and may have a quota. ``id``: the directory's inode, the uid or the gid."""

    kind: AccountKind
    id: int

    @property
    def is_default(self) -> bool:
        """Whether it stands for all users, or all groups, without a quota of their own."""
        return self.id == DEFAULT_ID and self.kind is not AccountKind.DIRECTORY


class Usage(Message, frozen=False, gc=False):  # type: ignore[misc]  # mds/model/usage.py adds to it in place
    """All that is below a directory, without itself; or all that a user or group owns. ``size_bytes``: the bytes that
    files have, without holes and before redundancy, and large extended attributes. ``files``: everything but
    directories."""

    size_bytes: int = 0
    files: int = 0
    directories: int = 0

    @property
    def inodes(self) -> int:
        """What a limit on files counts."""
        return self.files + self.directories


class Limits(Message, frozen=True):
    """The limits of a quota; None means no limit.

    Limits on files count directories, too. A soft limit may be exceeded for ``grace_ms``, and then holds as a hard one
    does, until the usage is within it again.
    """

    size_bytes: int | None = None
    files: int | None = None
    soft_size_bytes: int | None = None
    soft_files: int | None = None
    grace_ms: int = GRACE_MS_DEFAULT

    @property
    def is_unlimited(self) -> bool:
        return (self.size_bytes, self.files, self.soft_size_bytes, self.soft_files) == (None, None, None, None)


class Quota(Message, frozen=True):
    """The quota of one account: its limits, and how far they are exceeded.

    ``size_over_ns``, ``files_over_ns``: since when the usage is beyond the soft limit; None exactly if it is not.
    ``overdraft_bytes``, ``overdraft_files``: what was accepted beyond the limits since the usage was last within them,
    because programs had seen it succeed (`mds/model/quota.py`). ``evict_above_bytes``: the directory is a cache of this
    size (`mds/leader/cache_eviction.py`); 0: it is none. ``ended_sessions``: how many sessions had ended when the
    overdraft began; from cluster version 12 on. ``default_ns``: the limits are those of the default quota that was set
    then; 0: they are the account's own.
    """

    limits: Limits
    size_over_ns: int | None = None
    files_over_ns: int | None = None
    overdraft_bytes: int = 0
    overdraft_files: int = 0
    evict_above_bytes: int = 0
    ended_sessions: int = 0
    default_ns: int = 0


class AccountStatus(Message, frozen=True):
    account: Account
    usage: Usage
    quota: Quota | None = None


class SetQuota(Message, frozen=True):
    """Replace all limits of the account. They may be below its usage: then it can only shrink. From cluster
    version 15 on, the id may be DEFAULT_ID; and a user or group may have no limit, so that no default applies."""

    account: Account
    limits: Limits


class RemoveQuota(Message, frozen=True):
    """Remove an account's quota, if it has one."""

    account: Account


class SetScratch(Message, frozen=True):
    """Make a directory the top of a scratch tree, or an ordinary one again. ``evict_above_bytes``: it is also a cache
    of this size; 0: it is none."""

    ino: InodeId
    is_scratch: bool
    evict_above_bytes: int = 0


class EvictFile(Message, frozen=True):
    """Remove a name below the directory ``cache``, unless its file was used after ``used_ns``."""

    cache: InodeId
    parent: InodeId
    name: bytes
    used_ns: int


class CountOpen(Message, frozen=True):
    """Count a removed file again, because it stays open. Only the leader proposes this.

    From cluster version 16 on the file may be in the trash, and ``is_closed`` ends the counting.
    """

    ino: InodeId
    is_closed: bool = False


class GetUsage(Message, frozen=True):
    """Request the usage and the quota of an account.

    ``who`` needs permission to read the directory, or must be the user, or in the group. Anybody may ask for a default.
    """

    who: Credentials
    account: Account


class ListQuotas(Message, frozen=True):
    """The accounts with a quota that come after ``after``, in their order."""

    after: Account | None = None


class ListOwners(Message, frozen=True):
    """The users, or the groups, that own something or have a quota of their own, from this id on."""

    kind: AccountKind
    first_id: int = 0


class GetCredits(Message, frozen=True):
    """Request credits for the accounts of a file in this directory. ``owner``: its user and group; None: any.
    ``is_restricted``: the reply must not depend on the usage of other directories."""

    directory: InodeId
    owner: tuple[int, int] | None = None
    is_restricted: bool = False


class Credit(Message, frozen=True):
    """What one session may add to an account in the next seconds, without asking."""

    size_bytes: int = 0
    files: int = 0


class AccountCredits(Message, frozen=True):
    """The credits of a user, a group and a directory.

    That of ``directory`` allows for the directories above it. ``everywhere`` holds for any directory. ``tree``: the
    directory's quota tree (`mds/model/links.py`); None: unknown.
    """

    user: Credit = Credit()
    group: Credit = Credit()
    directory: Credit = Credit()
    everywhere: Credit = Credit()
    tree: InodeId | None = None


class QuotaListing(Message, frozen=True):
    """One page of the quotas. ``after`` is where the next page begins, or None on the last page."""

    items: tuple[AccountStatus, ...]
    after: Account | None = None
