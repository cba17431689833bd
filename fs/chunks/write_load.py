"""WriteLoad: what the servers and disks of one pool owe this client, and how fast they store it.

Servers of about equal speed keep their shares of new data: a chunk whose group is busy waits for it. That bounds what a
server has been given by the time it turns out to be slow. A slow server or disk gets nothing for a while, and then one
chunk, which measures it again.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from operator import attrgetter
from statistics import median_low
from typing import Final, Self

import trio

from shoalfs.base.ids import TargetId
from shoalfs.base.limits import CHUNK_BYTES_DEFAULT, MIB
from shoalfs.base.speeds import Gauge, Work, is_slow, typical_rate
from shoalfs.fs.chunks.slowness import Done
from shoalfs.mds.messages import Target
from shoalfs.transport.runner import Parked, park, wake

LOOK_S: Final = 0.05  # the pause between two comparisons
_SMALL_BYTES: Final = MIB // 2
_IN_TIME_S: Final = 2.0
_UNMEASURED_BYTES: Final = 8 * MIB
_SLOW_FACTOR: Final = 3
_LOST_S: Final = 0.5  # a shorter delay is taken for noise
_TURNS_COMPARED: Final = 32
_TURNS_LATE_MAX: Final = 96


def _resting(peers: Sequence[tuple[Gauge, list[Target]]], now_s: float) -> Iterator[Target]:
    """The targets of slow peers, which get no chunks for a while and are then measured again.

    A smaller peer gets less data, and so may be slower by as much.
    """
    rate = typical_rate([gauge.recent for gauge, _ in peers])
    capacities = [max(1, sum(map(attrgetter("capacity_bytes"), own))) for _, own in peers]
    usual_bytes = median_low(capacities or [1])
    for (gauge, own), capacity_bytes in zip(peers, capacities, strict=True):
        due = rate * min(1, capacity_bytes / usual_bytes)
        if not (
            is_slow(gauge.recent, due, _SLOW_FACTOR, _LOST_S)
            or is_slow(gauge.at_best(now_s), due, _SLOW_FACTOR, _LOST_S)
        ):
            continue
        if gauge.owed or now_s < gauge.rests_until_s:
            yield from own
        else:
            gauge.recent, gauge.is_proven = Work(), False


class WriteLoad:
    def __init__(self) -> None:
        self._waiting: defaultdict[str, Parked] = defaultdict(dict)  # for the end of a request, by server
        self._targets: dict[TargetId, Target] = {}
        self._servers: defaultdict[str, Gauge] = defaultdict(Gauge)
        self._disks: defaultdict[TargetId, Gauge] = defaultdict(Gauge)
        self._slow: set[TargetId] = set()
        self._slow_disks: set[TargetId] = set()  # the slow targets that are slower than the others of their server
        self._looked_s = -inf

    @property
    def is_busy(self) -> bool:
        return any(gauge.owed for gauge in self._servers.values())

    def owed_bytes(self, target: Target) -> int:
        """The bytes that the target's server owes."""
        return sum(self._servers[target.address].owed)

    def has_room(self, target: Target, size_bytes: int) -> bool:
        """A disk that was idle gets one request until it answers, and a server two. What a slow disk owes does not
        hold up the other disks of its server. An ordinary chunk has the window of the grown ones before it, which
        would otherwise never leave room for it."""
        disk, server = self._disks[target.id], self._servers[target.address]
        if not (server.owed or disk.owed):
            return True
        if (largest_bytes := max(server.owed, default=0)) >= 2 * CHUNK_BYTES_DEFAULT:
            size_bytes = max(size_bytes, largest_bytes)
        stuck = [one for one in self._slow_disks if self._targets[one].address == target.address]
        owed_bytes = sum(server.owed) - sum([sum(self._disks[one].owed) for one in stuck])
        return sum(disk.owed) < disk.window_bytes(size_bytes, 1) and owed_bytes < server.window_bytes(size_bytes, 2)

    def is_in_time(self, target: Target) -> bool:
        """Whether the target's server, at its recent speed, stores what it owes within _IN_TIME_S.

        This is for a server that gets every chunk, so that waiting for it would spread no load.
        """
        server = self._servers[target.address]
        owed_bytes = sum(server.owed)
        return owed_bytes < _UNMEASURED_BYTES or (
            server.is_proven and owed_bytes < _IN_TIME_S * typical_rate([server.recent])
        )

    def may_overtake(self, targets: Iterable[Target], size_bytes: int) -> bool:
        """A few small requests go beyond the window, or a small file would wait for each turn of a large one."""
        owed = (self._servers[target.address].owed for target in targets)
        return all(size_bytes + sum([one for one in own if one <= _SMALL_BYTES]) <= _SMALL_BYTES for own in owed)

    def begin(self, target: Target, size_bytes: int) -> None:
        self._targets[target.id], now_s = target, trio.current_time()
        for gauge in (self._servers[target.address], self._disks[target.id]):
            gauge.begin(size_bytes, now_s)

    def end(self, target: Target, size_bytes: int, *, is_stored: bool) -> None:
        now_s = trio.current_time()
        for gauge in (self._servers[target.address], self._disks[target.id]):
            gauge.end(size_bytes, now_s, is_stored=is_stored)
        wake(self._waiting[target.address])

    async def wait_for_answer(self, target: Target, deadline_s: float) -> None:
        """Wait until a request to the target's server ends, at most until the deadline."""
        await park(self._waiting[target.address], deadline_s)

    def slow(self, members: Iterable[Target]) -> set[TargetId]:
        """Return those of the pool's targets that should get no chunk now."""
        if (now_s := trio.current_time()) < self._looked_s + LOOK_S:
            return self._slow
        of_server: defaultdict[str, list[Target]] = defaultdict(list)
        for target in members:
            of_server[target.address].append(target)
        disks = [[(self._disks[target.id], [target]) for target in own] for own in of_server.values() if len(own) > 1]
        self._slow_disks = {target.id for peers in disks for target in _resting(peers, now_s)}
        servers = [
            (self._servers[address], own)
            for address, own in of_server.items()
            if not self._slow_disks or self._slow_disks.isdisjoint(target.id for target in own)
        ]
        self._looked_s, self._slow = now_s, self._slow_disks | {target.id for target in _resting(servers, now_s)}
        return self._slow

    def take_done(self) -> list[Done]:
        """The work that each target has done since the last call."""
        done = []
        for target in self._targets.values():
            disk, server = self._disks[target.id], self._servers[target.address]
            done.append(Done(target.id, disk.untaken, server.untaken.seconds))
            disk.untaken = server.untaken = Work()
        return done


