"""Looks: lets other sessions read a directory in which one session is busy creating files, without ending its lease.

The leader asks the holder what its programs see. If the store has the same, or differs only in the directory's size and
times, the reader gets its reply without any commit. Otherwise, and for a listing, the holder commits and keeps the
lease. The lease is recalled instead if the holder has paused, or if the directory is contended.

A look for a claimed name makes its holder commit that name and give it up. All its claims are recalled if that fails.
"""

from collections.abc import Callable
from typing import Any, Final

import trio
from msgspec.structs import replace

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.leases.claims import Claims
from shoalfs.mds.leases.sharing import ATTRIBUTES, Leases
from shoalfs.transport.waiting import wait_for

_FREE: Final = 4  # looks; each further one needs an entry that the holder has made or removed
_SAVED_MAX: Final = 256
_DIRECTORIES_MAX: Final = 4_096


def _rights(inode: m.Inode) -> tuple[object, ...]:
    return inode.mode, inode.uid, inode.gid, inode.acl, inode.default_acl, inode.atime_ns, inode.parent


class Looks:
    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        self._for_claims: dict[tuple[InodeId, bytes], trio.Event] = {}  # in progress
        # The looks that each directory has left, and its entries at the last one.
        self._left = BoundedDict[InodeId, tuple[int, int]](_DIRECTORIES_MAX)

    def recalled(self, directory: InodeId) -> None:
        self._left.pop(directory, None)

    async def for_claim(self, session: SessionId, claims: Claims, directory: InodeId, name: bytes) -> None:
        """One attempt, which all readers of the name share. The claim may outlast it."""
        (holder,) = claims.holders(name)
        with self._leases.holdups.waiting(session, holder, "write", directory):
            if (ended := self._for_claims.get((directory, name))) is not None:
                await wait_for(ended)
                return
            self._for_claims[directory, name], serial = trio.Event(), claims.serial(name)
            self._leases.contention.recalled(directory)
            try:
                seen = await self._leases.recalls.look(holder, directory, m.Look(name))
                if seen is not None and seen.done and seen.directory is None:
                    claims.end(holder, serial)
            finally:
                self._for_claims.pop((directory, name)).set()

    async def answer(
        self,
        request: m.Lookup | m.GetAttr | m.ReadDir,
        directory: InodeId,
        read: Callable[[], Any],
        find: Callable[[], m.Inode | None],
    ) -> Any:
        """The reply to a request for a directory whose write lease another session has. ``read`` makes it from the
        store, if this node may still answer, else it returns None. ``find`` returns the stored directory. None: the
        lease has to be recalled."""
        session = request.session
        if isinstance(request, m.ReadDir):
            return read() if request.cookie or await self._look(session, directory, None) else None
        seen = await self._look(session, directory, request.name if isinstance(request, m.Lookup) else ATTRIBUTES)
        if seen is None or seen.directory is None or (stored := find()) is None:
            return None
        if _rights(stored) == _rights(seen.directory):
            reply = read()
            if isinstance(reply, m.Stat):
                return reply if reply.leased else m.Stat(_with_entries(reply.inode, seen.directory))
            if reply is None or seen.child == (0 if reply.inode is None else reply.inode.ino):
                return reply
        return read() if await self._look(session, directory, None) else None

    async def _look(self, session: SessionId, directory: InodeId, name: bytes | None) -> m.WrittenBack | None:
        """Ask the owner of a directory's write lease for its attributes or a name.

        Returns None if the owner is not asked, or has not kept the lease.
        """
        holder = self._leases.table.writer(directory)
        if holder is None or holder == session:
            return None
        conflicts = self._leases.conflicts
        if conflicts.is_contended(directory) or self._left.get(directory, (_FREE, 0))[0] <= 0:
            return None
        with self._leases.holdups.waiting(session, holder, "write", directory):
            seen = await self._leases.recalls.look(holder, directory, m.Look(name))
        if seen is None or seen.directory is None or not seen.done:
            return None
        (left, before), entries = self._left.pop(directory, (_FREE, 0)), seen.directory.size_bytes
        self._left[directory] = min(left + abs(entries - before), _SAVED_MAX) - 1, entries
        if seen.released:  # it has committed a file for this reader
            conflicts.add(directory, holder)
        return seen


def _with_entries(stored: m.Inode, shown: m.Inode) -> m.Inode:
    return replace(
        stored, size_bytes=shown.size_bytes, nlink=shown.nlink, mtime_ns=shown.mtime_ns, ctime_ns=shown.ctime_ns
    )
