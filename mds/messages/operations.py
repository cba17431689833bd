"""Mutations on the wire: the numbers of the operations, what each changes, commands, and their outcomes."""

import enum
from collections.abc import Sequence
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.method import Message
from shoalfs.mds.messages import namespace
from shoalfs.mds.messages.cluster import DiscardChunks
from shoalfs.mds.messages.quotas import Account
from shoalfs.mds.messages.records import Inode
from shoalfs.mds.messages.scratch import SetJobQuota
from shoalfs.mds.messages.trash import PurgeOwn, RestoreOwn


class Op(enum.IntEnum):
    """Operations of the state machine. Their numbers are in the Raft log: never reuse or change one."""

    OPEN_SESSION = 1
    END_SESSION = 2
    RESERVE_CHUNKS = 3
    RESERVE_INODES = 4
    NOTE_SILENCE = 5
    CREATE = 10
    MKNOD = 11
    MKDIR = 12
    SYMLINK = 13
    LINK = 14
    UNLINK = 15
    RMDIR = 16
    RENAME = 17
    SETATTR = 18
    SETXATTR = 19
    REMOVEXATTR = 20
    TMPFILE = 22
    NOTE_READS = 23
    STEPS = 24
    PUT_FILE = 25
    DATE_DIRECTORY = 26
    COMMIT_INLINE = 30
    COMMIT_EXTENTS = 31
    ALLOCATE = 32
    CLONE_RANGE = 33
    MERGE_EXTENTS = 34
    RESERVE = 35
    REAP = 40
    TRIM = 41
    REAP_MANY = 42
    REGISTER_TARGET = 50
    SET_TARGET_STATE = 51
    ADD_GARBAGE = 52
    DROP_GARBAGE = 53
    CHANGE_GROUP = 54
    SETTLE_GROUP = 55
    REMOVE_TARGET = 56
    SET_UPKEEP = 57
    SET_TARGET = 58
    EXPECT_TARGET = 59
    CREATE_POOL = 60
    SET_POOL = 61
    MEND = 62
    PURGE_TRASH = 63
    RESTORE_TRASH = 64
    REMOVE_POOL = 65
    RESTORE_OWN = 66
    PURGE_OWN = 67
    SET_QUOTA = 70
    REMOVE_QUOTA = 71
    COUNT_OPEN = 72
    DISCARD_CHUNKS = 73
    SET_SCRATCH = 74
    EVICT_FILE = 75
    SET_SCRATCH_RULE = 76
    SET_JOB_QUOTA = 77
    CHANGE_GRANTS = 80
    MARK_REALM = 81
    CREATE_SNAPSHOT = 82
    CONFIRM_SNAPSHOT = 83
    REMOVE_SNAPSHOT = 84
    SWEEP_SNAPSHOT = 85
    SET_SCHEDULE = 86
    NOTE_BACKUP = 87
    INDEX_NAMES = 88
    SET_USER_SNAPSHOTS = 89
    SET_CHANGE_LOG = 90
    TEND_CHANGE_LOG = 91
    FINISH_WRITES = 92
    SET_LIMIT = 93
    COUNT_TIME = 100
    WATCH_INODES = 101
    EXPIRE_FILE = 102
    SET_MIRROR = 110


STEPS_TOGETHER_MAX: Final = 256
NEW_FILES: Final = 200  # in the place of a step's operation: see `mds/messages/packed_files.py`. No Op has this number


class Step(Message, frozen=True):
    """One change that a mount has made under write leases (docs/internals/steps.md)."""

    op: int  # one whose :class:`Footprint` allows it, or NEW_FILES
    body: msgspec.Raw  # the operation's request struct
    ino: InodeId  # what it makes, with a number reserved for the session, or links, removes, moves or changes
    replaced: InodeId = InodeId(0)  # what the new name of a rename leads to; 0: nothing
    at_ns: int | None = None  # the time that programs have seen; the leader uses its own if that is earlier, or if None


class Steps(Message, frozen=True):
    steps: tuple[Step, ...]  # at most STEPS_TOGETHER_MAX; here and in the reply, a NEW_FILES counts as its files
    # The slot, sequence number and count of the steps before them. From cluster version 14 on, none of these is tried
    # unless all of those were applied.
    after: tuple[int, int, int] | None = None


class Effect(enum.Enum):
    """What an operation changes of the things that clients cache."""

    NONE = enum.auto()
    ADDS_NAMES = enum.auto()
    REMOVES_NAMES = enum.auto()  # or replaces them: the inodes to which they lead change, too
    ATTRIBUTES = enum.auto()
    CONTENTS = enum.auto()


