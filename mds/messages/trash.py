"""The trash on the wire: what a client says about a removal, and the requests that list, restore and purge."""

import enum
from typing import Final

from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.mds.messages.records import Credentials, Inode

PROGRAM_BYTES_MAX: Final = 16  # as of a process in Linux; a part of the log's format
LOST: Final = b"?"  # stands in a listed path for directories that are not known any more

TrashPosition = tuple[int, InodeId]
"""The time and the inode of an entry. No two entries have the same."""


class Removal(Message, frozen=True, gc=False):
    """Who removes a name, as its client has seen it (`fs/vfs/removals.py`). By this a restore finds the names that went
    together. Both times are by the client's clock."""

    process: int  # a random number
    program: bytes
    is_command: bool  # the process does nothing but remove, as rm(1)
    at_ns: int
    listed_ns: int  # when the process last began to list the name's directory; 0: it has not


REPLACEMENT: Final = Removal(0, b"", is_command=False, at_ns=0, listed_ns=0)
"""The name was not removed: it leads to another file."""

FROM_SCRATCH: Final = Removal(0, b"scratch", is_command=False, at_ns=0, listed_ns=0)
"""A directory whose files have skipped the trash. It is kept only for the paths of other entries, such as expired
files, and comes back only with them: alone it would pass for a restored tree."""


class TrashKind(enum.IntEnum):
    """What an entry of the trash stands for. All but the first exist from cluster version 16 on."""

    INODE = 0  # a file or directory that has lost its last name
    LINK = 1  # a name of a file that had others
    PURGED = 2  # a name whose file was deleted before the entry's time was over
    RESTORED = 3  # a directory that is back, while what was in it may still wait


class ListTrash(Message, frozen=True):
    """The oldest entries first, after (``after_ns``, ``after_ino``). Only those that were removed before ``until_ns``,
    at the path ``below`` or under it, and whose owner is ``uid``.
    ``is_resumable``: the caller goes on at ``reached``, so a page may end before it has an entry. ``search``: any
    number that is the same for all pages of one search by a user, and for no other. ``has_kinds``: the caller knows
    TrashKind; otherwise it gets only entries of the first kind."""

    after_ns: int = 0
    after_ino: int = 0
    count: int = 1000
    until_ns: int | None = None
    below: bytes = b""
    uid: int | None = None
    is_resumable: bool = False
    search: int = 0
    has_kinds: bool = False


class ListOwnTrash(Message, frozen=True):
    """What ``who`` may restore of all that was removed below the directory ``ino``, with paths from there. For a
    restricted client the leader sets ``grants``, the roots of all its grants; only that of the first is listed."""

    who: Credentials
    ino: InodeId
    query: ListTrash
    grants: tuple[InodeId, ...] = ()


class Trashed(Message, frozen=True):
    """One entry of the trash.

    ``path`` is where it was, as far as its parent directories are known; they may be in the trash themselves.
    ``parent_trashed``: its parent is in the trash. ``removed_above`` lists all directories above it that are, from the
    top. ``remover`` is the user who removed it, and ``removal`` the process, if
    these were recorded. Unless ``kind`` is INODE, ``inode`` is as it was when the entry was made.
    """

    inode: Inode
    deleted_ns: int
    parent: InodeId
    name: bytes
    path: bytes
    parent_trashed: bool
    removed_above: tuple[InodeId, ...] = ()
    remover: int | None = None
    removal: Removal | None = None
    kind: TrashKind = TrashKind.INODE


class TrashListing(Message, frozen=True):
    """One page of the trash.

    ``reached``: the time and the inode after which the next page begins. ``withheld``: how
    many entries the user has removed, and may not restore. ``dropped_ns``: as in TrashReach.
    """

    items: tuple[Trashed, ...]
    eof: bool
    reached: tuple[int, int]
    withheld: int = 0
    dropped_ns: int = 0


class TrashReach(Message, frozen=True):
    """How far back the trash reaches. Each field is the time of a removal; 0: there is none within the retention."""

    oldest_ns: int = 0  # of a file or directory that is kept
    purged_ns: int = 0  # the latest whose entry was purged early
    dropped_ns: int = 0  # the latest of those that has left no entry of the kind PURGED


class PurgeCause(enum.IntEnum):
    DUE = 0  # the retention is over, or an operator has asked
    FULL_POOL = 1
    FULL_STORE = 2


class PurgeTrash(Message, frozen=True):
    """Remove these inodes and these ``entries`` from the trash. Those that are not in it are ignored. The last two
    fields count from cluster version 16 on."""

    inos: tuple[InodeId, ...]
    entries: tuple[TrashPosition, ...] = ()
    cause: int = PurgeCause.DUE


class PurgeOwn(Message, frozen=True):
    """Remove an entry whose file belongs to ``who`` from the trash, if it is there. ``origin``: as in RestoreOwn."""

    who: Credentials
    ino: InodeId
    deleted_ns: int
    origin: InodeId


class RestoreTrash(Message, frozen=True):
    """Restore an inode from the trash as ``name`` in ``parent``; ``parent`` 0: where it was. ``deleted_ns`` chooses
    among its entries, from cluster version 16 on; 0: that of its last name."""

    ino: InodeId
    parent: InodeId = InodeId(0)
    name: bytes = b""
    deleted_ns: int = 0


class RestoreOwn(Message, frozen=True):
    """Restore an inode from the trash as ``name`` in ``parent``, with the rights of ``who``. ``origin``: the nearest
    directory above its old name that still exists. The caller has reached both directories. ``only_in_place``: refuse
    any other name than the old one, because the caller's path may have come to lead elsewhere. ``deleted_ns``: as in
    RestoreTrash."""

    who: Credentials
    ino: InodeId
    origin: InodeId
    parent: InodeId
    name: bytes
    only_in_place: bool = False
    deleted_ns: int = 0
