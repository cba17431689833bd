"""ExactStats: decides which stats of a shared directory wait for the commits of its writers.

The size and times that a program gets after the last write must be final: workflow tools hash them. But the kernel
sends the same request for each path through the directory, and those must stay cheap. So a request is answered from
what the leader knows if /proc shows a call that is no stat, or if its thread is busy in the directory.
"""

import math
from typing import Final

import trio

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId
from shoalfs.fs.fuse.kernel_cache import KernelCache
from shoalfs.fs.meta.core import Core

IN_A_ROW_MAX: Final = 16
_PAUSE_S: Final = 0.1  # between two requests of a thread; it ends their row
_ROWS_MAX: Final = 4_096


class ExactStats:
    def __init__(self, core: Core, kernel: KernelCache) -> None:
        self._core = core
        self._kernel = kernel
        # The length and the end of each row.
        self._rows = BoundedDict[tuple[int, InodeId], tuple[int, float]](_ROWS_MAX)

    async def is_due(self, thread: int, directory: InodeId) -> bool:
        """Whether this GETATTR of a directory with claims has to wait for their commits."""
        count, ended_s = self._rows.pop((thread, directory), (0, -math.inf))
        count = count + 1 if trio.current_time() - ended_s < _PAUSE_S else 1
        self._rows[thread, directory] = count, trio.current_time()
        if count > IN_A_ROW_MAX or self._core.handles.native.is_in_long_run(thread):
            return False
        is_stat = await self._kernel.is_in_stat(thread)
        return not self._core.cache.shared.claims.is_making_in(directory) if is_stat is None else is_stat

    def waited(self, thread: int, directory: InodeId) -> None:
        """The time that the thread has waited for them is no pause."""
        if (row := self._rows.get((thread, directory))) is not None:
            self._rows[thread, directory] = row[0], trio.current_time()