class Footprint(NamedTuple):
    """The names and inodes that an operation of clients changes, by the fields of its request.

    Derived from it: the leases that the leader recalls, what it checks for a restricted client, what a mount
    invalidates or commits first, and what a mount's successor may send again.
    """

    request: type[Message]
    effect: Effect = Effect.NONE
    names: tuple[tuple[str, str], ...] = ()  # for each name, the fields of its directory and of the name itself
    inodes: tuple[str, ...] = ()  # besides those directories
    is_repeatable: bool = False  # applying it again under a new sequence number does no harm, unless it appends
    is_step: bool = False  # a mount may apply it locally, and commit it as a :class:`Step`

    @property
    def changed(self) -> tuple[str, ...]:
        """The fields of all its inodes, including the directories."""
        return (*self.inodes, *(directory for directory, _ in self.names))


_NAME: Final = ("parent", "name")
_NEW_NAME: Final = ("new_parent", "new_name")

FOOTPRINTS: Final[dict[Op, Footprint]] = {
    Op.OPEN_SESSION: Footprint(namespace.OpenSession, is_repeatable=True),
    Op.END_SESSION: Footprint(namespace.EndSession, is_repeatable=True),
    Op.RESERVE_CHUNKS: Footprint(namespace.ReserveChunks, is_repeatable=True),
    Op.RESERVE_INODES: Footprint(namespace.ReserveInodes, is_repeatable=True),
    Op.DISCARD_CHUNKS: Footprint(DiscardChunks, is_repeatable=True),
    Op.STEPS: Footprint(Steps, is_repeatable=True),  # each step has its own footprint, and names its inodes
    Op.CREATE: Footprint(namespace.Create, Effect.ADDS_NAMES, (_NAME,), is_step=True),
    Op.MKNOD: Footprint(namespace.Mknod, Effect.ADDS_NAMES, (_NAME,)),
    Op.MKDIR: Footprint(namespace.Mkdir, Effect.ADDS_NAMES, (_NAME,), is_step=True),
    Op.SYMLINK: Footprint(namespace.Symlink, Effect.ADDS_NAMES, (_NAME,), is_step=True),
    Op.LINK: Footprint(namespace.Link, Effect.ADDS_NAMES, (_NEW_NAME,), ("ino",), is_step=True),
    Op.RESTORE_OWN: Footprint(RestoreOwn, Effect.ADDS_NAMES, (_NAME,), ("ino", "origin"), is_repeatable=True),
    Op.PURGE_OWN: Footprint(PurgeOwn, inodes=("origin",), is_repeatable=True),  # no effect: it has no name
    Op.SET_JOB_QUOTA: Footprint(SetJobQuota, inodes=("parent", "ino"), is_repeatable=True),
    Op.UNLINK: Footprint(namespace.Unlink, Effect.REMOVES_NAMES, (_NAME,), is_step=True),
    Op.RMDIR: Footprint(namespace.Rmdir, Effect.REMOVES_NAMES, (_NAME,), is_step=True),
    Op.RENAME: Footprint(namespace.Rename, Effect.REMOVES_NAMES, (_NAME, _NEW_NAME), is_step=True),
    Op.PUT_FILE: Footprint(namespace.PutFile, Effect.REMOVES_NAMES, (_NAME,)),
    Op.SETATTR: Footprint(namespace.SetAttr, Effect.ATTRIBUTES, inodes=("ino",), is_step=True),
    Op.SETXATTR: Footprint(namespace.SetXattr, Effect.ATTRIBUTES, inodes=("ino",), is_step=True),
    Op.REMOVEXATTR: Footprint(namespace.RemoveXattr, Effect.ATTRIBUTES, inodes=("ino",)),
    Op.TMPFILE: Footprint(namespace.Tmpfile, inodes=("parent",)),  # no effect: the file is in no directory
    Op.COMMIT_INLINE: Footprint(
        namespace.CommitInline, Effect.CONTENTS, inodes=("ino",), is_repeatable=True, is_step=True
    ),
    Op.COMMIT_EXTENTS: Footprint(
        namespace.CommitExtents, Effect.CONTENTS, inodes=("ino",), is_repeatable=True, is_step=True
    ),
    Op.ALLOCATE: Footprint(namespace.Allocate, Effect.CONTENTS, inodes=("ino",), is_repeatable=True),
    Op.CLONE_RANGE: Footprint(namespace.CloneRange, Effect.CONTENTS, inodes=("ino",), is_repeatable=True),
    # No effect: the bytes stay the same, and the old chunks stay for the grace period.
    Op.MERGE_EXTENTS: Footprint(namespace.MergeExtents, inodes=("ino",), is_repeatable=True),
}
"""One for each operation that clients may send."""

