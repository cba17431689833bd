"""Which servers and disks are much slower than their peers, by the work that they did for this client. Pure."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from shoalfs.base.ids import TargetId
from shoalfs.base.limits import KIB
from shoalfs.base.speeds import HALF_LIFE_S, Work, reported_factor, typical_rate
from shoalfs.mds.messages import SLOW_REPORTED_MAX, SlowTarget, Target

_FORGOTTEN_BYTES: Final = KIB


class Done(NamedTuple):
    """What a target has done. ``server_s``: the time in which its server owed anything, given with one of its
    targets."""

    target: TargetId
    work: Work
    server_s: float


class Comparison:
    """Compares the speed of targets, either in reads or in writes.

    Servers are compared with those that have the same media, and disks with those of the same media in their server.
    What is older counts less.
    """

    def __init__(self) -> None:
        self._done: dict[TargetId, Done] = {}
        self._at_s = 0.0

    def add(self, done: Iterable[Done], now_s: float) -> None:
        kept, self._at_s = 0.5 ** (max(0.0, now_s - self._at_s) / HALF_LIFE_S), now_s
        faded = [Done(target, work.times(kept), server_s * kept) for target, work, server_s in self._done.values()]
        self._done = {one.target: one for one in faded if one.work.size_bytes >= _FORGOTTEN_BYTES}
        for target, work, server_s in done:
            _, before, before_s = self._done.get(target) or (target, Work(), 0.0)
            self._done[target] = Done(target, before.plus(work), before_s + server_s)

    def slow(self, targets: Iterable[Target]) -> list[SlowTarget]:
        """Return those servers and disks of ``targets`` that are slow. A server is named by its first target."""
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
        SlowTarget(target, is_server, factor)
        for target, work in peers.items()
        if (factor := reported_factor(work, rate))
    ]


def slowest(found: Iterable[SlowTarget]) -> tuple[SlowTarget, ...]:
    """The slowest targets and servers, each once, and as many as a renewal carries."""
    worst = {(one.target, one.is_server): one for one in sorted(found, key=lambda one: one.factor)}
    return tuple(sorted(worst.values(), key=lambda one: -one.factor)[:SLOW_REPORTED_MAX])
