"""What policies need to know to move files between pools: what has changed, what is read, what is being written."""

from typing import Final

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.method import Message
from shoalfs.mds.messages.records import Inode, Storage

INODES_LISTED_MAX: Final = 16_384  # in one CountReads or InodeList


class ChunkedFile(Message, frozen=True, gc=False):
    """Some attributes of a file that has chunks."""

    ino: InodeId
    size_bytes: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    version: int
    data_version: int

    @classmethod
    def of(cls, inode: Inode) -> ChunkedFile | None:
        """Return what policies need of an inode, or None if it has no chunks."""
        if inode.storage is not Storage.EXTENTS:
            return None
        times = inode.atime_ns, inode.mtime_ns, inode.ctime_ns
        return cls(inode.ino, inode.size_bytes, *times, inode.version, inode.data_version)


class NameAt(Message, frozen=True, gc=False):
    """What a directory has at one place of its listing. ``ino`` 0: nothing any more."""

    parent: InodeId
    cookie: int
    name: bytes = b""
    ino: InodeId = InodeId(0)
    is_dir: bool = False
    file: ChunkedFile | None = None

    @classmethod
    def of(cls, parent: InodeId, cookie: int, name: bytes, inode: Inode) -> NameAt:
        return cls(parent, cookie, name, inode.ino, inode.is_dir, ChunkedFile.of(inode))


class FeedCursor(Message, frozen=True):
    """How many changes and reads of the change feed ``feed`` a reader has seen. The default is of no feed."""

    feed: bytes = b""
    changes: int = 0
    reads: int = 0


class Changes(Message, frozen=True):
    """The present state of names and files that have changed after a cursor; ask again with ``cursor``.

    ``has_gap``: the changes between the two cursors are not known, so the reader has to look at everything. ``reads``:
    files that programs have opened for reading, once for each time; some may be missing. ``reads_per_s``: the requests
    that all targets together serve at present.
    """

    cursor: FeedCursor
    has_gap: bool = False
    eof: bool = True
    names: tuple[NameAt, ...] = ()
    files: tuple[ChunkedFile, ...] = ()
    reads: tuple[InodeId, ...] = ()
    reads_per_s: int = 0


class CountReads(Message, frozen=True):
    """Programs have opened these files for reading. The leader passes that on in its change feed, and stores
    nothing."""

    session: SessionId
    inos: tuple[InodeId, ...]


class InodeList(Message, frozen=True):
    inos: tuple[InodeId, ...]