class Owed:
    """What the targets of a group owe for one request. Leaving the ``with`` block ends what :meth:`end` has not.
    Without a ``load`` nothing is counted."""

    def __init__(self, load: WriteLoad | None, targets: Iterable[Target], size_bytes: int) -> None:
        self._load = load
        self._size_bytes = size_bytes
        self._targets: dict[TargetId, Target] = {}
        if load is not None:
            for target in targets:
                self._targets[target.id] = target
                load.begin(target, size_bytes)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for target in [*self._targets]:
            self.end(target, is_stored=False)

    def end(self, target: TargetId, *, is_stored: bool) -> None:
        if self._load is not None and target in self._targets:
            self._load.end(self._targets.pop(target), self._size_bytes, is_stored=is_stored)


class Turns:
    """The turns of a schedule, in an order that keeps all servers busy. None is skipped, so each keeps its share."""

    def __init__(self) -> None:
        self._open = list(range(_TURNS_COMPARED))

    def take(self, cost: Callable[[int], tuple[float, ...]]) -> int:
        """The earliest of the turns that cost least, unless one has been passed over too often."""
        following = self._open[-1] + 1
        turn = self._open[0] if following - self._open[0] > _TURNS_LATE_MAX else min(self._open, key=cost)
        self._open.remove(turn)
        self._open.append(following)
        return turn
