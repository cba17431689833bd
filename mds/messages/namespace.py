"""Mutations of names, attributes and file contents."""

import enum
from typing import Final, Literal

import msgspec

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.method import Message
from shoalfs.mds.messages.records import FREE_XATTR_BYTES, ClusterMap, Credentials, Extent, Inode, Receipt
from shoalfs.mds.messages.trash import Removal


class Entry(Message, frozen=True):
    """Reply of operations that create, find or change one inode. ``leased``: the session may cache the inode."""

    inode: Inode
    leased: bool = False


class OpenSession(Message, frozen=True):
    nonce: bytes  # 16 random bytes of the client: repeating the request finds the session again
    client: str  # host:pid:mountpoint, for `shoal status`
    owner: str = ""  # the name in the client's certificate: set by the leader, whatever the client sent
    wants_map: bool = True  # False: the reply's map is empty. That of a large cluster fits only the reply to GET_MAP
    is_copier: bool = False  # of a mirror: it can change nothing but its copy (mds/model/mirrors.py)


class SessionOpened(Message, frozen=True):
    session: SessionId
    ttl_ms: int
    map: ClusterMap


class EndSession(Message, frozen=True):
    session: SessionId
    expired: bool = False  # ended by the leader, not by the client


class DateDirectory(Message, frozen=True):
    ino: InodeId
    times_ns: tuple[int, int] = (0, 0)  # the mtime and the ctime


class NoteSilence(Message, frozen=True):
    session: SessionId
    is_silent: bool


class ReserveChunks(Message, frozen=True):
    count: int  # 1..CHUNK_RANGE_MAX


class ChunksReserved(Message, frozen=True):
    first_sequence: int  # the session may use first_sequence .. + count - 1, each with any placement group
    count: int


class ReserveInodes(Message, frozen=True):
    count: int  # 1..INODE_RANGE_MAX


class InodesReserved(Message, frozen=True):
    first_ino: InodeId  # the session may give first_ino .. + count - 1 to files that it creates, each once
    count: int


class NewAttributes(Message, frozen=True):
    """What was set on a new file before its mount committed the create: fields that are not None. As in SetAttr, but
    without NOW and set-id bits. ``ctime_ns``: the change time that programs have seen; the leader uses its own time if
    that is earlier. ``directory_ns``: likewise the mtime and ctime that the name gave its directory.
    ``claimed_ns``: the same in a shared directory, where the name was made under a claim."""

    mode: int | None = None  # permission bits
    uid: int | None = None
    gid: int | None = None
    atime_ns: int | None = None
    mtime_ns: int | None = None
    ctime_ns: int | None = None
    directory_ns: int | None = None
    is_closed: bool = False  # for the change log: the request has all that its creator has written
    claimed_ns: int | None = None
    size_bytes: int | None = None  # of a file that ends with a hole


class Create(Message, frozen=True):
    """Create a regular file. If the name exists: EEXIST if ``exclusive``, else that file is returned unchanged.

    ``ino``: a number reserved for the session, which has created the file locally (docs/internals/steps.md). Then the
    file has ``data``, at most the inline bytes of such a file, or ``extents``: in order, without overlaps, at most
    CREATE_EXTENTS_MAX, with ``receipts`` as in CommitExtents. ``attributes`` are set last. If the name already leads to
    this inode, this is a retry: it succeeds, and sets the attributes again.
    """

    who: Credentials
    parent: InodeId
    name: bytes
    mode: int  # permission bits
    exclusive: bool
    umask: int = 0  # removed from the mode unless the directory has a default access control list
    ino: InodeId = InodeId(0)  # 0: the next free number
    data: bytes = b""
    extents: tuple[Extent, ...] = ()
    receipts: tuple[Receipt, ...] = ()
    attributes: NewAttributes | None = None


