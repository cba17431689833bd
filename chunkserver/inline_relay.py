"""InlineRelay: serves the inline bytes that all mounts of a job load, so that the leader sends them only once.

The leader grants the leases and names the bytes (`mds/leader/bulk_reads.py`). A name never stands for other bytes, so
nothing here has to be recalled. They are kept in memory only.
"""

from collections import OrderedDict
from typing import Final, Never

import trio

from shoalfs.base.limits import MIB
from shoalfs.base.machine_memory import room_bytes
from shoalfs.base.method import Nothing
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages import READ_INLINE, InlineBatch
from shoalfs.transport.rpc.service import Call

_AGE_S: Final = 120.0  # the leader gives out a name for no longer
_LOOK_S: Final = 10.0


class InlineRelay:
    """:meth:`run` must be running."""

    def __init__(self, leader: LeaderFinder) -> None:
        self._leader = leader
        self._room_bytes = min(room_bytes() // 16, 4_096 * MIB)
        self._batches: OrderedDict[InlineBatch, tuple[memoryview, float]] = OrderedDict()  # the oldest first
        self._fetching = trio.Lock()  # one at a time, because heartbeats share the connection

    async def read(self, call: Call, batch: InlineBatch, payload: memoryview) -> tuple[Nothing, memoryview]:
        """Raises PosixError(ESTALE) if a file has changed, and other ShoalErrors."""
        if batch not in self._batches:
            async with self._fetching:
                if batch not in self._batches:
                    data = (await self._leader.call(READ_INLINE, batch)).payload
                    if len(data) > self._room_bytes:  # mounts come in any order, so any part serves as well
                        return Nothing(), data
                    self._room_bytes -= len(data)
                    self._batches[batch] = data, trio.current_time()
        return Nothing(), self._batches[batch][0]

    async def run(self) -> Never:
        while True:
            await trio.sleep(_LOOK_S)
            while self._batches and next(iter(self._batches.values()))[1] < trio.current_time() - _AGE_S:
                _, (data, _) = self._batches.popitem(last=False)
                self._room_bytes += len(data)
