"""NewFile: the step that creates a **pending file**, one that a program has created locally and may still be writing.
Pure.

Other steps (`fs/pending/step_list.py`) are complete when they are made. This one takes in attributes and another name
in the same directory until it is sent, and gets the file's content last, with the attempt to send it.

An attempt may fail for a while, or end with its process. Creating the same file again sets its attributes again and
changes nothing else (`mds/ops/namespace/create.py`). But the file may have been written to since, and the leader would
take the first bytes for all. So only one attempt has content; after it, the content is committed separately.
"""

import errno
import stat
from dataclasses import dataclass
from typing import Final

import msgspec

from shoalfs.base.errors import BadMessage, PosixError, ShoalError
from shoalfs.fs.data.pending_writes import NOTHING, Held, fit_in_create
from shoalfs.fs.meta.step_records import RecordedFile, StepRecords
from shoalfs.mds import messages as m

_SPECIAL: Final = stat.S_ISUID | stat.S_ISGID
_FOR_NOW: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EAGAIN})
"""The leader rejects the file for now. All other errors are final."""
_NO_ATTRIBUTES: Final = m.NewAttributes()


@dataclass(slots=True, eq=False)
class Attempt:
    """One request to create a file, from when it may be sent until it has a result."""

    request: m.Create
    has_content: bool
    is_awaited: bool = False  # a task waits to pass the result to the file's data
    result: m.Created | ShoalError | None = None


@dataclass(slots=True, eq=False)
class NewFile:
    request: m.Create  # with its inode number, without content
    due_s: float  # from then on it may be sent without content
    has_claim: bool = False  # it was created under one (`fs/pending/claimed_names.py`)
    is_recalled: bool = False  # that claim, or the lease of its directory
    directory_ns: int | None = None  # the time that its name has given the directory
    number: int = 0  # in the list
    has_place: bool = False  # later steps wait for it
    attempt: Attempt | None = None
    was_sent: bool = False  # the leader may know it
    content_sent: bool = False

    @property
    def is_claimed(self) -> bool:
        """Whether the leader certainly has a claim on its name."""
        return self.has_claim and not self.was_sent and not self.is_recalled

    @property
    def is_private(self) -> bool:
        """Whether this mount may decide its locks. Not in a shared directory: there the leader makes the mounts take
        turns with a lock file (`mds/locks/turns.py`)."""
        return not (self.was_sent or self.has_claim)

    @property
    def can_fill(self) -> bool:
        """Whether an attempt with content may begin."""
        return self.attempt is None and not self.content_sent

    def record(self, records: StepRecords) -> None:
        """Must follow each change of its request, its number and its place."""
        records.put(self.number, RecordedFile(self.request, self.directory_ns, self.has_place))

    def begin_attempt(self, held: Held = NOTHING) -> Attempt:
        has_content = held != NOTHING
        assert self.can_fill if has_content else self.attempt is None, self.request.ino
        request = self.request
        if self.directory_ns is not None:
            given = msgspec.structs.replace(request.attributes or _NO_ATTRIBUTES, directory_ns=self.directory_ns)
            request = msgspec.structs.replace(request, attributes=given)
        if has_content:
            request = msgspec.structs.replace(request, data=held.data, extents=held.extents, receipts=held.receipts)
        self.attempt, self.was_sent = Attempt(request, has_content), True
        self.content_sent |= has_content
        return self.attempt

    def set_attributes(self, request: m.SetAttr, now_ns: int) -> m.NewAttributes | None:
        """Set attributes that are committed with the file. The leader must allow the file's creator to set them
        (`mds/ops/namespace/create.py`). None: it would not, or that is uncertain."""
        if self.attempt is not None or request.size_bytes is not None:
            return None
        maker = self.request.who
        asked = m.NewAttributes(request.mode, request.uid, request.gid, request.atime_ns, request.mtime_ns)
        if request.who.uid != maker.uid or asked == _NO_ATTRIBUTES or (request.mode or 0) & _SPECIAL:
            return None
        if m.NOW in (request.atime_ns, request.mtime_ns):
            return None  # the leader sets that time
        if maker.uid and (asked.uid not in (None, maker.uid) or asked.gid not in (None, maker.gid)):
            return None
        self._attach(asked, now_ns)
        return asked

    def settle_times(self, inode: m.Inode) -> bool:
        """A program gets the times of this file, so they are committed with it. False: the leader sets them."""
        if self.can_fill:
            times = m.NewAttributes(atime_ns=inode.atime_ns, mtime_ns=inode.mtime_ns, ctime_ns=inode.ctime_ns)
            self._attach(times, inode.ctime_ns)
        return self.can_fill

    def _attach(self, asked: m.NewAttributes, now_ns: int) -> None:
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
    return isinstance(error, BadMessage) or (isinstance(error, PosixError) and error.errno not in _FOR_NOW)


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
