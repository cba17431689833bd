"""FileRecord: one file that this mount has created or closed, until the leader has it. Pure.

Calls change the record, and its commit sends what the file has become. A new file has one from its creation, and is
called **pending**. An older file gets one at a close that does not wait. The records are the entries of the queue
(`fs/pending/queue/change_queue.py`), between those for changes of names. docs/internals/steps.md follows a file through
the states.
"""

import enum
import errno
import stat
from collections.abc import Sequence
from typing import Final

import msgspec

from shoalfs.base.errors import BadMessage, NotAllowed, PosixError, SessionGone, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import Stored
from shoalfs.fs.data.pending_writes import ClosedBytes, Held, fit_in_create
from shoalfs.fs.native.interface import Buffered
from shoalfs.mds import messages as m
from shoalfs.mds.messages.new_files import NO_ATTRIBUTES, is_plain_mode, may_own

_SPECIAL: Final = stat.S_ISUID | stat.S_ISGID
_FOR_NOW: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EAGAIN})
"""The leader refuses a change for now. All other errors are final."""
_BY_ANY_STEP: Final = ("nlink", "parent", "xattr_bytes")
_BY_SETATTR: Final = ("mode", "acl", "uid", "gid", "atime_ns", "mtime_ns")
_NO_REQUEST: Final = m.Create(m.ROOT_CREDENTIALS, InodeId(0), b"", 0, False)
_CREATE: Final = int(m.Op.CREATE)
_encode: Final = msgspec.msgpack.Encoder().encode

Result = m.Created | m.Progress | ShoalError
ClaimedChange = tuple[InodeId, bytes, int]
"""A shared directory, a name in it, and how many entries the directory gains by its change."""


class State(enum.IntEnum):
    OPEN = enum.auto()  # the file has no place in the queue, or an open log would hold up all other calls
    REQUESTED = enum.auto()  # the file is open, but has to be created now. No call relies on that yet
    CLOSED = enum.auto()  # the file has a place, and later changes follow it. The next close may replace its content
    STORING = enum.auto()  # its chunks are being stored
    READY = enum.auto()  # the record has the step that commits it, which may be on its way
    DONE = enum.auto()  # the file is committed, lost, or replaced by a complete step


OPEN, REQUESTED, CLOSED, STORING, READY, DONE = State

TRANSITIONS: Final = {
    (OPEN, CLOSED): "a close, or a change of its names that needs a step",
    (OPEN, REQUESTED): "a sync, a recall, a request that concerns it, or a second without a close",
    (OPEN, DONE): "it is lost",
    (REQUESTED, OPEN): "the leader refuses it; the call that has asked gets the error",
    (REQUESTED, DONE): "the leader has created it, or it is lost",
    (CLOSED, OPEN): "only a duplicate of its descriptor was closed, and the next close takes a later place",
    (CLOSED, STORING): "its batch is due",
    (CLOSED, READY): "its batch is due, and it needs no chunk",
    (CLOSED, DONE): "it fits into its inode and becomes a complete step, or it is lost",
    (STORING, READY): "its chunks are on disk",
    (STORING, DONE): "a command of its own has committed it, or it is lost",
    (READY, STORING): "the leader refuses it for now, or has applied only a part",
    (READY, DONE): "the leader has applied it, or it is lost",
}


class Creation(enum.IntEnum):
    """How far the CREATE of a file has come. Unlike the state, this never goes back."""

    LOCAL = enum.auto()  # the mount holds the claim on its name, or the lease of its directory
    RECALLED = enum.auto()  # the leader has recalled the claim or the lease
    SENT = enum.auto()  # the leader may have the file
    OVER = enum.auto()  # the file is not pending: it is committed, lost or a complete step


class Entry(msgspec.Struct, eq=False, gc=False):
    """A place in the queue. By itself it is a **complete step**, whose outcome the mount has shown to its programs."""

    ino: InodeId
    step: m.Step | None = None
    inodes: tuple[InodeId, ...] = ()  # the inodes whose attributes a complete step has shown
    number: int = 0  # the entry's place, also in a holder's records
    state: State = READY
    has_receipts: bool = False  # the step has receipts, which the leader may refuse
    acl_bytes: int = 0  # the largest size of the access control list of a file that the step creates
    claimed: Sequence[ClaimedChange] = ()  # the names that a complete step changes under claims

    @property
    def has_more(self) -> bool:
        """Whether another step follows in the same place."""
        return False


class NativeEntry(Entry, eq=False, gc=False, kw_only=True):
    """The place of one version of a file that is still in the native extension (`fs/pending/calls/native_files.py`).

    It is done when it is committed, or when ``adopted`` has taken its place. It keeps its step then: that may be in a
    batch which has to be sent again.
    """

    file: Buffered
    directory: m.Inode  # as it was granted
    state: State = CLOSED
    request: m.Create = _NO_REQUEST  # of the first version, with the bytes that fit into the inode
    is_chunked: bool = False  # its bytes are one chunk
    stored: Stored | None = None
    adopted: Entry | None = None
    error: ShoalError | None = None  # the file could not be adopted, so it is lost when it is the first

    @property
    def name(self) -> tuple[InodeId, bytes]:
        return self.directory.ino, self.file.name

    def move(self, state: State, step: m.Step | None = None) -> None:
        assert (self.state, state) in TRANSITIONS, (self.ino, self.state, state)
        self.state, self.step = state, step or self.step

    def offer(self, request: m.Create, at_ns: int | None = None) -> None:
        """Make the first version ready, with a request that has its content."""
        self.has_receipts = bool(request.receipts)
        self.acl_bytes = len(self.directory.default_acl)
        self.move(READY, m.Step(_CREATE, msgspec.Raw(_encode(request)), self.ino, at_ns=at_ns))


