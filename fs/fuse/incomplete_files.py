"""IncompleteFiles: keeps programs from publishing a file whose mapped pages were refused without anybody's knowledge.

Such a loss concerns one file, and its users' other programs have nothing to do with it. So they are refused only the
calls that may announce the file as complete: a new name in its directory, and a link or rename of it or of a directory
above it. That ends when the file is removed or emptied, an fsync has reported the loss, or a user acknowledges it.
"""

from collections.abc import Callable, Collection

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.fs.base.loss_fence import ANY_USER, Naming
from shoalfs.fs.data.extent_fetcher import GONE
from shoalfs.fs.handover.records import Table
from shoalfs.fs.meta.core import Core
from shoalfs.mds.messages import Inode


class IncompleteFiles:
    """``records`` None: there is no supervisor. Bound: each file is also on the list of losses, or counted there."""

    def __init__(self, core: Callable[[], Core], records: Table[InodeId, list[int]] | None) -> None:
        self._core = core
        self._records = records
        self._users = {} if records is None else records.read()

    def __bool__(self) -> bool:
        return bool(self._users)

    def add(self, ino: InodeId, users: Collection[int]) -> None:
        self._users[ino] = sorted({*self._users.get(ino, ()), *users})
        if self._records is not None:
            self._records.put_now({ino: self._users[ino]})

    def discard(self, ino: InodeId) -> None:
        if self._users.pop(ino, None) is not None and self._records is not None:
            self._records.put_now({}, without=[ino])

    def of_user(self, uid: int | None) -> list[InodeId]:
        """The files that this user may have written; None: all."""
        return [ino for ino, users in self._users.items() if uid is None or uid in users or ANY_USER in users]

    async def published_by(self, call: Naming) -> InodeId | None:
        """Return a file that this call may announce as complete. Raises ShoalError."""
        metadata = self._core().metadata
        for file in await self.remaining(self.of_user(call.who.uid)):
            if file.ino in call.inodes or file.parent in call.inodes:
                return file.ino
            moved = None if call.moved is None else await metadata.lookup(call.who, *call.moved)
            if moved is not None and await self._is_within(file, moved):
                return file.ino
        return None

    async def remaining(self, inos: Collection[InodeId]) -> list[Inode]:
        """Return those of the files that still have a name, and forget the others. Raises ShoalError."""
        found = []
        for ino in inos:
            try:
                file = await self._core().metadata.getattr(ino)
            except PosixError as error:
                if error.errno not in GONE:
                    raise
                file = None
            if file is not None and file.nlink:
                found.append(file)
            else:
                self.discard(ino)
        return found

    async def _is_within(self, inode: Inode, outer: Inode) -> bool:
        core = self._core()
        seen = {core.handles.inode_of(ROOT_INODE)}
        while outer.is_dir and outer.ino != inode.parent and inode.parent not in seen:
            seen.add(inode.parent)  # directories that are moved meanwhile may seem to form a circle
            inode = await core.metadata.getattr(inode.parent, may_lag=True)
        return outer.ino in (inode.ino, inode.parent)
