"""The order in which the groups of a pool take new chunks, so that each target gets its share by capacity. Pure.

Equal turns for all groups would not do: a group is made of the targets that exist at the time, so early targets are in
many more groups than late ones, and a small target leads as many as a large one. The schedule is a cycle in which a
group may have many turns, or none. Each turn goes to the target that is furthest behind its share, and to that of its
groups whose members are furthest behind. So a short run of turns is balanced as well.

Failure domains come before balance: groups with fewer or closer members than the pool's best never get a larger part
of the turns than they are of the groups.
"""

import heapq
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import count, islice
from math import isqrt, log1p
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from shoalfs.base.ids import TargetId
from shoalfs.mds.messages import PlacementGroup, Target

_TURNS_PER_TARGET: Final = 64  # of the smallest target, so that one more or less hardly matters
_SMALLEST_WEIGHT: Final = 1 / 16  # of the mean: even smaller targets do not make the cycle longer
_FIRST_TURNS: Final = 600  # dealt at once; the cycle of a large pool would stall the mount
_TURNS_PER_USE: Final = 8  # dealt with each chunk after that
_CANDIDATES_MAX: Final = 48  # compared for one turn
_KEPT_GROUPS_MIN: Final = 2_000  # with more, a new schedule for each epoch of a repair would slow writers down
_KEPT_CHANGED_MAX: Final = 0.02  # of the groups


class Risk(NamedTuple):
    """How exposed a group is to failures. Less is safer: more members, fewer of them on one node, fewer in one rack."""

    negated_members: int
    on_nodes: tuple[int, ...]
    in_racks: tuple[int, ...]


@dataclass(slots=True)
class _Copyset:
    """The groups that have the same members. ``penalty`` grows slowly with its turns: of equally good sets all are
    used, which keeps groups small enough to move and gives a repair many sources."""

    members: tuple[TargetId, ...]
    groups: list[PlacementGroup]
    risk: Risk
    turns: int = 0
    penalty: float = 0.0


class GroupSchedule:
    """The order in which these groups of one pool take new chunks.

    ``seed`` should differ between clients, so that those of a large pool do not all begin with the same targets. A
    cycle that is dealt at once is the same for all clients.
    """

    def __init__(self, groups: Sequence[PlacementGroup], targets: Mapping[TargetId, Target], seed: int) -> None:
        self._groups = {group.id: group.targets for group in groups}
        self._disks = _disks(groups, targets)
        self._coming = cycle(groups, targets, seed)
        self._turns = list(islice(self._coming, _FIRST_TURNS))

    def still_fits(self, groups: Sequence[PlacementGroup], targets: Mapping[TargetId, Target]) -> bool:
        """Whether to keep it for a later map: the pool is large, has the same targets, and few groups have changed."""
        if len(groups) < _KEPT_GROUPS_MIN or _disks(groups, targets) != self._disks:
            return False
        return sum(self._groups.get(group.id) != group.targets for group in groups) <= _KEPT_CHANGED_MAX * len(groups)

    def groups_from(self, turn: int, variant: int) -> Iterator[PlacementGroup]:
        """Yield the groups once around the cycle, from ``turn`` on.

        ``variant`` chooses among groups with the same members.
        """
        self._turns.extend(islice(self._coming, _TURNS_PER_USE))
        for step in range(len(self._turns)):
            groups = self._turns[(turn + step) % len(self._turns)]
            yield groups[variant % len(groups)]


def cycle(
    groups: Sequence[PlacementGroup], targets: Mapping[TargetId, Target], seed: int
) -> Iterator[Sequence[PlacementGroup]]:
    """For each turn, the groups that may take it. They have the same members."""
    by_members: defaultdict[tuple[TargetId, ...], list[PlacementGroup]] = defaultdict(list)
    for group in groups:
        by_members[tuple(sorted(group.targets))].append(group)
    copysets = [_Copyset(ids, same, risk_of([targets[t] for t in ids])) for ids, same in sorted(by_members.items())]
    capacities = {t: max(1, targets[t].capacity_bytes) for t in sorted(set().union(*by_members))}
    total_bytes = sum(capacities.values())
    weights = {t: capacity * len(capacities) / total_bytes for t, capacity in capacities.items()}
    length = _length(weights.values(), len(groups[0].targets)) if len(copysets) > 1 else len(copysets)
    turns = _deal(copysets, weights, seed if length > _FIRST_TURNS else 0)
    return (copyset.groups for copyset in islice(turns, length))


def _deal(copysets: list[_Copyset], weights: Mapping[TargetId, float], seed: int) -> Iterator[_Copyset]:
    """The turns, without end. The load of a target is its number of turns over its weight."""
    sets_of: dict[TargetId, list[_Copyset]] = {target: [] for target in weights}
    groups_at: Counter[Risk] = Counter()
    for copyset in copysets:
        groups_at[copyset.risk] += len(copyset.groups)
        for target in copyset.members:
            sets_of[target].append(copyset)
    least_risk, groups = min(groups_at), groups_at.total()
    safest = [copyset for copyset in copysets if copyset.risk == least_risk]
    turns_at: Counter[Risk] = Counter()
    draws = (xxh3_64_intdigest(number.to_bytes(8), seed) for number in count())
    loads = {target: next(draws) / 2**64 / weight for target, weight in weights.items()}
    lightest = sorted((load, target) for target, load in loads.items())  # a heap; a load in it may have risen since

    def cost(copyset: _Copyset) -> float:
        return (sum(map(loads.__getitem__, copyset.members)) + copyset.penalty) / len(copyset.members)

    for turn in count(1):
        while lightest[0][0] != loads[target := lightest[0][1]]:
            heapq.heapreplace(lightest, (loads[target], target))
        candidates = sets_of[target]
        if len(groups_at) > 1:
            due = {least_risk, *(risk for risk, has in groups_at.items() if turns_at[risk] < turn * has // groups)}
            candidates = [copyset for copyset in candidates if copyset.risk in due] or safest
        if len(candidates) > _CANDIDATES_MAX:
            candidates = [candidates[draw % len(candidates)] for draw in islice(draws, _CANDIDATES_MAX)]
        chosen = min(candidates, key=cost)
        chosen.turns += 1
        chosen.penalty = log1p(chosen.turns / len(chosen.groups))
        turns_at[chosen.risk] += 1
        for member in chosen.members:
            loads[member] += 1 / weights[member]
        yield chosen


def _disks(groups: Sequence[PlacementGroup], targets: Mapping[TargetId, Target]) -> set[tuple[int, int, str, str]]:
    """What a schedule depends on, of the members of these groups."""
    members = [targets[target] for target in set().union(*[group.targets for group in groups])]
    return {(target.id, target.capacity_bytes, target.node, target.rack) for target in members}


def _length(weights: Collection[float], width: int) -> int:
    """A prime, so that a writer that uses every n-th turn still uses all."""
    least = int(_TURNS_PER_TARGET * len(weights) / max(_SMALLEST_WEIGHT, min(weights)) / width)
    return next(n for n in count(least) if all(n % divisor for divisor in range(2, isqrt(n) + 1)))


def risk_of(members: Sequence[Target]) -> Risk:
    return Risk(-len(members), _shared([t.node for t in members]), _shared([t.rack for t in members if t.rack]))


def _shared(domains: Sequence[str]) -> tuple[int, ...]:
    """The numbers of members in the domains that have several, largest first."""
    if len(distinct := set(domains)) == len(domains):
        return ()
    return tuple(sorted((members for members in map(domains.count, distinct) if members > 1), reverse=True))
