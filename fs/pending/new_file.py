"""NewFile: a **pending file**, one that a program has created locally and may still be writing; and the entries of the
queue (`fs/pending/change_queue.py`). Pure.

The request that creates such a file takes in attributes, and another name in the same directory, for as long as no
other call comes between. It gets the file's content last, when it is sent.
"""

import errno
import stat
from dataclasses import dataclass
from typing import Final

import msgspec

from shoalfs.base.errors import BadMessage, NotAllowed, PosixError, SessionGone, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.data.pending_writes import Held, fit_in_create
from shoalfs.mds import messages as m
from shoalfs.mds.messages.new_files import NO_ATTRIBUTES, is_plain_mode, may_own

_SPECIAL: Final = stat.S_ISUID | stat.S_ISGID
_FOR_NOW: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EAGAIN})
"""The leader refuses a change for now. All other errors are final."""
_BY_ANY_STEP: Final = ("nlink", "parent", "xattr_bytes")
_BY_SETATTR: Final = ("mode", "acl", "uid", "gid", "atime_ns", "mtime_ns")


class Entry(msgspec.Struct, eq=False, gc=False):
    ino: InodeId
    step: m.Step | None = None  # None: it is waiting
    inodes: tuple[InodeId, ...] = ()  # of a complete step: those whose attributes it has shown
    number: int = 0
    is_promised: bool = True
    has_receipts: bool = False  # which the leader may refuse
    has_more: bool = False
    acl_bytes: int = 0  # of the file that it creates


@dataclass(slots=True, eq=False)
class NewFile:
    request: m.Create  # with its inode number, without content
    due_s: float  # if it is still open then, it is created without content
    number: int  # of its record, and of its entry
    has_claim: bool = False  # it was created under one (`fs/pending/claimed_names.py`)
    is_recalled: bool = False  # that claim, or the lease of its directory
    directory_ns: int | None = None  # the time that its name has given the directory
    entry: Entry | None = None
    was_sent: bool = False
    has_setattr: bool = False  # a step behind its entry sets attributes
    acl_bytes: int = 0  # at most

    @property
    def is_promised(self) -> bool:
        """Whether it is created before all later changes: it is closed, or a step removes it."""
        return self.entry is not None and self.entry.is_promised

    @property
    def is_ready(self) -> bool:
        """Whether its request is complete, and may be on its way."""
        return self.entry is not None and self.entry.step is not None

    @property
    def is_claimed(self) -> bool:
        """Whether the leader certainly has a claim on its name."""
        return self.has_claim and not self.was_sent and not self.is_recalled

    @property
    def is_private(self) -> bool:
        """Whether this mount may decide its locks. Not in a shared directory: there the leader makes the mounts take
        turns with a lock file (`mds/locks/turns.py`)."""
        return not (self.was_sent or self.has_claim)

    def is_due(self, now_s: float) -> bool:
        return self.entry is None and self.due_s <= now_s

    def sent_with(self, held: Held) -> m.Create:
        """The request, with this content."""
        self.was_sent, given = True, self.request.attributes
        if self.directory_ns is not None:
            given = msgspec.structs.replace(given or NO_ATTRIBUTES, directory_ns=self.directory_ns)
        return msgspec.structs.replace(
            self.request, attributes=given, data=held.data, extents=held.extents, receipts=held.receipts
        )

    def with_steps(self, inode: m.Inode, stepped: m.Inode) -> m.Inode:
        """``inode`` with what the steps behind its entry have changed, which is never its content."""
        fields = _BY_ANY_STEP + _BY_SETATTR if self.has_setattr else _BY_ANY_STEP
        changed = {name: getattr(stepped, name) for name in fields}
        return msgspec.structs.replace(inode, ctime_ns=max(inode.ctime_ns, stepped.ctime_ns), **changed)

    def set_attributes(self, request: m.SetAttr, now_ns: int) -> m.NewAttributes | None:
        """Set attributes that are committed with the file. None: its CREATE may not carry them."""
        if self.is_ready or request.size_bytes is not None:
            return None
        maker = self.request.who
        asked = m.NewAttributes(request.mode, request.uid, request.gid, request.atime_ns, request.mtime_ns)
        if request.who.uid != maker.uid or asked == NO_ATTRIBUTES or not is_plain_mode(asked.mode):
            return None
        if m.NOW in (request.atime_ns, request.mtime_ns):
            return None  # the leader sets that time
        if not may_own(maker, asked):
            return None
        self.attach(asked, now_ns)
        return asked

    def settle_times(self, inode: m.Inode) -> bool:
        """A program gets the times of this file, so they are committed with it. False: the leader sets them."""
        if not self.is_ready:
            times = m.NewAttributes(atime_ns=inode.atime_ns, mtime_ns=inode.mtime_ns, ctime_ns=inode.ctime_ns)
            self.attach(times, inode.ctime_ns)
        return not self.is_ready

    def attach(self, asked: m.NewAttributes, now_ns: int) -> None:
        """Set those that are not None."""
        before = self.request.attributes
        if before is not None:
            fields = {name: value for name, value in msgspec.structs.asdict(asked).items() if value is not None}
            if before.ctime_ns is not None:
                fields.setdefault("ctime_ns", max(before.ctime_ns, now_ns))
            asked = msgspec.structs.replace(before, **fields)
        self.request = msgspec.structs.replace(self.request, attributes=asked)

    def written(self) -> None:
        """A program writes to the file: an mtime that was set before is no longer valid."""
        given = self.request.attributes
        if given is not None and given.mtime_ns is not None:
            attributes = msgspec.structs.replace(given, mtime_ns=None, ctime_ns=None)
            self.request = msgspec.structs.replace(self.request, attributes=attributes)


def is_final(error: ShoalError) -> bool:
    """Whether the leader would refuse the same request again."""
    if isinstance(error, PosixError):
        return error.errno not in _FOR_NOW
    return isinstance(error, BadMessage | NotAllowed | SessionGone)


def can_be_made(directory: m.Inode, mode: int, map_: m.ClusterMap) -> bool:
    """Whether this mount can determine all attributes of such a file. It cannot with a set-id bit, which some users may
    not set, or while the pool is being removed."""
    if mode & _SPECIAL:
        return False
    return not any(pool.closing_epoch and pool.id == directory.pool for pool in map_.pools)


def content_of(request: m.CommitInline | m.CommitExtents) -> Held | None:
    """The content of a file that was empty before this commit; None if a CREATE cannot carry it."""
    if request.append:
        return None
    if isinstance(request, m.CommitExtents):
        if request.size_bytes is not None or request.inline_version is not None or not fit_in_create(request.extents):
            return None
        # A CREATE counts any receipt, so for a durable commit it gets only the durable ones.
        return Held(b"", request.extents, tuple(one for one in request.receipts if one.durable or not request.durable))
    data = bytearray()
    for patch in request.patches:
        data.extend(bytes(max(0, patch.offset_bytes - len(data))))
        data[patch.offset_bytes : patch.offset_bytes + len(patch.data)] = patch.data
    return Held(bytes(data)) if data else None
