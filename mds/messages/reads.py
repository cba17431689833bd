"""Read requests and their replies. The leader answers them from its store, without Raft."""

from typing import Final

import msgspec

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.method import Message
from shoalfs.mds.messages.namespace import Entry
from shoalfs.mds.messages.records import ClaimedName, Credentials, Extent, Inode, SpentClaim


class Lookup(Message, frozen=True):
    """Request the inode of a name in a directory.

    ``session``: grant leases, and reply normally if the name does not exist; without one (0) that is ENOENT.
    ``with_content``: an open is likely to follow. ``claim``: a create is, so a missing name in a shared directory is
    claimed under this serial, which is used once. ``spent``: earlier claims there, which end first.
    """

    who: Credentials
    parent: InodeId
    name: bytes  # "." and ".." are allowed
    session: SessionId = SessionId(0)
    with_content: bool = False
    claim: int = 0
    spent: tuple[SpentClaim, ...] = ()
    is_lasting: bool = True  # unused


class Content(Message, frozen=True):
    """All that an open of a leased file would fetch."""

    data: bytes
    extents: tuple[Extent, ...]


class LookedUp(Message, frozen=True):
    """The reply to a lookup. ``inode`` is None if the name does not exist.

    ``leased``: the session may cache the inode. ``name_leased``: it may cache that the name leads to that inode, or
    does not exist. ``is_shared``: the directory is leased to no session, and names in it may be claimed.
    ``single_leased``: the session may cache this one name all the same. ``rights_leased``: as in Stat. ``claimed_in``:
    the name is claimed, and the rights of this directory are leased. Its size lacks that name. Its times and
    ``times_ns`` are as in :class:`Claimed`.
    """

    inode: Inode | None
    leased: bool = False
    name_leased: bool = False
    is_shared: bool = False
    content: Content | None = None
    single_leased: bool = False
    rights_leased: bool = False
    claimed_in: Inode | None = None
    has_quotas: bool = True  # as in Claimed
    shares_subdirectories: bool = False  # one that the leader makes here is shared at once, since others will come
    times_ns: tuple[int, int] | None = None


class LookupMany(Message, frozen=True):
    """Request the inodes of many names at once.

    ``want_data``: the reply's payload has the inline bytes of the regular files, one after the other. ``session``:
    grant leases, and wait for files that others have created locally in these directories.
    """

    who: Credentials
    items: tuple[tuple[InodeId, bytes], ...]
    want_data: bool = False
    session: SessionId = SessionId(0)


class Found(Message, frozen=True):
    """The result for one name of a LookupMany: the inode with ``errno`` 0, or an error.

    ``data_bytes``: how much of the payload is this file's. ``leased`` and ``name_leased`` as in LookedUp.
    """

    errno: int
    inode: Inode | None = None
    data_bytes: int = 0
    leased: bool = False
    name_leased: bool = False


class FoundMany(Message, frozen=True):
    """The reply to LookupMany. It may be shorter than the request, to limit its size: then request the rest again."""

    items: tuple[Found, ...]
    is_settled: bool = True  # unused; it keeps its place


class FetchFiles(Message, frozen=True):
    """Fetch attributes and contents of files that the session expects to open soon. Does not count as opening them."""

    session: SessionId
    inos: tuple[InodeId, ...]
    is_compact: bool = False  # of the leases: mds/leases/compact_leases.py


class Fetched(Message, frozen=True):
    """One file of a bulk fetch.

    If ``inode`` is None, the file has to be requested by itself: it was removed, is damaged, is not a regular file, or
    has many extents or inline ones. ``data_bytes``: how much of the payload is this file's. ``extents``: all of the
    file. ``leased``: the session may cache all of this.
    """

    inode: Inode | None = None
    data_bytes: int = 0
    extents: tuple[Extent, ...] = ()
    leased: bool = False
    permits: tuple[bytes, ...] = ()  # as in ExtentMap


class FetchedMany(Message, frozen=True):
    """The reply to FetchFiles. It may be shorter than the request, to limit its size."""

    items: tuple[Fetched, ...]


class GetAttr(Message, frozen=True):
    ino: InodeId
    session: SessionId = SessionId(0)  # set: the reply grants a lease on the inode
    may_lag: bool = False  # the mount may show a shared directory's cached size; no effect on the leader
    is_by_handle: bool = False  # the number may be that of a new inode that another mount has yet to commit
    answered: tuple[int, int] = (0, 0)  # a shared inode's version, and further stats to count since then
    ends_sharing: bool = False  # of a directory, first; so its times stand still until the next change
    shown_ns: int = 0  # unused
    with_content: bool = False  # as in Lookup
    spent: tuple[SpentClaim, ...] = ()  # unused
    is_as_stored: bool = False  # for a report: no other session has to commit, and no lease is granted
    changed_ns: int = 0  # the mount's latest ctime of this shared directory, perhaps of an uncommitted change
    is_exact: bool = False  # the other writers of a shared directory commit first. Leaders of 0.10.0 ignore it


WHOLE_FILE: Final = b""
"""In a recall, the name that stands for the size and the times of a shared file."""


class Stat(Entry, frozen=True):
    """The reply to GETATTR: an inode, and what the session may cache of it.

    ``rights_leased``: the inode is shared, and the session may cache its rights (`mds/leases/partial_leases.py`). Of a
    file it may cache WHOLE_FILE too, until it sends a commit.
    """

    rights_leased: bool = False
    content: Content | None = None


class ReadLink(Message, frozen=True):
    ino: InodeId


class LinkTarget(Message, frozen=True):
    target: bytes


