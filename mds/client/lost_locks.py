"""LostLocks: names the locks that a client has lost, in its log and for `shoal status`.

A lock knows only its inode. So it is logged at once by that number, and again when the leader has given its path.
"""

import logging
import os
from collections import deque
from collections.abc import Sequence
from typing import Final, Never

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.printable import printable
from shoalfs.mds.client.inode_path import Ask, find_path
from shoalfs.mds.messages import LOCK_END, LOST_LOCK_CHARS_MAX, LOST_LOCKS_REPORTED_MAX, Lock, LockKind

log = logging.getLogger("shoal.mds.client")

_PATH_CHARS_MAX: Final = LOST_LOCK_CHARS_MAX - 120  # the rest of a description is shorter than that


class LostLocks:
    """Names the locks that this client has lost.

    :meth:`run` must be running. ``count``: of all since the client's start.
    """

    def __init__(self, ask: Ask) -> None:
        self._ask = ask
        self.count = 0
        self._newest: deque[Lock] = deque(maxlen=LOST_LOCKS_REPORTED_MAX)
        self._paths: dict[InodeId, str] = {}
        self._added = trio.Event()

    def add(self, locks: Sequence[Lock], reason: str) -> None:
        for lock in locks:
            log.error("lost the %s: %s", self._describe(lock), reason)
        log.error("the locked files, and all that are open for writing, give EIO: restart the programs that use them")
        self.count += len(locks)
        self._newest.extend(locks)
        self._added.set()

    def acknowledge(self) -> None:
        """An operator knows of them all. The log has them still."""
        self._newest.clear()

    def described(self) -> tuple[str, ...]:
        """The newest ones that are not acknowledged, for operators."""
        return tuple(map(self._describe, self._newest))

    def _describe(self, lock: Lock) -> str:
        kind = f"{'exclusive' if lock.kind == LockKind.WRITE else 'shared'} {'flock' if lock.flock else 'fcntl lock'}"
        where = self._paths.get(lock.ino, f"inode {lock.ino}")
        if (lock.start_bytes, lock.end_bytes) != (0, LOCK_END):
            where = f"bytes {lock.start_bytes}-{'end' if lock.end_bytes == LOCK_END else lock.end_bytes} of {where}"
        return f"{kind} of process {lock.pid} on {where}" if lock.pid else f"{kind} on {where}"

    async def run(self) -> Never:
        """Find the paths of the newest ones."""
        while True:
            await self._added.wait()
            self._added, inos = trio.Event(), sorted({lock.ino for lock in self._newest})
            self._paths = {ino: path for ino, path in self._paths.items() if ino in inos}
            for ino in inos:
                await self._find_path(ino)

    async def _find_path(self, ino: InodeId) -> None:
        try:
            found = await find_path(self._ask, ino)
        except ShoalError as error:
            log.warning("inode %d, on which a lock was lost: cannot find its path: %s", ino, error)
            return
        if found is not None:
            path = printable(f"/{os.fsdecode(found)}")
            log.error("inode %d, on which a lock was lost, is %s", ino, path)
            self._paths[ino] = path if len(path) <= _PATH_CHARS_MAX else f"...{path[-_PATH_CHARS_MAX:]}"
