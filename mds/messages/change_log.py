"""The change log: its rows, the operations that keep it, and how it is read. Pure: data only.

Each change has a **position**: the time of its log entry in nanoseconds, raised as far as needed to be unique. So one
number serves as a cursor and as a time, and it is the same on all metadata nodes.
"""

import enum
from typing import Annotated, Final

from msgspec import Meta

from shoalfs.base.ids import ROOT_INODE, InodeId, SessionId
from shoalfs.base.method import Message, Method, Nothing
from shoalfs.mds.messages import CLIENTS, MDS, OPERATORS, Credentials, InodeList

OLDEST: Final = 0  # instead of a position: before the oldest change that is kept
NEWEST: Final = -1  # behind the last one
POSITION_MAX: Final = (1 << 63) - 1
KEEP_BYTES_MIN: Final = 1 << 20
ROWS_TOGETHER_MAX: Final = 500  # that one command indexes or drops
FINISHED_TOGETHER_MAX: Final = 100

_Number = Annotated[int, Meta(ge=0, le=POSITION_MAX)]


class Kind(enum.IntEnum):
    CREATE = 1
    WRITE = 2
    RENAME = 3
    EXCHANGE = 4
    REMOVE = 5
    PERMISSIONS = 6
    WHOLE_FILE = 7  # only in rows: a CREATE, and at the next position a WRITE
    NO_NEW_READER = 8  # only in rows: a PERMISSIONS that lets no user read who could not before


class Phase(enum.IntEnum):
    OFF = 0
    INDEXING = 1  # the names that exist are being indexed; nothing is recorded yet
    ON = 2


class LogState(Message, frozen=True):
    """All changes after the position ``kept_after`` are kept; the newest is at ``last``. ``size_bytes``: of their rows.
    ``index_from``: the key of the next name to index."""

    phase: Phase = Phase.OFF
    keep_s: int = 0
    keep_bytes: int = 0
    kept_after: int = 0
    last: int = 0
    size_bytes: int = 0
    index_from: bytes = b""


class Directory(Message, frozen=True, gc=False):
    """One component of a path, with the permissions that it had."""

    ino: InodeId
    name: bytes
    mode: int
    uid: int
    gid: int
    acl: bytes


class StoredChange(Message, frozen=True, gc=False):
    """One change, as a row of the log stores it.

    ``place`` and ``new_place`` are indexes into the row's ``places``. ``uid``: the user who made the change.
    """

    kind: Kind
    place: int
    name: bytes
    ino: InodeId
    mode: int
    size_bytes: int
    uid: int
    new_place: int = -1
    new_name: bytes = b""


class ChangeRow(Message, frozen=True):
    """Changes of one command, at the positions from ``first`` on. ``places``: directories, each from the root down."""

    first: int
    machine: str
    places: tuple[tuple[Directory, ...], ...]
    changes: tuple[StoredChange, ...]


class Unfinished(Message, frozen=True):
    """A session has written to a file, last at ``at_ns``, and may still have it open."""

    uid: int
    machine: str
    at_ns: int


class SetChangeLog(Message, frozen=True):
    """Turn the log on, or change its retention. Both 0: turn it off."""

    keep_s: int = 0
    keep_bytes: int = 0


class TendChangeLog(Message, frozen=True):
    """Drop these rows; without any, index the next names."""

    dropped: tuple[bytes, ...] = ()


class FinishWrites(Message, frozen=True):
    """The session has closed these files. That does not hold for those that it has written after ``until_ns``."""

    session: SessionId
    inos: tuple[InodeId, ...]
    until_ns: int


class ReadChangeLog(Message, frozen=True):
    """The changes after a position, at and below the directory ``ino`` or its present path. For a restricted client
    the leader limits them to those that were made ``within`` one directory, and ``outside`` of others."""

    who: Credentials
    ino: InodeId
    after: int
    within: InodeId = ROOT_INODE
    outside: tuple[InodeId, ...] = ()


class ListedChange(Message, frozen=True, gc=False):
    """Paths are relative to the directory; None: it is elsewhere, or the user may not list it."""

    position: int
    kind: Kind
    path: bytes | None
    new_path: bytes | None
    ino: InodeId
    mode: int
    size_bytes: int
    uid: int
    machine: str


class ChangePage(Message, frozen=True):
    """One page of the change log.

    ``reached``: where the next page begins. The reader has to check ``phase`` and ``kept_after``: an error could not
    bring its reason through the kernel.
    """

    cluster_id: bytes
    phase: Phase
    kept_after: int = 0
    reached: int = 0
    eof: bool = True
    changes: tuple[ListedChange, ...] = ()


class Part(enum.IntEnum):
    """What there is to list between two positions, in this order."""

    WHOLE_TREE = 0  # only for a reader that begins
    OLD_NAME = 1  # of an exchange
    NAME = 2


class Mark(Message, frozen=True, gc=False):
    """How far the arrivals in the directory ``top`` are listed: up to the position ``after``, and the parts before
    ``part``. If that part is a tree, its walk has passed ``cookie`` in ``directory``, and ``check`` is a checksum of
    the way there. With OLDEST, or with another directory as ``top``, the list begins with the whole tree."""

    after: int
    top: _Number = 0
    part: Part = Part.OLD_NAME
    directory: Annotated[InodeId, Meta(ge=0, le=POSITION_MAX)] = InodeId(0)
    cookie: _Number = 0
    check: _Number = 0


class ReadArrivals(Message, frozen=True):
    """Request the files that have arrived below a directory since ``mark``. ``outside`` is as in ReadChangeLog."""

    who: Credentials
    ino: InodeId
    mark: Mark
    outside: tuple[InodeId, ...] = ()


class ArrivedFile(Message, frozen=True, gc=False):
    mark: Mark
    path: bytes
    ino: InodeId
    size_bytes: int
    mtime_ns: int


class ArrivalPage(Message, frozen=True):
    """As ChangePage. Changes are missing if ``began`` is before ``kept_after``."""

    cluster_id: bytes
    phase: Phase
    kept_after: int
    began: Mark
    reached: Mark
    eof: bool = True
    files: tuple[ArrivedFile, ...] = ()


READ_CHANGE_LOG: Final = Method(480, "mds.read_change_log", ReadChangeLog, ChangePage, roles=CLIENTS)
GET_CHANGE_LOG: Final = Method(481, "mds.get_change_log", Nothing, LogState, roles=OPERATORS)
LIST_UNFINISHED: Final = Method(482, "client.list_unfinished", InodeList, InodeList, roles=frozenset({MDS}))
READ_ARRIVALS: Final = Method(489, "mds.read_arrivals", ReadArrivals, ArrivalPage, roles=CLIENTS)
