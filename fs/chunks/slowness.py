"""Which servers and disks are much slower than their peers, by the work that they did for this client. Pure."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from statistics import median_high
from typing import Final, NamedTuple

import msgspec

from shoalfs.base.ids import TargetId
from shoalfs.base.limits import KIB
from shoalfs.mds.messages import SLOW_REPORTED_MAX, SlowTarget, Target

REQUEST_BYTES: Final = 256 * KIB  # a request counts as so much more, or a server that gets small ones would seem slow

_REPORTED_FACTOR: Final = 3
_REPORTED_LOST_S: Final = 1.5
_HALF_LIFE_S: Final = 30.0
_FORGOTTEN_BYTES: Final = KIB


class Work(msgspec.Struct, frozen=True, gc=False):
    size_bytes: float = 0.0
    seconds: float = 0.0

    def plus(self, other: "Work") -> "Work":
        return Work(self.size_bytes + other.size_bytes, self.seconds + other.seconds)

    def times(self, share: float) -> "Work":
        return Work(self.size_bytes * share, self.seconds * share)


def typical_rate(works: Iterable[Work]) -> float:
    """Bytes per second; 0 if none has done anything."""
    rates = [work.size_bytes / work.seconds for work in works if work.size_bytes and work.seconds]
    return median_high(rates) if rates else 0.0


def is_slow(work: Work, rate: float, factor: float, lost_s: float) -> bool:
    """Whether it took ``factor`` times as long as at this rate, and ``lost_s`` more."""
    return bool(rate) and work.seconds > factor * work.size_bytes / rate + lost_s


class Done(NamedTuple):
    """What a target has done. ``server_s``: the time in which its server owed anything, given with one of its
    targets."""

    target: TargetId
    work: Work
    server_s: float


class Comparison:
    """Of reads, or of writes. Servers are compared with those that have the same media, and disks with those of the
    same media in their server. What is older counts less."""

    def __init__(self) -> None:
        self._done: dict[TargetId, Done] = {}
        self._at_s = 0.0

    def add(self, done: Iterable[Done], now_s: float) -> None:
        kept, self._at_s = 0.5 ** (max(0.0, now_s - self._at_s) / _HALF_LIFE_S), now_s
        faded = [Done(target, work.times(kept), server_s * kept) for target, work, server_s in self._done.values()]
        self._done = {one.target: one for one in faded if one.work.size_bytes >= _FORGOTTEN_BYTES}
        for target, work, server_s in done:
            _, before, before_s = self._done.get(target) or (target, Work(), 0.0)
            self._done[target] = Done(target, before.plus(work), before_s + server_s)

    def slow(self, targets: Iterable[Target]) -> list[SlowTarget]:
        """``targets``: all that are to be compared. A server is named by its first target."""
        if not self._done:
            return []
        of_server: defaultdict[str, list[Target]] = defaultdict(list)
        for target in targets:
            of_server[target.address].append(target)
        servers: defaultdict[frozenset[str], dict[TargetId, Work]] = defaultdict(dict)
        found: list[SlowTarget] = []
        for own in of_server.values():
            disks: defaultdict[str, dict[TargetId, Work]] = defaultdict(dict)
            total = Work()
            for target in own:
                if (done := self._done.get(target.id)) is not None:
                    disks[target.media][target.id] = done.work
                    total = total.plus(Work(done.work.size_bytes, done.server_s))
            slow_disks = [one for peers in disks.values() for one in _slow_among(peers, is_server=False)]
            found += slow_disks
            if not slow_disks:
                servers[frozenset(disks)][min(target.id for target in own)] = total
        return found + [one for peers in servers.values() for one in _slow_among(peers, is_server=True)]


def _slow_among(peers: Mapping[TargetId, Work], *, is_server: bool) -> list[SlowTarget]:
    rate = typical_rate(peers.values())
    return [
        SlowTarget(target, is_server, round(work.seconds * rate / work.size_bytes))
        for target, work in peers.items()
        if work.size_bytes and is_slow(work, rate, _REPORTED_FACTOR, _REPORTED_LOST_S)
    ]


def slowest(found: Iterable[SlowTarget]) -> tuple[SlowTarget, ...]:
    """Each once, and as many as a renewal carries."""
    worst = {(one.target, one.is_server): one for one in sorted(found, key=lambda one: one.factor)}
    return tuple(sorted(worst.values(), key=lambda one: -one.factor)[:SLOW_REPORTED_MAX])
