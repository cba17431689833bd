"""FailedCloses: files whose last handle was released while they had bytes that could not be committed.

The close has returned the error, or they were written through a mapping after it. Each counts as open until an attempt
succeeds, so that it keeps its lease. `fs/pending/late_closes.py` keeps them in order.
"""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FLUSHES_IN_FLIGHT_MAX
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending import queue_sender

log = logging.getLogger("shoal.fs.failed_closes")


class FailedCloses:
    """``commit`` commits one file and its creation; ``released`` is called afterwards, once for each handle. The limit
    on dirty bytes bounds the files. :meth:`run` must be running."""

    def __init__(
        self,
        core: Core,
        commit: Callable[[FileData], Awaitable[None]],
        released: Callable[[InodeId, FileData | None], None],
    ) -> None:
        self._holders = core.handles.holders
        self._commit = commit
        self.released = released
        self.handles: Counter[FileData] = Counter()
        self._work = trio.Event()

    def release(self, ino: InodeId, file: FileData | None, handles: int) -> None:
        """These handles are released. If they were the last, and the file is dirty, they are kept here."""
        if file is not None and handles and self._is_left_dirty(file, handles + self.handles[file]):
            self.handles[file] += handles
            self._work.set()
            return
        for _ in range(handles):
            self.released(ino, file)

    def _is_left_dirty(self, file: FileData, handles: int) -> bool:
        if not file.is_dirty or self._holders(file.ino) > handles:
            return False
        file.give_up()
        return file.is_dirty and file.committed_inode.nlink > 0

    async def run(self) -> None:
        """Commit until cancelled."""
        while True:
            await self._work.wait()
            while self.handles:
                await settle_all([partial(self._try, file) for file in self.handles], FLUSHES_IN_FLIGHT_MAX)
                await trio.sleep(queue_sender.AGAIN_S if self.handles else 0)
            self._work = trio.Event()

    async def _try(self, file: FileData) -> None:
        try:
            if file.committed_inode.nlink:
                await self._commit(file)
        except ShoalError as error:
            log.error("inode %d: closed, cannot be committed yet: %s", file.ino, error)
        self.release(file.ino, file, self.handles.pop(file))
