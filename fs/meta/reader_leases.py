"""ReaderLeases: requests directory leases, and has readers answer in the leader's place under them.

:meth:`ReaderLeases.answer` returns what the leader would have, so its callers cache it by the usual rules. Everything
unusual goes to the leader: a busy inode, a missing permission, any error.
"""

import errno
import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from itertools import islice
from typing import Any, Final

import msgspec
import trio
from msgspec.structs import replace

from shoalfs.base.errors import NotAllowed, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX
from shoalfs.base.snapshot_numbers import SNAPSHOTS_NAME, is_shown
from shoalfs.fs.meta.lease_table import LeaseCache
from shoalfs.fs.meta.leased_directories import DirectoryLease
from shoalfs.mds import messages as m
from shoalfs.mds.client import permission
from shoalfs.mds.client.session import MdsClient
from shoalfs.mds.messages import readers as r
from shoalfs.transport.rpc.connection import Reply

log: Final = logging.getLogger("shoal.fs.reader_leases")

FEW_ENTRIES: Final = 16  # a directory with so few is loaded whole for about the cost of a lease

_MISSED_MAX: Final = 16_384  # directories whose misses are counted
_MISSES_BETWEEN_MAX: Final = 1_024  # misses between two requests for one lease
_FETCHED: Final = msgspec.msgpack.Decoder(m.Fetched)
_READERS_S: Final = 30.0
_REFUSED_S: Final = 300.0  # the time after which a restricted client asks again
_NOT_STORED: Final = frozenset({b".", b"..", SNAPSHOTS_NAME})
_NO_PAYLOAD: Final = memoryview(b"")

type MissedReply = Callable[[InodeId, bytes], tuple[object, bytes, bytes] | None]