FOOTPRINT_OF: Final = {footprint.request: footprint for footprint in FOOTPRINTS.values()}
_NAME_GETTERS: Final = {
    request: [attrgetter(*fields) for fields in footprint.names] for request, footprint in FOOTPRINT_OF.items()
}


def requests_with(*effects: Effect) -> tuple[type[Message], ...]:
    return tuple(footprint.request for footprint in FOOTPRINTS.values() if footprint.effect in effects)


def names_of(request: Message) -> Sequence[tuple[InodeId, bytes]]:
    """The names that a mutation changes, each with its directory."""
    getters = _NAME_GETTERS.get(type(request))
    return [get(request) for get in getters] if getters else []


class Command(Message, frozen=True):
    """One mutation of one session.

    Of the commands of one (session, slot), only one with a higher ``seq`` than the last is applied. The same ``seq``
    returns the recorded outcome; a lower one is refused with StaleOperation.
    """

    slot: int  # 0..SLOTS_PER_SESSION-1; at most one outstanding command each
    seq: int  # 1.. per slot
    op: int  # Op
    body: msgspec.Raw  # the operation's request struct


class Outcome(Message, frozen=True):
    """The result of one command.

    With ``code`` 0, ``body`` is the operation's reply; for other codes see base/errors.py.
    """

    code: int
    text: str = ""
    body: msgspec.Raw = msgspec.Raw(b"\xc0")


class Stepped(Message, frozen=True):
    """The result of a batch of steps.

    ``outcomes`` are those of the first steps; the others were not tried. Only that of a CREATE has a body. ``changed``
    has the inodes that were made or changed, except those without a name any more, which are in ``removed``. ``made``
    has the new ones among ``changed``, each with whether it is a directory.

    In the :class:`Mutated`, ``directories`` has all of ``changed`` that are leased, and ``leased`` says whether the
    session has the write leases of ``made``, and the leases on their names. Each counts as open until its RELEASE.
    """

    outcomes: tuple[Outcome, ...]
    changed: tuple[InodeId, ...]
    removed: tuple[InodeId, ...]
    made: tuple[tuple[InodeId, bool], ...]


class RawStepped(Message, frozen=True):
    """A :class:`Stepped` whose outcomes stay encoded. The leader seldom needs them."""

    outcomes: msgspec.Raw
    changed: tuple[InodeId, ...]
    removed: tuple[InodeId, ...]
    made: tuple[tuple[InodeId, bool], ...]

    def with_files(self) -> list[msgspec.Raw]:
        """The bodies of the steps that have created a file, or linked chunks to one. Each begins with its inode."""
        outcomes = msgspec.msgpack.decode(self.outcomes, type=list[Outcome])
        return [outcome.body for outcome in outcomes if not outcome.code and len(outcome.body) > 1]


class Mutate(Message, frozen=True):
    """A request to apply commands of one session, in order.

    With ``at_once`` it is refused with EWOULDBLOCK if a command would have to wait for another client.
    ``heeds_owners``: the client creates files by itself only for the owners that ``Mutated.owners`` allows.
    """

    session: SessionId  # 0 only for the operations that `mds/ops/table.py` has outside of sessions
    commands: tuple[Command, ...]
    at_once: bool = False
    heeds_owners: bool = False


class Mutated(Message, frozen=True):
    """The outcomes in the order of the commands, and the Raft index at which they were applied. ``leased``: for each,
    whether the session may cache its inodes; empty: none. ``directories``: those in which names changed, as they are
    now, if the session may cache them; in no order. ``steps_max``: others are waiting, so the next request should have
    no more steps; 0: any number. ``owners``: users and groups for which the commands have made something, or were
    refused, each with whether its quota has ample room (`mds/leader/quota_leases.py`)."""

    index: int
    outcomes: tuple[Outcome, ...]
    leased: tuple[bool, ...] = ()
    directories: tuple[Inode, ...] = ()
    steps_max: int = 0
    owners: tuple[tuple[Account, bool], ...] = ()


def command_of(op: int, request: Message, slot: int = 0, seq: int = 0) -> Command:
    """Outside of a session a command needs no slot and no sequence number."""
    return Command(slot, seq, op, msgspec.Raw(msgspec.msgpack.encode(request)))


def without_session(op: int, request: Message) -> Mutate:
    """A request for one mutation outside of any session. No outcome is recorded, so a retry applies it again."""
    return Mutate(SessionId(0), (command_of(op, request),))
