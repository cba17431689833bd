"""The placement groups that pools lack. Pure.

A pool of up to SMALL_POOL_TARGETS_MAX targets gets all its groups at once, by the rule of
:func:`~shoalfs.mds.cluster.placement.missing_groups`. For a larger one that rule takes too long, because each choice
looks at every target; it uses up the numbers of groups; and it gives the first targets many times the groups of the
last ones. So a large pool:

* has PGS_PER_TARGET groups for each target, but at most two thirds of the numbers that other pools leave;
* gets them in steps of some milliseconds. The leader proposes further steps while :func:`lacking` names a pool;
* gives each group to the target with the fewest groups for its capacity, and to the best of a few others, drawn by the
  group's number (Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing", 2001).

The same map gives the same groups on every node.
"""

import heapq
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from shoalfs.base.ids import PG_MAX, PgId, TargetId
from shoalfs.mds.cluster import placement
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import PlacementGroup, Pool, Target

SMALL_POOL_TARGETS_MAX: Final = 48
DRAWN_TARGETS: Final = 8  # for each member of a group
STEPS_MAX: Final = 2_000  # targets that one command compares, for each pool: some milliseconds


def due(index: MapIndex) -> tuple[PlacementGroup, ...]:
    """The groups to add to the map now."""
    pools = [pool for pool in index.pools.values() if not pool.closing_epoch]
    small = tuple(pool for pool in pools if index.coming_count(pool) <= SMALL_POOL_TARGETS_MAX)
    made = list(placement.missing_groups(msgspec.structs.replace(index.map, pools=small))) if small else []
    for pool in pools:
        first = index.last_group + len(made) + 1
        numbers = range(first, min(first + _missing(index, pool), PG_MAX + 1))
        if numbers:
            usable = list(filter(pool.uses, placement.coming(index.targets.values())))
            made.extend(_Dealer(index, pool, usable).groups(numbers))
    return tuple(made)


def lacking(index: MapIndex) -> Pool | None:
    """A large pool for which :func:`due` has groups."""
    if index.last_group == PG_MAX:
        return None
    return next((pool for pool in index.pools.values() if not pool.closing_epoch and _missing(index, pool) > 0), None)


def is_complete(index: MapIndex) -> bool:
    """Whether :func:`due` sees at a glance that it has none: all pools are large, and have their groups."""
    is_large = all(index.coming_count(pool) > SMALL_POOL_TARGETS_MAX for pool in index.pools.values())
    return is_large and lacking(index) is None


def _missing(index: MapIndex, pool: Pool) -> int:
    """How many more groups a large pool should have; not above 0 for a small one."""
    usable = index.coming_count(pool)
    if usable <= SMALL_POOL_TARGETS_MAX:
        return 0
    has = sum(index.sizes_in(pool.id).values())
    left = PG_MAX - (index.last_group - has)
    return min(placement.PGS_PER_TARGET * usable, left * 2 // 3) - has


class _Dealer:
    """Deals out groups of one pool to its ``usable`` targets."""

    def __init__(self, index: MapIndex, pool: Pool, usable: Sequence[Target]) -> None:
        self._pool = pool
        self._usable = usable
        self._roster = placement.Roster(index.targets, {}, pool, usable)
        self._memberships = index.memberships_in(pool.id).copy()
        self._lightest = list(map(self._load, usable))  # a heap; a load in it may have risen since
        heapq.heapify(self._lightest)
        self._steps = 0

    def groups(self, numbers: range) -> Iterator[PlacementGroup]:
        """Groups with these numbers, as many as STEPS_MAX allows; at least one."""
        for number in map(PgId, numbers):
            members = [self._first()]
            while len(members) < self._pool.replicas:
                members.append(self._next(number, members))
            ids = tuple(member.id for member in members)
            self._memberships.update(ids)
            yield PlacementGroup(number, self._pool.id, ids)
            if self._steps >= STEPS_MAX:
                return

    def _load(self, target: Target) -> tuple[int, TargetId]:
        """Return the target's groups for each byte of its capacity, if it got one more."""
        return (self._memberships.get(target.id, 0) + 1 << 64) // max(1, target.capacity_bytes), target.id

    def _first(self) -> Target:
        self._steps += DRAWN_TARGETS
        while True:
            target = self._roster.targets[self._lightest[0][1]]
            if self._load(target) == self._lightest[0]:
                return target
            heapq.heapreplace(self._lightest, self._load(target))

    def _next(self, number: PgId, members: Sequence[Target]) -> Target:
        """Choose a group's next member: of some drawn targets the one that shares least with the members, then the
        least used.

        If a target that was not drawn shares less, all are looked at.
        """
        self._steps += DRAWN_TARGETS
        taken = {member.id for member in members}
        places = (xxh3_64_intdigest(bytes((len(members), draw)), number) for draw in range(DRAWN_TARGETS))
        drawn = [target for at in places if (target := self._usable[at % len(self._usable)]).id not in taken]
        best = min(drawn, key=lambda target: (placement.closeness(target, members), self._load(target)), default=None)
        if best is None or self._roster.has_farther(best, members):
            self._steps += len(self._usable) // DRAWN_TARGETS
            best = self._roster.choose(number, members, taken)
            assert best is not None, "a large pool has more targets than a group has members"
        return best