class PutFile(Create, frozen=True):
    """Create a file with its contents and ``xattrs`` of the user's namespace. Unless ``exclusive``, it replaces what
    has the name. It needs ``ino``, takes no ``attributes``, and is not open afterwards. The reply is a Renamed."""

    xattrs: tuple[tuple[bytes, bytes], ...] = ()


class Created(Message, frozen=True):
    inode: Inode
    created: bool  # False: it existed already


class Tmpfile(Message, frozen=True):
    """Create a regular file without a name, with the pool and layout of ``parent``. It exists as long as it is open;
    ``linkable``: LINK may give it a name until then."""

    who: Credentials
    parent: InodeId
    mode: int
    linkable: bool
    umask: int = 0


class Mknod(Message, frozen=True):
    """Create a regular file, fifo, socket or device node; ``mode`` has the type. Raises EEXIST if the name exists."""

    who: Credentials
    parent: InodeId
    name: bytes
    mode: int
    rdev: int
    umask: int = 0  # as in Create


class Mkdir(Message, frozen=True):
    who: Credentials
    parent: InodeId
    name: bytes
    mode: int
    umask: int = 0  # as in Create


class Symlink(Message, frozen=True):
    who: Credentials
    parent: InodeId
    name: bytes
    target: bytes


class Link(Message, frozen=True):
    who: Credentials
    ino: InodeId
    new_parent: InodeId
    new_name: bytes


class Unlink(Message, frozen=True):
    who: Credentials
    parent: InodeId
    name: bytes
    stays_open: bool = False  # the file goes on counting in quotas; from cluster version 16 on
    removal: Removal | None = None  # for the trash, from cluster version 16 on


class Unlinked(Message, frozen=True):
    """The inode after its name was removed. ``nlink`` may be 0: then it is an orphan until its last close."""

    inode: Inode


class Rmdir(Message, frozen=True):
    who: Credentials
    parent: InodeId
    name: bytes
    removal: Removal | None = None  # as in Unlink


class RenameFlags(enum.IntFlag):
    """Flags of renameat2(2)."""

    NONE = 0
    NOREPLACE = 1
    EXCHANGE = 2
    WHITEOUT = 4  # leave a whiteout at the old name: character device 0, with which an overlay hides the name below


class Rename(Message, frozen=True):
    who: Credentials
    parent: InodeId
    name: bytes
    new_parent: InodeId
    new_name: bytes
    flags: int = 0


class Renamed(Message, frozen=True):
    moved: Inode
    other: Inode | None  # the inode that was replaced (its nlink is already lowered) or exchanged


class SetAttr(Message, frozen=True):
    """Set the fields that are not None. NOW means the leader's time; other times are TIME_NS_MIN to TIME_NS_MAX.

    ``by_handle``: the caller has the file open for writing (ftruncate), which replaces the permission check for
    ``size_bytes``. Truncation removes inline bytes and extents past the new size; growing adds a hole.
    ``changed_ns``: as in CommitInline, for a truncation whose call has returned; from cluster version 15 on.
    """

    who: Credentials
    ino: InodeId
    mode: int | None = None  # permission bits
    uid: int | None = None
    gid: int | None = None
    size_bytes: int | None = None
    atime_ns: int | None = None
    mtime_ns: int | None = None
    by_handle: bool = False
    changed_ns: int | None = None

    @property
    def asks_nothing(self) -> bool:
        """Whether the request has no fields.

        Linux sends a request without fields for two calls, and both clear set-id bits and capabilities: chown(2) that
        keeps owner and group (fs/open.c, chown_common), which is for the owner only, and write(2) to such a file
        (fs/inode.c, file_remove_privs), which needs write permission. The two look the same.
        """
        return (self.mode, self.uid, self.gid, self.size_bytes, self.atime_ns, self.mtime_ns) == (None,) * 6


NOW: Final = -(1 << 63)
"""The leader's time. In SetAttr it needs write permission only, as UTIME_NOW of utimensat(2)."""


