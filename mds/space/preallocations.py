"""Preallocations: answers RESERVE_ROOM, and has the targets keep free what files have reserved.

The inodes say how much that is (`mds/model/reserved.py`). The leader adds it up for each pool, and tells each target
its part in the replies to heartbeats. A target refuses ordinary chunks that much earlier. Chunks for reserved ranges
count as promised, and so may use that room.

A range may count on garbage and the trash. Nothing is given up for it until a writer needs the room.
"""

import errno
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, Never

import msgspec
import trio

from shoalfs.base.errors import BadMessage, DamagedRecord, PosixError, from_wire
from shoalfs.base.ids import PoolId, SessionId, TargetId
from shoalfs.base.limits import CLOSED_BYTES_MAX, MIB, TARGET_DOWN_MS, fill_bytes_max
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.leader.group_commit import GroupCommit
from shoalfs.mds.leader.quota_leases import room_of
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.messages.pool_space import space_of
from shoalfs.mds.messages.space import RESERVE_ROOM, Reserve, RoomReserved
from shoalfs.mds.model import reserved
from shoalfs.mds.ops.data.allocate import checked_range
from shoalfs.mds.ops.data.commit_extents import may_fit_after_trim
from shoalfs.mds.ops.data.commit_inline import load_writable
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import deletion_guard
from shoalfs.mds.redundancy.target_table import TargetTable, Usage
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.bounds import BOUNDS
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.txn import BulkTxn
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.service import Call, Service

log = logging.getLogger("shoal.mds.space")

SETTLE_S: Final = 3.0  # until a file that was just closed or removed counts as such
_AMPLE_BYTES: Final = 4_096 * MIB  # with its reserve, more than a target stores between two of its reports
_POLL_S: Final = 0.05
_COUNT_S: Final = 1.0
_COUNTED_PER_S: Final = 10_000  # files


def spread(index: MapIndex, targets: TargetTable, reserved_bytes: Mapping[PoolId, int]) -> dict[TargetId, int]:
    """Return what each target has to withhold. All of a pool keep back the same part of their room, which lowers the
    pool's by that part however its copies must be placed. What exceeds that room is divided by capacity."""
    withheld = Counter[TargetId]()
    for number, size_bytes in reserved_bytes.items():
        if not size_bytes or (pool := index.pools.get(number)) is None:
            continue
        usages = _takers(index, targets, pool)
        available_bytes = space_of(pool, index.targets.values(), targets.usage).available_bytes
        part = min(1.0, size_bytes / available_bytes) if available_bytes else 0.0
        beyond_bytes = max(0, size_bytes - available_bytes) * pool.replicas / pool.data
        whole_bytes = max(1, sum(usage.capacity_bytes for usage in usages.values()))
        for target, usage in usages.items():
            withheld[target] += math.ceil(part * _room_bytes(usage) + beyond_bytes * usage.capacity_bytes / whole_bytes)
    return withheld


def _takers(index: MapIndex, targets: TargetTable, pool: m.Pool) -> dict[TargetId, Usage]:
    """The targets that take the pool's new chunks, now or when they are back."""
    leaving = (m.TargetState.OUT, m.TargetState.DRAINING)
    members = (one.id for one in index.targets.values() if pool.uses(one) and one.state not in leaving)
    return {target: usage for target in members if (usage := targets.usage(target)) is not None}


def _room_bytes(usage: Usage) -> int:
    return max(0, fill_bytes_max(usage.capacity_bytes) - usage.used_bytes)


