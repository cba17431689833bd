"""How a batch of small chunks is split into parts, and which groups take them. A part is one request to each target."""

from collections import Counter
from collections.abc import Sequence
from math import ceil
from typing import Final

from shoalfs.base.ids import InodeId, PoolId, TargetId
from shoalfs.base.limits import KIB, MIB
from shoalfs.fs.chunks.placement import Placement
from shoalfs.fs.chunks.write_load import Turns, WriteLoad
from shoalfs.mds.messages import Target

_SERVERS_MIN: Final = 3  # with fewer, consecutive batches keep all of them busy
_PART_BYTES: Final = 256 * KIB  # a part is worth its own requests with this much,
_PART_CHUNKS: Final = 32  # or with this many chunks
# While the servers keep up, more requests would only cost processor time. But a disk may be a part off its share, so
# parts grow with what each server has got.
_IDLE_PART_BYTES_MIN: Final = 768 * KIB
_IDLE_PART_BYTES_MAX: Final = 2 * MIB
_PARTS_IN_SHARE: Final = 7


class BatchParts:
    """The parts of one pool. All parts of all batches share the turns of the file ``ino``."""

    def __init__(self, pool: PoolId, ino: InodeId, load: WriteLoad) -> None:
        self.ino = ino
        self._pool = pool
        self._load = load
        self._turns = Turns()
        self._stored_bytes = 0
        self._epoch = -1  # the epoch of the map that the next two belong to
        self._members: dict[int, list[Target]] = {}  # the targets of the open turns
        self._given_bytes: Counter[TargetId] = Counter()

    def split(self, placement: Placement, sizes_bytes: Sequence[int]) -> list[int]:
        """The part of each chunk: runs of about equal size, at most as many as it takes groups to reach every server.
        Neighbours stay together, because they are often read with one request. Raises TargetDown if the map does not
        have the pool."""
        replicas, servers = placement.pool(self._pool).replicas, placement.servers[self._pool]
        total_bytes, before_bytes = max(1, sum(sizes_bytes)), 0
        if self._load.is_busy:
            worth = max(1, total_bytes // _PART_BYTES, len(sizes_bytes) // _PART_CHUNKS)
        else:
            part_bytes = self._stored_bytes * replicas // (max(1, servers) * _PARTS_IN_SHARE)
            worth = ceil(total_bytes / min(max(part_bytes, _IDLE_PART_BYTES_MIN), _IDLE_PART_BYTES_MAX))
        self._stored_bytes += total_bytes
        wanted = 1 if servers < _SERVERS_MIN else min(ceil(servers / replicas), worth)
        parts = []
        for size_bytes in sizes_bytes:
            parts.append((before_bytes + size_bytes // 2) * wanted // total_bytes)
            before_bytes += size_bytes
        return parts

    def take_turn(self, placement: Placement, size_bytes: int) -> int:
        """A batch is as late as its last part, so a part goes to the servers that owe least. Among equals it goes to
        the disks that are furthest behind their shares, because parts differ in size."""
        if placement.servers[self._pool] < _SERVERS_MIN:
            return self._turns.take(lambda _: ())
        if placement.epoch != self._epoch:
            self._epoch, self._members, self._given_bytes = placement.epoch, {}, Counter()
        load, given, is_busy = self._load, self._given_bytes, self._load.is_busy

        def cost(turn: int) -> tuple[float, ...]:
            members = self._members.get(turn) or self._look_up(placement, turn)
            owed = [*map(load.owed_bytes, members)] if is_busy else ()
            filled = sum([(given[one.id] + size_bytes) / max(1, one.capacity_bytes) for one in members])
            return sum(owed) + max(owed, default=0), filled  # a part is as late as its busiest server

        turn = self._turns.take(cost)
        for target in self._members.pop(turn, ()):
            given[target.id] += size_bytes
        return turn

    def _look_up(self, placement: Placement, turn: int) -> list[Target]:
        group = placement.group_for(self._pool, self.ino, turn, ())
        members = self._members[turn] = [] if group is None else [target for _, target in placement.targets(group)]
        return members
