"""KeptLocks: the file locks of a mount, recorded for a successor.

The leader keeps the locks while the session lasts, so no other client gets one during a takeover. The successor needs
them to release them at a close, and to reclaim them from a new leader.

An owner is recorded before it requests a lock, and until the leader has confirmed that it has none. A request that the
kernel sends again is made again: an owner gets a lock that it has.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple, Protocol

from shoalfs.base.ids import InodeId
from shoalfs.fs.handover.records import Records, Table
from shoalfs.fs.vfs.file_locks import FileLocks, Locks
from shoalfs.fs.vfs.open_files import OpenFiles
from shoalfs.mds.messages import Lock, LockKind

_Owner = tuple[InodeId, int, bool]  # file, lock owner, whether of flock(2)


class SessionLocks(Locks, Protocol):
    """See :class:`~shoalfs.mds.locks.client.LockClient`."""

    def held(self, ino: InodeId, owner: int, *, flock: bool) -> tuple[Lock, ...]: ...

    def inherit(self, ino: InodeId, owner: int, locks: Iterable[Lock], *, flock: bool) -> None: ...


class _Owned(NamedTuple):
    locks: tuple[Lock, ...]
    handles: tuple[int, ...]  # the handles through which the locks were set


class LockRecords:
    """The records of a mount's locks, for a successor.

    ``owners``: those with a row in ``table``, from :meth:`KeptLocks.restore` on.
    """

    def __init__(self, records: Records) -> None:
        self.table = Table[_Owner, _Owned](records, "lock", _Owner, _Owned)
        self.owners: set[_Owner] = set()

    def lost(self, inos: set[InodeId]) -> None:
        for owner in [owner for owner in self.owners if owner[0] in inos]:
            self.owners.remove(owner)
            self.table.remove(owner)
        self.table.commit()


class KeptLocks:
    """Stands between ``file_locks`` and the session's locks."""

    def __init__(self, records: LockRecords, client: SessionLocks, files: OpenFiles) -> None:
        self.file_locks = FileLocks(self, files)
        self._client = client
        self._table, self._owners = records.table, records.owners

    def restore(self) -> None:
        for (ino, owner, flock), owned in self._table.read().items():
            self._owners.add((ino, owner, flock))
            self._client.inherit(ino, owner, owned.locks, flock=flock)
            if owned.handles:
                self.file_locks.handles[ino, owner].update(owned.handles)

    def holds(self, ino: InodeId, owner: int, *, flock: bool) -> bool:
        return self._client.holds(ino, owner, flock=flock)

    async def test(self, lock: Lock) -> Lock | None:
        return await self._client.test(lock)

    async def set(self, lock: Lock) -> Lock | None:
        with self._changing(lock):
            return await self._client.set(lock)

    async def wait(self, lock: Lock) -> None:
        with self._changing(lock):
            await self._client.wait(lock)

    @contextmanager
    def _changing(self, lock: Lock) -> Iterator[None]:
        owner = lock.ino, lock.owner, lock.flock
        if lock.kind != LockKind.UNLOCK and owner not in self._owners:
            self._record(owner)
        try:
            yield
        finally:
            if self.holds(lock.ino, lock.owner, flock=lock.flock):
                self._record(owner)
            elif owner in self._owners:
                self._owners.remove(owner)
                self._table.remove(owner)
                self._table.commit()

    def _record(self, key: _Owner) -> None:
        ino, owner, flock = key
        handles = () if flock else tuple(self.file_locks.handles.get((ino, owner), ()))
        self._owners.add(key)
        self._table.put(key, _Owned(self._client.held(ino, owner, flock=flock), handles))
        self._table.commit()
