"""Which groups move so that clients can give each target its share of new data. Pure.

Clients balance new data among the groups that exist (:mod:`~shoalfs.mds.client.group_schedule`). That is usually
enough. It is not for a target that has no groups, as after it was drained and resumed, or whose few groups share a
member. Then small groups move to the targets that have the fewest for their capacity.

This ends, and never undoes :mod:`~shoalfs.mds.redundancy.rebalancing`: each move makes the numbers of groups more even,
and makes neither the fill less even nor a group less safe. The generators yield their steps, as those there do.
"""

from collections import Counter
from collections.abc import Generator, Mapping, Sequence
from functools import cached_property
from typing import Final

from shoalfs.base.ids import PgId, PoolId, TargetId
from shoalfs.mds.client import group_schedule
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.cluster.new_groups import SMALL_POOL_TARGETS_MAX
from shoalfs.mds.cluster.placement import PGS_PER_TARGET, Roster, closeness, too_close
from shoalfs.mds.messages import PlacementGroup, Pool, TargetState
from shoalfs.mds.redundancy.map_change import Change
from shoalfs.mds.redundancy.rebalancing import GROUPS_REBALANCING_MIN

_TOLERANCE: Final = 0.1  # of a target's share
_ROUNDING_TURNS: Final = 2  # tolerated in any case
_GROUPS_MIN: Final = PGS_PER_TARGET // 2  # a target with fewer gets more, and gives none away
_PAIRED_MAX: Final = SMALL_POOL_TARGETS_MAX  # givers, and takers, that are tried for one move
_STEPS_PER_TURN: Final = 4


class WriteShares:
    """Plans moves that even out the shares of new data. It keeps only what it has computed for one epoch."""

    def __init__(self) -> None:
        self._epoch = 0
        self._excess: dict[PoolId, dict[TargetId, float]] = {}

    def moves(self, index: MapIndex, bytes_of: Mapping[PgId, int]) -> Generator[int, None, list[Change]]:
        """Some moves in one pool, for a map in which no group moves. Waits until all members are up and were swept."""
        if any(map(index.member_of, index.unusual)) or not index.groups.keys() <= bytes_of.keys():
            return []
        if self._epoch != index.epoch:
            self._epoch, self._excess = index.epoch, {}
        for pool in index.pools.values():
            up = [t for t in index.targets.values() if t.state is TargetState.UP and pool.uses(t)]
            capacities = {target.id: max(1, target.capacity_bytes) for target in up}
            yield 1 + len(index.targets) // 4
            if pool.closing_epoch or len(up) <= pool.replicas:
                continue
            if pool.id not in self._excess and len(up) <= SMALL_POOL_TARGETS_MAX:
                self._excess[pool.id] = yield from _excess(index, pool, capacities)
            mover = _Mover(index, pool, capacities, bytes_of)
            if moves := (yield from mover.moves(self._excess.get(pool.id, {}))):
                return moves
        return []


def _excess(
    index: MapIndex, pool: Pool, capacities: Mapping[TargetId, int]
) -> Generator[int, None, dict[TargetId, float]]:
    """Return by what part of its share each target gets too much. Empty if all are within the tolerance."""
    numbers = sorted({number for target in capacities for number in index.member_of(target)})
    groups = [group for number in numbers if (group := index.groups[number]).pool == pool.id]
    yield len(groups)
    turns: Counter[TargetId] = Counter()
    for same in group_schedule.cycle(groups, index.targets, 0):
        turns.update(same[0].targets)
        yield _STEPS_PER_TURN
    per_byte = turns.total() / sum(capacities.values())
    shares = {target: capacity * per_byte for target, capacity in capacities.items()}
    if all(abs(turns[t] - share) <= max(_ROUNDING_TURNS, share * _TOLERANCE) for t, share in shares.items()):
        return {}
    return {target: turns[target] / share - 1 for target, share in shares.items()}


