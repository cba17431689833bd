"""WalDatabases: lets only one mount at a time use an SQLite database with a write-ahead log.

The processes of such a database share its index through a mapping of the file NAME-shm. Each mount has pages of its
own, so two would overwrite each other's commits without any error. Before it maps the file, SQLite tests byte 128 with
F_GETLK, and then keeps a shared lock on it until it closes the database (unixLockSharedMemory() in its os_unix.c). Both
calls fail here while another session has that lock: the test gives SQLite its error, and the lock settles a race.
"""

import errno
import logging
import os
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.printable import printable
from shoalfs.fs.meta.core import Core
from shoalfs.mds.client.inode_path import stored_names
from shoalfs.mds.messages import MOUNT_CREDENTIALS, Lock, LockKind

log = logging.getLogger("shoal.fs.wal_databases")

TURN_S: Final = 1.0  # how long the test waits, so that short connections of several machines can take turns
_LOOK_S: Final = 0.1
_IN_USE_BYTE: Final = 128
_SUFFIX: Final = b"-shm"


def may_open_database(lock: Lock) -> bool:
    return lock.start_bytes == lock.end_bytes == _IN_USE_BYTE


class WalDatabases:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._logged = InodeId(0), ""  # the last refusal: programs repeat their attempts

    async def check_alone(self, lock: Lock, *, may_wait: bool) -> None:
        """Raise PosixError(ENOLCK) if the lock is that of a database which another mount has open."""
        locks, exclusive = self._core.session.locks, replace(lock, kind=LockKind.WRITE)
        if not (holder := await locks.other_holder(exclusive)):
            return
        if not (name := await self._name(lock.ino)).endswith(_SUFFIX):
            return
        for _ in range(round(may_wait * TURN_S / _LOOK_S)):
            await trio.sleep(_LOOK_S)
            if not (holder := await locks.other_holder(exclusive)):
                return
        if self._logged != (lock.ino, holder):
            self._logged = lock.ino, holder
            log.error(
                "%s (inode %d): %s has this SQLite database open with WAL, which works on one machine at a time: "
                "give each machine its own, or set `pragma journal_mode=delete`",
                *(printable(os.fsdecode(name)), lock.ino, printable(holder)),
            )
        raise PosixError(errno.ENOLCK, "another mount has the database open with WAL")

    async def _name(self, ino: InodeId) -> bytes:
        """Return the file's name. One that cannot be found counts as an index: an error is better than a loss."""
        core = self._core
        directory = (await core.metadata.getattr(ino)).parent
        names = {one: name for name, one in core.cache.names(directory).items() if one is not None and one == ino}
        if not names:
            with suppress(PosixError):
                names |= await stored_names(core.session.ask, MOUNT_CREDENTIALS, directory, (ino,))
        return names.get(ino, b"?" + _SUFFIX)