class Preallocations:
    """``lead`` returns when this node may answer. ``term`` returns the term in which it leads, or 0.
    ``possible_bytes``: as :meth:`Reclaim.possible_bytes`. :meth:`run` must be running."""

    def __init__(
        self,
        store: LmdbStore,
        state: LeaderState,
        batcher: GroupCommit,
        now_ms: Callable[[], int],
        lead: Callable[[], Awaitable[None]],
        term: Callable[[], int],
        possible_bytes: Callable[[BulkTxn, PoolId], int],
        service: Service,
    ) -> None:
        self._txn = store.now
        self._state = state
        self._batcher = batcher
        self._now_ms = now_ms
        self._lead = lead
        self._term = term
        self._possible_bytes = possible_bytes
        self._stored = Counter[PoolId]()  # at the last count, and what was granted since
        self._coming = Counter[PoolId]()  # of requests in progress
        self._counted_term = 0
        self._counted_files = 0
        self._counted_s = -math.inf
        service.add(RESERVE_ROOM, self._reserve)

    async def run(self) -> Never:
        """Keep what the targets withhold current whenever this node leads, until cancelled."""
        while True:
            await next_period(_COUNT_S)
            if 0 < self._state.term == self._term():
                try:
                    self._count()
                except DamagedRecord as error:
                    log.warning("cannot add up the reserved room: %s: run `shoal fsck`", error)

    def _count(self) -> bool:
        """Add up the reserved room again, if that is due. Returns False while targets have yet to report."""
        txn, state, now_s = self._txn, self._state, trio.current_time()
        if self._counted_term != state.term or now_s >= self._counted_s + self._counted_files / _COUNTED_PER_S:
            self._stored, inos = Counter(), scans.held(txn, keys.U64_MAX >> 32)
            for file in records.INODE.decode_intact(txn.get_many(keys.inodes(inos))) if inos else ():
                if file is not None and file.reserved is not None:
                    self._stored[file.pool] += file.reserved.left_bytes
            self._counted_term, self._counted_files, self._counted_s = state.term, len(inos), now_s
        if is_known := deletion_guard.all_heard(state.map_index(txn), state.targets):
            self._spread()
        return is_known

    def _spread(self) -> None:
        state = self._state
        state.reserved_bytes = dict(self._stored + self._coming)
        state.targets.withhold(spread(state.map_index(self._txn), state.targets, state.reserved_bytes))

    @contextmanager
    def _booking(self, pool: PoolId, size_bytes: int) -> Iterator[None]:
        """Count the room of a request from its check until the store has it, so that no other gets the same."""
        self._coming[pool] += size_bytes
        try:
            self._spread()
            yield
        finally:
            self._coming[pool] -= size_bytes
            self._spread()

    async def _reserve(self, call: Call, request: Reserve, payload: memoryview) -> RoomReserved:
        """Raises ENOSPC, EDQUOT, and what the operation raises."""
        await self._lead()
        self._state.sessions.check(request.session, call.connection.proved)
        if request.is_promised:
            if request.offset_bytes + request.length_bytes > CLOSED_BYTES_MAX:
                raise BadMessage(f"a promised range ends within {CLOSED_BYTES_MAX} bytes")
            return await self._propose(request)
        pool, size_bytes = await self._wait_for_room(request)
        with self._booking(pool, size_bytes):
            if size_bytes and await self._wait_for_targets(pool) and self._possible_bytes(self._txn, pool) < 0:
                raise PosixError(errno.ENOSPC)
            reply = await self._propose(request)
            self._stored[pool] += size_bytes
        return reply

    async def _wait_for_room(self, request: Reserve) -> tuple[PoolId, int]:
        """Return the file's pool and the room that the request adds, in a step in which the pool has that."""
        until_s = trio.current_time() + SETTLE_S
        while True:
            file = load_writable(self._txn, request.ino)
            after = reserved.with_range(self._txn, BOUNDS, file, *checked_range(request))
            size_bytes, index = max(0, after.counted_bytes - file.counted_bytes), self._state.map_index(self._txn)
            if self._count():
                if not size_bytes or size_bytes <= self._possible_bytes(self._txn, file.pool):
                    break
                space = self._state.targets.space(index, index.pools[file.pool], self._now_ms())
                if size_bytes > space.capacity_bytes or trio.current_time() > until_s:
                    raise PosixError(errno.ENOSPC)
            await trio.sleep(_POLL_S)
            await self._lead()
        quota_bytes = room_of(self._txn, file)
        if quota_bytes is not None and size_bytes > quota_bytes and not may_fit_after_trim(file):
            raise PosixError(errno.EDQUOT)  # before the pool withholds anything from others
        return file.pool, size_bytes

    async def _wait_for_targets(self, pool: PoolId) -> bool:
        """Wait for a heartbeat of each target that others could fill before its next one. It brings what they have
        stored meanwhile, and its reply ends that. Returns whether there was such a target."""
        targets, index, since_ms = self._state.targets, self._state.map_index(self._txn), self._now_ms()
        usages = _takers(index, targets, index.pools[pool]).items()
        tight = [one for one, usage in usages if _room_bytes(usage) - (targets.withheld_bytes(one) or 0) < _AMPLE_BYTES]

        def is_awaited(target: TargetId) -> bool:
            usage = targets.usage(target)
            return usage is not None and usage.seen_ms <= since_ms and targets.answers(target, self._now_ms())

        with trio.move_on_after(TARGET_DOWN_MS / 1000):
            while any(map(is_awaited, tight)):  # noqa: ASYNC110 - rare, and heartbeats should stay cheap
                await trio.sleep(_POLL_S)
        await self._lead()
        if tight:
            self._count()
        return bool(tight)

    async def _propose(self, request: Reserve) -> RoomReserved:
        while True:
            _, (outcome,) = await self._batcher.submit(SessionId(0), [m.command_of(m.Op.RESERVE, request)])
            if outcome.code:
                raise from_wire(outcome.code, outcome.text)
            if not (reply := msgspec.msgpack.decode(outcome.body, type=RoomReserved)).again:
                return reply