class ReadDir(Message, frozen=True):
    """The entries after ``cookie`` (0: from the start), in order of creation.

    A cookie stays valid as long as the directory exists, even if its entry was removed. "." and ".." are not listed.
    """

    who: Credentials
    ino: InodeId
    cookie: int
    count: int
    session: SessionId = SessionId(0)  # set: the reply grants leases on the names and their inodes
    names_only: bool = False  # the reply may have a payload instead of entries, and then leases no inode
    with_kinds: bool = False
    is_uncached: bool = False  # grant no leases, but name the inodes that would get none
    end_cookie: int = 0  # set: only entries before it
    is_as_stored: bool = False  # as in GetAttr

    def after(self, page: Listing) -> ReadDir:
        """The request for the page after this one, which has entries."""
        return msgspec.structs.replace(self, cookie=page.entries[-1].cookie, end_cookie=page.end_cookie)


class DirEntry(Message, frozen=True, gc=False):
    """One entry of a listing.

    ``damaged``: the inode's record cannot be read; only the number and the type in ``inode`` are valid.
    """

    cookie: int  # > 2 and < 2^63: 0, 1 and 2 stand for the start, "." and ".."
    name: bytes
    inode: Inode
    damaged: bool = False


class Listing(Message, frozen=True):
    """The payload, if any, is an encoded array of (cookie, name, inode number), which the native extension parses."""

    entries: tuple[DirEntry, ...]
    eof: bool
    leased: bool = False  # the session may cache where the names lead, and that there are no others
    unleased: tuple[InodeId, ...] = ()  # if the request has a session: the inodes that it may not cache
    kinds: bytes = b""  # of the names in the payload, if requested: d_type of readdir(3)
    last_cookie: int = 0  # of these
    # For the requests of the next pages. It leaves out the names that are made from now on, so a listing ends even if
    # its reader renames or creates entries. 0: there is no such bound.
    end_cookie: int = 0


LISTED_TOGETHER_MAX: Final = 64


class ReadDirMany(Message, frozen=True):
    """Whole directories, each as by :class:`ReadDir` with attributes. It waits for nothing, and recalls nothing."""

    who: Credentials
    inos: tuple[InodeId, ...]
    session: SessionId


class Listings(Message, frozen=True):
    """The listings of the first of the directories, at most LISTED_TOGETHER_MAX. None: that one needs READDIR."""

    items: tuple[Listing | None, ...]


class Access(Message, frozen=True):
    """Check permissions: fails with EACCES unless ``who`` has all of ``mask`` (4 read, 2 write, 1 execute)."""

    who: Credentials
    ino: InodeId
    mask: int


class Open(Message, frozen=True):
    """Check permission, record that ``session`` has the file open, and return its present state.

    ``check`` False: no permission check (the file was just created). The reply's payload has the inline bytes, if any.
    """

    who: Credentials
    session: SessionId
    ino: InodeId
    read: bool
    write: bool
    check: bool = True


class Opened(Message, frozen=True):
    inode: Inode
    leased: bool = False  # the session may cache the inode, and the bytes in this reply
    write_leased: bool = False  # the session may keep written bytes: see LeaseWrite


class Release(Message, frozen=True):
    """The session has closed these inodes, and gives up these claims. Unknown ones are ignored."""

    session: SessionId
    inos: tuple[InodeId, ...]
    claims: tuple[ClaimedName, ...] = ()


class GetExtents(Message, frozen=True):
    """The extents that overlap [offset, offset + length), at most ``count``, in order. The payload has the inline
    bytes, if any."""

    ino: InodeId
    offset_bytes: int
    length_bytes: int
    count: int = 1000


class ExtentMap(Message, frozen=True):
    inode: Inode
    extents: tuple[Extent, ...]
    eof: bool  # the requested range has no further extent
    permits: tuple[bytes, ...] = ()  # for a restricted client, one for each extent: base/permit.py


class GetXattr(Message, frozen=True):
    who: Credentials
    ino: InodeId
    name: bytes


class XattrValue(Message, frozen=True):
    value: bytes


class GetXattrMany(Message, frozen=True):
    """One attribute of several inodes."""

    who: Credentials
    inos: tuple[InodeId, ...]
    name: bytes


class XattrFound(Message, frozen=True):
    """The value of an extended attribute with ``errno`` 0, or an error."""

    errno: int
    value: bytes = b""


class XattrValues(Message, frozen=True):
    """The values of many attributes. There may be fewer than requested: then request the rest again."""

    items: tuple[XattrFound, ...]


class ListXattr(Message, frozen=True):
    who: Credentials
    ino: InodeId


class XattrNames(Message, frozen=True):
    names: tuple[bytes, ...]


class StatFs(Message, frozen=True):
    """The space of the pool of ``ino``, after its redundancy, within the quotas above it. ``above``: directories to
    take its place if it is not committed yet, the nearest first. Without any of them: the root's pool."""

    ino: InodeId = InodeId(0)
    above: tuple[InodeId, ...] = ()
    only_pool: bool = False  # quotas do not count


class FsStat(Message, frozen=True):
    capacity_bytes: int
    free_bytes: int
    inodes: int
    inodes_free: int
    withheld_bytes: int = 0  # not used, and yet not free: reserves, or what an outer quota or the pool lacks
    is_early: bool = False  # the leader is new, and counts targets as full that have yet to report


class GetMap(Message, frozen=True):
    """Request the cluster map.

    The sender has the map of ``known_epoch``, so the changes since then are enough. Without ``wants_groups`` it gets
    all of the map except the groups.
    """

    known_epoch: int = 0
    wants_groups: bool = True
