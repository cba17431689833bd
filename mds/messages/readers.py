"""Reads that any metadata node answers, under a directory lease from the leader (docs/internals/readers.md).

A reader knows nothing of sessions, leases or users. It answers from a state of its store that includes the log entry
``index``, and otherwise with Declined. The client checks permissions, as for everything that it caches. Restricted
clients get neither directory leases nor answers.
"""

from typing import Final

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import MIB
from shoalfs.base.method import Message, Method
from shoalfs.mds.messages.methods import CLIENTS
from shoalfs.mds.messages.reads import Fetched, FetchedMany, Listing

LEASED_TOGETHER_MAX: Final = 256


class LeaseDirectories(Message, frozen=True):
    """Request directory leases. It waits for nothing, and recalls nothing. Only the first LEASED_TOGETHER_MAX count."""

    session: SessionId
    inos: tuple[InodeId, ...]


class DirectoriesLeased(Message, frozen=True):
    """The session has leases on the names of the ``granted`` directories, and on all inodes to which these lead, except
    for the ``busy`` ones. None of that has changed since ``index``. ``readers``: addresses of nodes that keep up;
    an empty one is the leader's."""

    index: int
    granted: tuple[InodeId, ...]
    busy: tuple[InodeId, ...]
    readers: tuple[str, ...]


class ReaderLookup(Message, frozen=True):
    """Request a name from a reader.

    In the reply, ``inode`` None means that the name does not exist, and ``leased`` that the file's whole content has
    come, as from FETCH_FILES. Never for "." and "..".
    """

    index: int
    parent: InodeId
    name: bytes
    with_content: bool


class ReaderLookupMany(Message, frozen=True):
    """Up to FETCH_BATCH_MAX names with their directories, each as by ReaderLookup."""

    index: int
    names: tuple[tuple[InodeId, bytes], ...]
    with_content: bool


class ReaderList(Message, frozen=True):
    """As ReadDir; ``names_only`` includes their kinds."""

    index: int
    ino: InodeId
    cookie: int
    count: int
    end_cookie: int
    names_only: bool


class ReaderFetch(Message, frozen=True):
    """As FetchFiles."""

    index: int
    inos: tuple[InodeId, ...]


LEASE_DIRECTORIES: Final = Method(460, "mds.lease_directories", LeaseDirectories, DirectoriesLeased, roles=CLIENTS)
READER_LOOKUP: Final = Method(461, "reader.lookup", ReaderLookup, Fetched, 0, MIB, CLIENTS)
READER_LIST: Final = Method(462, "reader.list", ReaderList, Listing, 0, MIB, CLIENTS)
READER_FETCH: Final = Method(463, "reader.fetch", ReaderFetch, FetchedMany, 0, MIB, CLIENTS)
READER_LOOKUP_MANY: Final = Method(464, "reader.lookup_many", ReaderLookupMany, FetchedMany, 0, MIB, CLIENTS)