class XattrFlags(enum.IntFlag):
    """Flags of setxattr(2)."""

    ANY = 0
    CREATE = 1
    REPLACE = 2
    KEEP_CTIME = 1 << 16  # not of Linux, and for layout attributes only: programs are to see no change


class SetXattr(Message, frozen=True):
    who: Credentials
    ino: InodeId
    name: bytes
    value: bytes
    flags: int = 0

    @property
    def is_plain(self) -> bool:
        """Whether its outcome depends on no attribute, and it affects nothing but the value."""
        is_name = self.name.startswith(b"user.") and len(b"user.") < len(self.name) <= 255 and b"\0" not in self.name
        return is_name and not self.flags

    def fits_step(self, inode: Inode) -> bool:
        """Whether the attributes of the inode stay small with it."""
        return inode.xattr_bytes + len(self.name) + len(self.value) <= FREE_XATTR_BYTES


class RemoveXattr(Message, frozen=True):
    who: Credentials
    ino: InodeId
    name: bytes


class Patch(Message, frozen=True):
    """Bytes to write into a file that is stored inline."""

    offset_bytes: int
    data: bytes


class CommitInline(Message, frozen=True):
    """Write into a file whose bytes are in the metadata.

    Patches are applied in order. ``append``: each goes to the end of the file as of then; its offset is ignored. Raises
    LayoutConflict, without any change, if the file has extents or would grow past its ``inline_bytes_max``.
    ``written_ns``: when a program wrote this, for the file's mtime; None: the time of the commit. ``replaces``:
    the file is truncated to no bytes first; from cluster version 10 on. ``changed_ns``: the ctime that programs have
    seen, from version 11 on; None: the time of the commit. ``is_promised``: the writes have returned, so it may
    overdraw a quota and a full store; from version 12 on.
    """

    ino: InodeId
    patches: tuple[Patch, ...]
    append: bool = False
    written_ns: int | None = None
    replaces: bool = False
    changed_ns: int | None = None
    is_promised: bool = False
    writer: int | None = None  # for the change log: the user who last opened it for writing on that client
    keeps_set_id: bool = False  # only root or a mapping has written this; from version 17 on


class CommitExtents(Message, frozen=True):
    """Link stored chunks into a file.

    Later extents replace earlier ones where they overlap. ``append``: offsets are relative to the end of the file as of
    this commit. ``inline_version``: the extents replace all inline bytes of a file; raises LayoutConflict unless this
    is still its ``data_version``. A file without inline bytes needs no version. ``size_bytes``: the least size
    afterwards (None: the end of the extents). Each chunk needs ``min_ack`` receipts of current epochs, durable ones if
    ``durable``. ``written_ns``, ``changed_ns`` and ``is_promised``: as in CommitInline. Inline extents are for
    files that have left their inode, each of at most their ``inline_bytes_max``.
    """

    ino: InodeId
    extents: tuple[Extent, ...]
    receipts: tuple[Receipt, ...]
    append: bool = False
    inline_version: int | None = None
    size_bytes: int | None = None
    durable: bool = False
    written_ns: int | None = None
    changed_ns: int | None = None
    is_promised: bool = False
    writer: int | None = None  # as in CommitInline
    keeps_set_id: bool = False  # likewise


class ReadFile(Message, frozen=True):
    """A program read this file at ``at_ns``. ``before_ns``: the access time that its mount knew."""

    ino: InodeId
    before_ns: int
    at_ns: int


class NoteReads(Message, frozen=True):
    """Set access times, unless they were set since the mount learned them. Nothing else of the inodes changes, not even
    their versions, and no cache is invalidated. ``used``: watched files that were opened or closed just now
    (`mds/messages/scratch.py`)."""

    session: SessionId
    reads: tuple[ReadFile, ...]
    used: tuple[InodeId, ...] = ()


