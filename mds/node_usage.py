"""UsageMeter: tells operators what this node uses of its disk, its memory and its main thread."""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

import trio

from shoalfs.base.machine_memory import machine_bytes, total_bytes
from shoalfs.base.method import Nothing
from shoalfs.mds.messages import StoreRoom
from shoalfs.mds.messages.node_usage import NodeUsage, ThreadLoad
from shoalfs.transport.rpc.service import Call

WINDOW_S: Final = 60.0  # a shorter burst, such as a checkpoint, is no reason to change a cluster


class _Sample(NamedTuple):
    at_s: float
    busy_s: float
    running_s: float


class UsageMeter:
    """``running_s``: for how long this thread has run. ``busy_s``: the same, with its waits for a processor."""

    def __init__(
        self, room: Callable[[], StoreRoom], busy_s: Callable[[], float], running_s: Callable[[], float]
    ) -> None:
        self._room = room
        self._busy_s = busy_s
        self._running_s = running_s
        self._samples = deque[_Sample]()
        self.memory_sharers = 1  # the nodes of several filesystems on this machine

    def sample(self) -> None:
        """Call it about once a second. Only the first sample that is kept is older than the window."""
        now_s, samples = trio.current_time(), self._samples
        samples.append(_Sample(now_s, self._busy_s(), self._running_s()))
        while len(samples) > 1 and samples[1].at_s <= now_s - WINDOW_S:
            samples.popleft()

    def thread_load(self) -> ThreadLoad | None:
        """None until the samples cover the window."""
        if not self._samples:
            return None
        first, last = self._samples[0], self._samples[-1]
        if (passed_s := last.at_s - first.at_s) < WINDOW_S:
            return None
        busy = min(100, round(100 * (last.busy_s - first.busy_s) / passed_s))
        running = min(busy, round(100 * (last.running_s - first.running_s) / passed_s))
        return ThreadLoad(running, busy - running)

    async def handle(self, call: Call, request: Nothing, payload: memoryview) -> NodeUsage:
        """The handler of GET_NODE_USAGE. A cgroup's limit can change at any time, so it is read for each request."""
        return NodeUsage(self._room(), min(total_bytes(), machine_bytes() // self.memory_sharers), self.thread_load())
