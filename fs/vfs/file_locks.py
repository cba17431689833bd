"""FileLocks: the file locks of programs, with the commits and invalidations that they need.

The holder of a lock must see what the previous holder wrote. So this mount commits what it has written to a file, and
to closed files that the lock may protect, before it releases or weakens a lock. A lock comes with the present
attributes; if other clients have changed the file, the kernel's pages are invalidated before the program
continues. NFS does the same.

fcntl(2) locks end when their owner closes *any* descriptor of the file. flock(2) locks end with the last close of the
open file. So do F_OFD_SETLK locks, but the kernel does not report that: therefore locks that were set through only one
handle end with it.
"""

import errno
import logging
from collections import defaultdict
from contextlib import AbstractContextManager
from typing import Protocol

import msgspec
import trio

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.vfs.open_files import OpenFiles
from shoalfs.fs.vfs.wal_databases import may_open_database
from shoalfs.mds.messages import LOCK_END, Lock, LockKind
from shoalfs.transport.runner import Parked, park, wake

log = logging.getLogger("shoal.fs.file_locks")


class Locks(Protocol):
    """The session's locks: :class:`~shoalfs.mds.locks.client.LockClient`."""

    def holds(self, ino: InodeId, owner: int, *, flock: bool) -> bool: ...

    async def test(self, lock: Lock) -> Lock | None: ...

    async def set(self, lock: Lock) -> Lock | None: ...

    async def wait(self, lock: Lock) -> None: ...


class _LastClose(msgspec.Struct, eq=False):
    among: dict[_LastClose, None]
    ino: InodeId
    parked: Parked

    def __enter__(self) -> None:
        self.among[self] = None

    def __exit__(self, *_: object) -> None:
        del self.among[self]
        if self.parked:
            wake(self.parked)


class FileLocks:
    """The locks of one mount."""

    def __init__(self, locks: Locks, files: OpenFiles) -> None:
        self._locks = locks
        self._files = files
        # The handles through which each owner has set fcntl locks since it last had none.
        self.handles: defaultdict[tuple[InodeId, int], set[int]] = defaultdict(set)
        self._closing: dict[_LastClose, None] = {}

    def closing(self, ino: InodeId) -> AbstractContextManager[None]:
        """Encloses the last close of an open file. The kernel does not wait for it, and close(2) has returned. So a
        request for a lock waits until those of that open file are released. Must be entered before the first await,
        because the kernel's requests arrive in order."""
        return _LastClose(self._closing, ino, {})

    async def _closed_before(self, ino: InodeId) -> None:
        for close in tuple(self._closing):
            if close.ino == ino and close in self._closing:
                await park(close.parked)

    async def test(self, lock: Lock) -> Lock | None:
        """F_GETLK: the lock that conflicts with this one."""
        await self._closed_before(lock.ino)
        if may_open_database(lock):
            await self._files.databases.check_alone(lock, may_wait=True)
        return await self._locks.test(lock)

    async def set(self, handle: int, lock: Lock, *, wait: bool, interrupted: trio.CancelScope | None = None) -> None:
        """F_SETLK, F_SETLKW and flock(2). Raises PosixError: EAGAIN if another owner has the lock, EDEADLK, ENOLCK.
        Cancelled: there is no lock, or it was granted and this returns. ``interrupted`` ends only the wait for other
        owners, with EINTR: a cancelled commit would lose appends."""
        if lock.kind != LockKind.WRITE and self._locks.holds(lock.ino, lock.owner, flock=lock.flock):
            await self._commit(lock.ino)
        if lock.kind == LockKind.UNLOCK:
            await self._locks.set(lock)
            return
        await self._closed_before(lock.ino)
        self._files.check_locks(handle)
        if not lock.flock:
            self.handles[lock.ino, lock.owner].add(handle)
        if wait:
            with interrupted or trio.CancelScope() as waiting:
                await self._locks.wait(lock)
            if waiting.cancelled_caught:
                raise PosixError(errno.EINTR)
        elif await self._locks.set(lock) is not None:
            raise PosixError(errno.EAGAIN)
        try:
            await self._files.revalidate(lock)
            if lock.kind == LockKind.READ and may_open_database(lock):
                with trio.CancelScope(shield=True):
                    await self._files.databases.check_alone(lock, may_wait=False)
            self._files.check_locks(handle)  # the session may have ended during any of these waits
        except ShoalError:
            with trio.CancelScope(shield=True):
                await self._unlock(lock.ino, lock.owner, flock=lock.flock)
            raise

    async def closed(self, ino: InodeId, owner: int) -> None:
        """close(2) of a descriptor, after its commit: the owner's fcntl locks on the file end."""
        self.handles.pop((ino, owner), None)
        await self._unlock(ino, owner, flock=False)

    async def released(self, ino: InodeId, handle: int, flock_owner: int | None) -> None:
        """The last close of an open file: its flock ends, and so do locks that were set through it only."""
        if flock_owner is not None:
            await self._unlock(ino, flock_owner, flock=True)
        for key in [key for key, handles in self.handles.items() if key[0] == ino and handles == {handle}]:
            del self.handles[key]
            await self._unlock(*key, flock=False)

    async def _unlock(self, ino: InodeId, owner: int, *, flock: bool) -> None:
        if self._locks.holds(ino, owner, flock=flock):
            await self._files.commit_closed()
            lock = Lock(ino, flock, owner, 0, LOCK_END, LockKind.UNLOCK, 0)
            try:
                await self._locks.set(lock)
            except ShoalError as error:
                # The lock ends with the session, and is not reclaimed from a new leader.
                log.warning("inode %d: cannot release a lock: %s", ino, error)

    async def _commit(self, ino: InodeId) -> None:
        """Commit what was written under the lock before another owner gets it. If that fails the lock is still
        released: close(2) and fsync(2) try again, and return the error."""
        await self._files.commit_closed()
        try:
            await self._files.commit_written(ino)
        except ShoalError as error:
            log.error("inode %d: unlocked with uncommitted writes: %s", ino, error)


def whole_file(lock: Lock) -> Lock:
    """Extend a lock to the whole file: flock(2) has no ranges."""
    return msgspec.structs.replace(lock, start_bytes=0, end_bytes=LOCK_END)