class MergeExtents(Message, frozen=True):
    """Replace extents by one with the same bytes: many small ones, or also a single one whose chunk is in another pool.
    Raises LayoutConflict unless ``pieces`` are contiguous and all that the file has in the range of ``extent``. The
    chunk needs ``min_ack`` durable receipts, because the bytes may have been synced. Programs see no change. Inline
    ``pieces`` come without their data.

    ``is_packed``: there may be gaps between the pieces, and ``extent`` has their bytes without these. What has changed
    since they were read is left out."""

    ino: InodeId
    pieces: tuple[Extent, ...]
    extent: Extent
    receipts: tuple[Receipt, ...]
    is_packed: bool = False


class Committed(Message, frozen=True):
    """The whole request is done. ``offset_bytes``: where the first patch or extent was placed.
    ``previous_data_version``: a client whose cached extent map has this version may keep it.

    The last two fields are those of :class:`~shoalfs.mds.messages.progress.Progress`. Recorded replies have them, and
    ``left`` keeps a reply that is in part from being decoded as this one.
    """

    inode: Inode
    offset_bytes: int
    previous_data_version: int
    left: Literal[0] = 0
    left_from_bytes: int = 0


class AllocateMode(enum.IntFlag):
    """Flags of fallocate(2)."""

    NONE = 0
    KEEP_SIZE = 0x01
    PUNCH_HOLE = 0x02
    ZERO_RANGE = 0x10


class Allocate(Message, frozen=True):
    """As fallocate(2): extend the file to the end of the range (unless KEEP_SIZE), and make the range a hole
    (PUNCH_HOLE, ZERO_RANGE). RESERVE_ROOM comes before it."""

    ino: InodeId
    offset_bytes: int
    length_bytes: int
    mode: int = 0
    writer: int | None = None  # as in CommitInline
    keeps_set_id: bool = False  # likewise


class CloneRange(Message, frozen=True):
    """Share a range of one file with another: the target gets extents of the same chunks, or the inline bytes. Ends at
    the end of the source, and after many extents (`mds/store/bounds.py`) or CLONE_INLINE_BYTES_MAX in inline ones.

    Raises LayoutConflict where this is impossible (inline bytes into a file with chunks, extents into a file that keeps
    inline bytes, different pools): the caller copies the bytes then.
    """

    source: InodeId
    ino: InodeId  # the target
    source_offset_bytes: int
    offset_bytes: int
    length_bytes: int
    writer: int | None = None  # as in CommitInline
    keeps_set_id: bool = False  # likewise

    def after(self, done_bytes: int) -> CloneRange:
        """The request for the rest of the range."""
        return msgspec.structs.replace(
            self,
            source_offset_bytes=self.source_offset_bytes + done_bytes,
            offset_bytes=self.offset_bytes + done_bytes,
            length_bytes=self.length_bytes - done_bytes,
        )


class Cloned(Message, frozen=True):
    """The target, and how many bytes were cloned: 0 at the end of the source, or if rows had to be removed first: then
    repeat the request (``again``)."""

    inode: Inode
    length_bytes: int
    again: bool = False


class Trim(Message, frozen=True):
    """Remove extents that a truncation cut off, at most STEP_ITEMS_MAX at a time. Only the leader proposes this."""

    ino: InodeId


class Trimmed(Message, frozen=True):
    done: bool  # False: some extents are left


class ReapMany(Message, frozen=True):
    """Remove those of these orphans that are small files; at most COMMAND_ITEMS_MAX. Only the leader proposes this."""

    inos: tuple[InodeId, ...]


class ReapedMany(Message, frozen=True):
    left: tuple[InodeId, ...]  # they are unchanged, and need a Reap


class Reap(Message, frozen=True):
    """Remove an orphan's bytes, at most STEP_ITEMS_MAX extents at a time. Only the leader proposes this."""

    ino: InodeId


class Reaped(Message, frozen=True):
    done: bool  # False: some extents are left
