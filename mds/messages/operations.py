"""Mutations on the wire: the numbers of the operations, commands, and their outcomes."""

import enum
from typing import Final

import msgspec

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.method import Message
from shoalfs.mds.messages.records import Inode


class Op(enum.IntEnum):
    """Operations of the state machine. Their numbers are in the Raft log: never reuse or change one."""

    OPEN_SESSION = 1
    END_SESSION = 2
    RESERVE_CHUNKS = 3
    RESERVE_INODES = 4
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
    COMMIT_INLINE = 30
    COMMIT_EXTENTS = 31
    ALLOCATE = 32
    CLONE_RANGE = 33
    MERGE_EXTENTS = 34
    REAP = 40
    TRIM = 41
    REGISTER_TARGET = 50
    SET_TARGET_STATE = 51
    ADD_GARBAGE = 52
    DROP_GARBAGE = 53
    CHANGE_GROUP = 54
    SETTLE_GROUP = 55
    REMOVE_TARGET = 56
    SET_UPKEEP = 57
    SET_TARGET = 58
    CREATE_POOL = 60
    SET_POOL = 61
    MEND = 62
    PURGE_TRASH = 63
    RESTORE_TRASH = 64
    REMOVE_POOL = 65
    SET_QUOTA = 70
    REMOVE_QUOTA = 71
    COUNT_OPEN = 72
    DISCARD_CHUNKS = 73
    CHANGE_GRANTS = 80
    MARK_REALM = 81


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
    """``code`` 0: ``body`` is the operation's reply struct. Else: see base/errors.py."""

    code: int
    text: str = ""
    body: msgspec.Raw = msgspec.Raw(b"\xc0")


STEPS_TOGETHER_MAX: Final = 256


class Step(Message, frozen=True):
    """One change that a mount has made under write leases (docs/internals/leases.md)."""

    op: int  # CREATE, MKDIR, SYMLINK, LINK, UNLINK, RMDIR, RENAME or SETATTR
    body: msgspec.Raw  # the operation's request struct
    ino: InodeId  # what it makes, with a number reserved for the session, or links, removes, moves or changes
    replaced: InodeId = InodeId(0)  # what the new name of a rename leads to; 0: nothing
    at_ns: int | None = None  # the time that programs have seen; the leader uses its own if that is earlier, or if None


class Steps(Message, frozen=True):
    steps: tuple[Step, ...]  # at most STEPS_TOGETHER_MAX


class Stepped(Message, frozen=True):
    """``outcomes``: of the first steps; the others were not tried. Only that of a CREATE has a body. ``changed``: the
    inodes that were made or changed, and ``removed`` those of them that have no name any more, instead. ``made``: the
    new ones among ``changed``, each with whether it is a directory.

    In the :class:`Mutated`, ``directories`` has all of ``changed`` that are leased, and ``leased`` says whether the
    session has the write leases of ``made``, and the leases on their names. Each counts as open until its RELEASE.
    """

    outcomes: tuple[Outcome, ...]
    changed: tuple[InodeId, ...]
    removed: tuple[InodeId, ...]
    made: tuple[tuple[InodeId, bool], ...]


class Mutate(Message, frozen=True):
    session: SessionId  # 0 only for OPEN_SESSION and for commands of chunkservers and operators
    commands: tuple[Command, ...]


class Mutated(Message, frozen=True):
    """The outcomes in the order of the commands, and the Raft index at which they were applied. ``leased``: for each,
    whether the session may cache its inodes; empty: none. ``directories``: those in which names changed, as they are
    now, if the session may cache them; in no order."""

    index: int
    outcomes: tuple[Outcome, ...]
    leased: tuple[bool, ...] = ()
    directories: tuple[Inode, ...] = ()
