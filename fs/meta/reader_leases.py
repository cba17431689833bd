"""ReaderLeases: requests directory leases, and has readers answer in the leader's place under them.

:meth:`ReaderLeases.answer` returns what the leader would have, so its callers cache it by the usual rules. Everything
unusual goes to the leader: a busy inode, a missing permission, any error.
"""

import logging
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Final

import trio
from msgspec.structs import replace

from shoalfs.base.errors import NotAllowed, ShoalError, UnknownMethod
from shoalfs.base.ids import InodeId
from shoalfs.base.snapshot_numbers import SNAPSHOTS_NAME, is_shown
from shoalfs.fs.meta.lease_table import LeaseCache
from shoalfs.fs.meta.leased_directories import DirectoryLease
from shoalfs.mds import messages as m
from shoalfs.mds.client import permission
from shoalfs.mds.client.session import MdsClient
from shoalfs.mds.messages import readers as r
from shoalfs.transport.rpc.connection import Reply

log: Final = logging.getLogger("shoal.fs.reader_leases")

_REFUSED_S: Final = 300.0  # after which a restricted client, or one with a leader of 0.5.0, asks again
_NOT_STORED: Final = frozenset({b".", b"..", SNAPSHOTS_NAME})
_NO_PAYLOAD: Final = memoryview(b"")


class ReaderLeases:
    """``left_s``: of the lease clock. ``answers``: how many requests readers have answered."""

    def __init__(self, session: MdsClient, cache: LeaseCache, left_s: Callable[[], float]) -> None:
        self._session = session
        self._cache = cache
        self._table = cache.directories
        self._left_s = left_s
        self._refused_until = 0.0
        self.answers = 0

    async def lease(self, directories: Iterable[InodeId]) -> None:
        """Request leases on the first LEASED_TOGETHER_MAX of those that lack one. This is a hint, and never fails."""
        session, table, cache = self._session, self._table, self._cache
        lacking = (one for one in directories if not (one in table.leases or one in cache.writes or is_shown(one)))
        inos = tuple(islice(lacking, r.LEASED_TOGETHER_MAX))
        if not inos or trio.current_time() < self._refused_until:
            return
        lease, refused = table.request(inos), set(inos)
        try:
            reply = (await session.read(r.LEASE_DIRECTORIES, r.LeaseDirectories(session.session, inos))).body
            if reply.granted:
                session.readers.use(reply.readers, session.session)
                lease.index, lease.busy = reply.index, frozenset(reply.busy)
                refused.difference_update(reply.granted)
        except (NotAllowed, UnknownMethod):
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

    async def answer(self, request: object) -> Reply[Any] | None:
        """None: ask the leader."""
        reply: Reply[Any] | None
        if type(request) is m.Lookup and request.name not in _NOT_STORED:
            lease = self._permitting(request.who, request.parent, permission.EXECUTE)
            reply = None if lease is None else await self._lookup(lease, request)
        elif type(request) is m.ReadDir:
            lease = self._permitting(request.who, request.ino, permission.READ)
            reply = None if lease is None else await self._list(lease, request)
        else:
            return None
        self.answers += reply is not None
        return reply

    def _permitting(self, who: m.Credentials, directory: InodeId, mask: int) -> DirectoryLease | None:
        lease, inode = self.lease_of(directory), self._cache.inode(directory)
        return lease if lease and inode and permission.permits(who, inode, mask) else None

    def _is_current(self, lease: DirectoryLease, inode: m.Inode) -> bool:
        known = self._cache.inode(inode.ino)
        return self.covers(lease, inode.ino) and (known is None or known.version <= inode.version)

    async def _lookup(self, lease: DirectoryLease, request: m.Lookup) -> Reply[m.LookedUp] | None:
        asked = r.ReaderLookup(lease.index, request.parent, request.name, request.with_content)
        reply = await self._session.readers.call(r.READER_LOOKUP, asked)
        if reply is None or self.lease_of(request.parent) is not lease:
            return None
        found, inode = reply.body, reply.body.inode
        if inode is not None and not self._is_current(lease, inode):
            return None
        content = m.Content(bytes(reply.payload), found.extents) if found.leased else None
        return Reply(m.LookedUp(inode, leased=inode is not None, name_leased=True, content=content), _NO_PAYLOAD)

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
