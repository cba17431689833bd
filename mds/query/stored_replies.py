"""Replies with inodes as they are stored, whose checksums were compared. On the wire each equals the message that its
docstring names. To decode and encode the records again would be half the cost of a long reply."""

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.mds import messages as m


class StoredEntry(Message, frozen=True, gc=False):
    """A DirEntry."""

    cookie: int
    name: bytes
    inode: msgspec.Raw
    damaged: bool = False


class StoredListing(Message, frozen=True):
    """A Listing."""

    entries: tuple[StoredEntry, ...]
    eof: bool
    leased: bool = False
    unleased: tuple[InodeId, ...] = ()
    kinds: bytes = b""
    last_cookie: int = 0
    end_cookie: int = 0


class StoredListings(Message, frozen=True):
    """Listings."""

    items: tuple[StoredListing | None, ...]


class StoredFound(Message, frozen=True):
    """A Found."""

    errno: int
    inode: msgspec.Raw | None = None
    data_bytes: int = 0
    leased: bool = False
    name_leased: bool = False


class StoredFoundMany(Message, frozen=True):
    """A FoundMany."""

    items: tuple[StoredFound, ...]
    is_settled: bool = True


class StoredMutated(Message, frozen=True):
    """A Mutated."""

    index: int
    outcomes: tuple[m.Outcome, ...]
    leased: tuple[bool, ...] = ()
    directories: tuple[msgspec.Raw, ...] = ()
    steps_max: int = 0
    owners: tuple[tuple[m.Account, bool], ...] = ()


class StoredFetched(Message, frozen=True, gc=False):
    """A Fetched."""

    inode: msgspec.Raw | None = None
    data_bytes: int = 0
    extents: tuple[m.Extent, ...] = ()
    leased: bool = False


class StoredFetchedMany(Message, frozen=True):
    """A FetchedMany."""

    items: tuple[StoredFetched, ...]