class ReaderLeases:
    """Requests directory leases, and sends the reads that they cover to readers instead of the leader.

    ``left_s`` returns how long leases stay valid. ``answers`` counts the requests that readers have answered.
    `fs/native/miss_interface.py` describes ``missed_reply``.
    """

    def __init__(
        self, session: MdsClient, cache: LeaseCache, left_s: Callable[[], float], missed_reply: MissedReply
    ) -> None:
        self._session = session
        self._cache = cache
        self._table = cache.directories
        self._left_s = left_s
        self._refused_until = self._asked_s = 0.0
        self._misses = Counter[InodeId]()
        self.answers = 0
        self.has_cheap_misses = False  # the mount's extension is connected to a reader that is near
        self._missed_reply = missed_reply

    def missed(self, directory: InodeId) -> bool:
        """A program reads there what is not cached. Returns whether to request the lease. One that is refused or
        recalled again and again is requested less and less often."""
        inode = self._cache.inode(directory)
        if inode is None or inode.size_bytes <= FEW_ENTRIES or not self._lacks(directory):
            return False
        if len(self._misses) >= _MISSED_MAX:
            self._misses.clear()
        count = self._misses[directory] = self._misses[directory] + 1
        return count.bit_count() == 1 or not count % _MISSES_BETWEEN_MAX

    def _lacks(self, ino: InodeId) -> bool:
        return not (
            ino in self._table.leases
            or ino in self._cache.writes
            or ino in self._cache.shared.claimable
            or is_shown(ino)
        )

    async def lease(self, directories: Iterable[InodeId]) -> None:
        """Request the leases that these lack, unless this client writes there. This is a hint, and never fails."""
        lacking = filter(self._lacks, directories)
        while trio.current_time() >= self._refused_until and (inos := tuple(islice(lacking, r.LEASED_TOGETHER_MAX))):
            await self._request(inos)

    def are_readers_old(self) -> bool:
        """Whether to fetch the list of readers again.

        A job may read for days under its first leases, while an operator adds and removes readers.
        """
        return bool(self._table.leases) and trio.current_time() > self._asked_s + _READERS_S

    async def update_readers(self) -> None:
        if self.are_readers_old():
            await self._request(())

    async def _request(self, inos: tuple[InodeId, ...]) -> None:
        session, table, self._asked_s = self._session, self._table, trio.current_time()
        lease, refused = table.request(inos), set(inos)
        try:
            reply = (await session.read(r.LEASE_DIRECTORIES, r.LeaseDirectories(session.session, inos))).body
            if reply.readers:
                session.readers.use(reply.readers, session.session)
                lease.index, lease.busy = reply.index, frozenset(reply.busy)
                refused.difference_update(reply.granted)
        except NotAllowed:
            self._refused_until = trio.current_time() + _REFUSED_S
        except ShoalError as error:
            log.debug("no directory leases, so the leader answers: %s", error)
        finally:
            table.withdraw(lease, refused)

    def lease_of(self, directory: InodeId) -> DirectoryLease | None:
        """A reader's answer counts only if this returns the same lease before the request and after it."""
        lease = self._table.leases.get(directory)
        if lease is None or not lease.index or directory in self._cache.writes or not self._left_s():
            return None
        return lease

    def covers(self, lease: DirectoryLease, ino: InodeId) -> bool:
        return self._table.covers(lease, ino) and ino not in self._cache.writes

    def not_covered(self, lease: DirectoryLease, inos: Collection[InodeId]) -> list[InodeId]:
        """Those of many inodes that the lease does not cover. Nearly all are in none of these tables."""
        tables = (lease.busy, self._table.invalidated, self._cache.writes)
        listed = (ino for table in tables if table for ino in filter(table.__contains__, inos))
        return [ino for ino in listed if not self.covers(lease, ino)]

    async def answer(self, request: object) -> Reply[Any] | None:
        """A reader's reply to the request. None: ask the leader."""
        reply: Reply[Any] | None
        if type(request) is m.Lookup and not self._table.leases:
            return None
        if type(request) in (m.Lookup, m.LookupMany):
            await self.update_readers()
        if type(request) is m.Lookup and request.name not in _NOT_STORED:
            lease = self._permitting(request.who, request.parent, permission.EXECUTE)
            reply = None if lease is None else await self._lookup(lease, request)
        elif type(request) is m.LookupMany:
            reply = await self._lookup_many(request)
        elif type(request) is m.FetchFiles:
            reply = await self._fetch(request.inos)
        elif type(request) is m.ReadDir:
            if self._is_long(request) and self.missed(request.ino):
                await self.lease((request.ino,))
            lease = self._permitting(request.who, request.ino, permission.READ)
            reply = None if lease is None else await self._list(lease, request)
        else:
            return None
        self.answers += reply is not None
        return reply

    def _is_long(self, request: m.ReadDir) -> bool:
        """Whether it is a part of a listing of several pages that goes beyond the first entries."""
        inode, goes_on = self._cache.inode(request.ino), request.cookie > 0 or request.names_only
        return inode is not None and inode.size_bytes > READDIR_ENTRIES_MAX and goes_on and not request.is_uncached

    def _permitting(self, who: m.Credentials, directory: InodeId, mask: int) -> DirectoryLease | None:
        lease, inode = self.lease_of(directory), self._cache.inode(directory)
        return lease if lease and inode and permission.permits(who, inode, mask) else None

    def _is_current(self, lease: DirectoryLease, inode: m.Inode) -> bool:
        known = self._cache.inode(inode.ino)
        return self.covers(lease, inode.ino) and (known is None or known.version <= inode.version)

    async def _lookup(self, lease: DirectoryLease, request: m.Lookup) -> Reply[m.LookedUp] | None:
        asked = r.ReaderLookup(lease.index, request.parent, request.name, request.with_content)
        reply = self._of_extension(lease, request) or await self._session.readers.call(r.READER_LOOKUP, asked)
        if reply is None or self.lease_of(request.parent) is not lease:
            return None
        found, inode = reply.body, reply.body.inode
        if inode is not None and not self._is_current(lease, inode):
            return None
        content = m.Content(bytes(reply.payload), found.extents) if found.leased else None
        return Reply(m.LookedUp(inode, leased=inode is not None, name_leased=True, content=content), _NO_PAYLOAD)

    def _of_extension(self, lease: DirectoryLease, request: m.Lookup) -> Reply[m.Fetched] | None:
        """The reply that the mount's extension has just got for this name, and has left to Python."""
        if (missed := self._missed_reply(request.parent, request.name)) is not None and missed[0] is lease:
            with suppress(msgspec.DecodeError):  # Python's own request reports that
                return Reply(_FETCHED.decode(missed[1]), memoryview(missed[2]))
        return None

    async def _lookup_many(self, request: m.LookupMany) -> Reply[m.FoundMany] | None:
        names, parents = request.items, dict(request.items)
        if request.want_data:
            await self.lease(filter(self.missed, parents))
        leases = {one: lease for one in parents if (lease := self._permitting(request.who, one, permission.EXECUTE))}
        if not leases or len(leases) < len(parents) or any(name in _NOT_STORED for _, name in names):
            return None
        asked = r.ReaderLookupMany(max(lease.index for lease in leases.values()), names, request.want_data)
        reply = await self._session.readers.call(r.READER_LOOKUP_MANY, asked)
        if reply is None or any(self.lease_of(parent) is not lease for parent, lease in leases.items()):
            return None
        found = []
        for (parent, _), item in zip(names, reply.body.items, strict=False):
            if (inode := item.inode) is not None and not self._is_current(leases[parent], inode):
                return None
            found.append(m.Found(0 if inode else errno.ENOENT, inode, item.data_bytes, inode is not None, True))
        return Reply(m.FoundMany(tuple(found)), reply.payload)

    async def _fetch(self, inos: tuple[InodeId, ...]) -> Reply[m.FetchedMany] | None:
        """Fetch files from a reader. Their inodes must be cached: the versions say whether the reader is current."""
        cached = self._cache.inode
        parents = {inode and inode.parent for inode in map(cached, inos)}
        indexes = [lease.index for parent in parents if parent and (lease := self.lease_of(parent))]
        if not indexes or len(indexes) < len(parents):
            return None
        reply = await self._session.readers.call(r.READER_FETCH, r.ReaderFetch(max(indexes), inos))
        if reply is None or not self._left_s() or not self._cache.writes.isdisjoint(inos):
            return None
        for ino, item in zip(inos, reply.body.items, strict=False):
            if (known := cached(ino)) is None or (item.inode is not None and item.inode.version != known.version):
                return None
        return reply

    async def _list(self, lease: DirectoryLease, request: m.ReadDir) -> Reply[m.Listing] | None:
        asked = r.ReaderList(
            lease.index, request.ino, request.cookie, request.count, request.end_cookie, request.names_only
        )
        reply = await self._session.readers.call(r.READER_LIST, asked)
        if reply is None or self.lease_of(request.ino) is not lease:
            return None
        if any(entry.damaged or not self._is_current(lease, entry.inode) for entry in reply.body.entries):
            return None
        return Reply(replace(reply.body, leased=not request.is_uncached), reply.payload)