class FileRecord(Entry, eq=False, gc=True):
    state: State = OPEN
    creation: Creation = Creation.OVER

    # While the file is pending:
    request: m.Create = _NO_REQUEST  # has the file's name and attributes as they are now, but no content
    due_s: float = 0.0  # a file that is still open then is created without content
    directory_ns: int | None = None  # the time that its name has given the directory
    has_claim: bool = False  # the file was created under a claim (`fs/pending/ownership/claimed_names.py`)
    is_contested: bool = False  # other clients have lately asked for that name
    has_setattr: bool = False  # a step behind the record sets attributes

    # From the close on:
    content: ClosedBytes | None = None  # None again when the commit has ended
    handles: int = 0  # released handles, which count as open until then
    begun_s: float | None = None
    faults: int = 0
    refusals: int = 0  # how often in a row the leader has refused its step

    def move(self, state: State, step: m.Step | None = None) -> None:
        """The only way in which its state and its step change."""
        assert (self.state, state) in TRANSITIONS, (self.ino, self.state, state)
        assert (step is not None) == (state is READY or state is REQUESTED), (self.ino, state)
        if state is DONE:
            assert not self.is_pending, self.ino
        elif state is OPEN or state is REQUESTED:
            assert self.is_pending, self.ino
            assert self.content is None, self.ino
        else:
            assert self.content is not None or (self.is_pending and state is not STORING), (self.ino, state)
        self.state, self.step = state, step

    def advance(self, creation: Creation) -> None:
        self.creation = max(self.creation, creation)

    @property
    def is_pending(self) -> bool:
        return self.creation is not Creation.OVER

    @property
    def was_sent(self) -> bool:
        return self.creation is Creation.SENT

    @property
    def has_more(self) -> bool:
        return self.content is not None and not self.content.is_whole and self.is_pending

    @property
    def closed(self) -> ClosedBytes:
        assert self.content is not None, self.ino
        return self.content

    @property
    def is_promised(self) -> bool:
        """Whether the file is committed before all later changes."""
        return CLOSED <= self.state <= READY

    @property
    def takes_steps(self) -> bool:
        """Whether a step may change the pending file: it has a place, and its CREATE is all that is sent there."""
        # failpoint: file_takes_steps
        return self.is_promised and not self.has_more

    @property
    def is_ready(self) -> bool:
        """Whether its request is complete, and may be on its way."""
        return self.step is not None

    @property
    def is_claimed(self) -> bool:
        """Whether the leader certainly has a claim on its name."""
        return self.has_claim and self.creation is Creation.LOCAL

    @property
    def is_private(self) -> bool:
        """Whether this mount may decide its locks. Not if other clients use its name: the leader makes the mounts
        take turns with such a lock file (`mds/locks/turns.py`)."""
        return not (self.was_sent or self.is_contested)

    def sent_with(self, held: Held) -> m.Create:
        """The request, with this content."""
        self.advance(Creation.SENT)
        given = self.request.attributes
        if self.directory_ns is not None or held.size_bytes:
            given = given or NO_ATTRIBUTES
            given = msgspec.structs.replace(given, directory_ns=self.directory_ns, size_bytes=held.size_bytes)
        return msgspec.structs.replace(
            self.request, attributes=given, data=held.data, extents=held.extents, receipts=held.receipts
        )

    def set_attributes(self, request: m.SetAttr, now_ns: int) -> m.NewAttributes | None:
        """Set attributes that are committed with the file. None: its CREATE may not carry them."""
        if self.is_ready or request.size_bytes is not None:
            return None
        maker = self.request.who
        atime_ns, mtime_ns = (now_ns if one == m.NOW else one for one in (request.atime_ns, request.mtime_ns))
        asked = m.NewAttributes(request.mode, request.uid, request.gid, atime_ns, mtime_ns)
        if request.who.uid != maker.uid or asked == NO_ATTRIBUTES or not is_plain_mode(asked.mode):
            return None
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
        """Set the attributes that are not None."""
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


def with_steps(inode: m.Inode, stepped: m.Inode, *, has_setattr: bool) -> m.Inode:
    """A file with its own content, and with the names and attributes that later steps have given it."""
    changed = {name: getattr(stepped, name) for name in (_BY_ANY_STEP + _BY_SETATTR if has_setattr else _BY_ANY_STEP)}
    return msgspec.structs.replace(inode, ctime_ns=max(inode.ctime_ns, stepped.ctime_ns), **changed)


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