def _moved(group: PlacementGroup, giver: TargetId, taker: TargetId) -> PlacementGroup:
    return PlacementGroup(group.id, group.pool, tuple(taker if target == giver else target for target in group.targets))


class _Mover:
    """One plan for one pool."""

    def __init__(
        self, index: MapIndex, pool: Pool, capacities: Mapping[TargetId, int], bytes_of: Mapping[PgId, int]
    ) -> None:
        self._index = index
        self._pool = pool
        self._capacities = capacities
        self._bytes_of = bytes_of
        self._groups = index.memberships_in(pool.id).copy()
        self._gained_bytes: Counter[TargetId] = Counter()
        self._moves: dict[PgId, Change] = {}

    def moves(self, excess: Mapping[TargetId, float]) -> Generator[int, None, list[Change]]:
        enough = PGS_PER_TARGET * max(2, self._pool.replicas)  # bounds futile moves where racks limit a share
        while len(self._moves) < GROUPS_REBALANCING_MIN:
            takers = [
                t for t in self._capacities if self._groups[t] < (enough if excess.get(t, 0) < 0 else _GROUPS_MIN)
            ]
            if not takers:
                break
            yield len(self._capacities) // 2
            takers.sort(key=lambda target: self._density(target, 1))
            givers = [t for t in self._capacities if self._groups[t] > _GROUPS_MIN]
            givers.sort(key=lambda target: (excess.get(target, 0), self._density(target, 0)), reverse=True)
            if not (yield from self._move_one(givers[:_PAIRED_MAX], takers[:_PAIRED_MAX])):
                break
        return list(self._moves.values())

    def _move_one(self, givers: Sequence[TargetId], takers: Sequence[TargetId]) -> Generator[int, None, bool]:
        for taker in takers:
            yield 1 + len(givers) // 4
            for giver in givers:
                if self._groups[taker] and self._density(taker, 1) > self._density(giver, -1):
                    continue
                yield len(self._index.member_of(giver))
                if (group := self._smallest(giver, taker)) is not None:
                    members = _moved(group, giver, taker).targets
                    self._moves[group.id] = Change.of_members(group, members, "has more groups than others")
                    for target, sign in ((giver, -1), (taker, 1)):
                        self._groups[target] += sign
                        self._gained_bytes[target] += sign * self._bytes_of[group.id]
                    return True
        return False

    def _smallest(self, giver: TargetId, taker: TargetId) -> PlacementGroup | None:
        """Return the group with the least to copy among those that may move from ``giver`` to ``taker``."""
        gives, takes, targets = self._capacities[giver], self._capacities[taker], self._index.targets
        most_bytes = max(0, (self._held_bytes(giver) * takes - self._held_bytes(taker) * gives) // (gives + takes))
        for number in sorted(self._index.member_of(giver), key=self._bytes_of.__getitem__):
            group = self._index.groups[number]
            if self._bytes_of[number] > most_bytes:
                break
            if group.pool != self._pool.id or number in self._moves or taker in group.holders:
                continue
            others = [targets[target] for target in group.targets if target != giver]
            before, after = (group_schedule.risk_of([*others, targets[target]]) for target in (giver, taker))
            is_as_far = closeness(targets[taker], others) <= closeness(targets[giver], others)
            is_as_safe = is_as_far and after.on_nodes <= before.on_nodes and after.in_racks <= before.in_racks
            if is_as_safe and too_close(self._roster, _moved(group, giver, taker)) is None:  # or it would move again
                return group
        return None

    @cached_property
    def _roster(self) -> Roster:
        return self._index.roster(self._pool, {})

    def _density(self, target: TargetId, more_groups: int) -> float:
        return (self._groups[target] + more_groups) / self._capacities[target]

    def _held_bytes(self, target: TargetId) -> int:
        return sum(map(self._bytes_of.__getitem__, self._index.member_of(target))) + self._gained_bytes[target]
