"""Copier: decides how many of the ordered copies a chunkserver makes at a time.

Each disk has its own batches, so one that hangs holds up no other. While clients use the server, each disk fetches
little at a time; while they also wait for its link or its disks, all disks together do.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from math import inf
from typing import Final, NoReturn

import trio

from shoalfs.base.limits import COPIES_AT_ONCE_MAX, MIB, PAYLOAD_IN_FLIGHT_BYTES_MAX
from shoalfs.chunkserver.buffer_sizes import further_bytes
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.chunkserver.heartbeat import replicator
from shoalfs.chunkserver.heartbeat.copy_queue import read_from
from shoalfs.chunkserver.heartbeat.report_state import ReportState
from shoalfs.chunkserver.target.target import Target
from shoalfs.mds.messages import CopyOrder

YIELDING_BYTES: Final = MIB  # beside clients, another batch begins only while less is under way


class Copier:
    """Makes the copies that the leader has ordered, in batches.

    ``targets`` may change meanwhile. ``on_result`` is called after each batch.
    """

    def __init__(
        self, state: ReportState, targets: Mapping[bytes, Target], peers: ChunkClient, on_result: Callable[[], None]
    ) -> None:
        self._state = state
        self._targets = targets
        self._peers = peers
        self._on_result = on_result
        self._changed = trio.Event()
        self._is_congested = False
        self._batches: Counter[bytes] = Counter()  # under way, by their target
        self._bytes: Counter[bytes] = Counter()  # that they fetch
        self._began_at: dict[bytes, float] = {}  # the last one, so that targets take turns
        self._fetching: Counter[str] = Counter()  # the same batches, by their sources

    @property
    def has_clients(self) -> bool:
        return any(target.jobs.is_busy for target in self._targets.values())

    def take_orders(self, *, is_congested: bool) -> None:
        """A heartbeat was answered. ``is_congested``: peers have had to wait for this server lately."""
        self._is_congested = is_congested
        self._changed.set()

    async def run(self, nursery: trio.Nursery) -> NoReturn:
        while True:
            while (uuid := self._next_target()) is not None:
                orders = self._state.begin_copies(uuid, self._fetching)
                self._count(uuid, orders, 1)
                self._began_at[uuid] = trio.current_time()
                nursery.start_soon(self._copy, self._targets[uuid], orders)
            self._changed = trio.Event()
            await self._changed.wait()

    def _next_target(self) -> bytes | None:
        """Return the target with the least under way among those that may begin a batch."""
        ready = [
            uuid
            for uuid, target in self._targets.items()
            if self._batches[uuid] < COPIES_AT_ONCE_MAX and self._state.has_copies(uuid) and not target.is_stalled
        ]
        if not ready:
            return None
        least = min(ready, key=lambda uuid: (self._bytes[uuid], self._began_at.get(uuid, -inf)))
        all_bytes = sum(self._bytes[uuid] for uuid, target in self._targets.items() if not target.is_stalled)
        if self.has_clients and (all_bytes if self._is_congested else self._bytes[least]) >= YIELDING_BYTES:
            return None
        # Twice what writes get: each disk can fetch one of the largest chunks while it stores another.
        return least if all_bytes < PAYLOAD_IN_FLIGHT_BYTES_MAX + further_bytes(2 * len(self._targets)) else None

    def _count(self, uuid: bytes, orders: list[CopyOrder], sign: int) -> None:
        sources = read_from(orders[0])
        self._batches[uuid] += sign
        self._bytes[uuid] += sign * sum([order.chunk_bytes for order in orders]) * max(1, len(sources))
        for address in sources:
            self._fetching[address] += sign

    async def _copy(self, target: Target, orders: list[CopyOrder]) -> None:
        copied, failures = await replicator.carry_out(target, orders, self._peers)
        self._count(target.uuid, orders, -1)
        self._state.end_copies(target.uuid, orders, copied, failures)
        self._changed.set()
        self._on_result()
