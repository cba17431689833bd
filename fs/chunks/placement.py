"""Chooses the group for a new chunk and the order in which replicas are asked. Pure: uses the cluster map only.

Consecutive chunks of a file take consecutive turns of the pool's :mod:`~shoalfs.mds.client.group_schedule`: a large
file is written to and read from as many disks as there are. A file begins at the turn of its inode number, so files
that are created one after the other spread in the same way.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cached_property
from itertools import islice
from typing import Final

from shoalfs.base.errors import TargetDown
from shoalfs.base.ids import ChunkId, InodeId, PgId, PoolId, TargetId, chunk_pg, chunk_sequence
from shoalfs.mds.client.group_schedule import GroupSchedule, Risk, risk_of
from shoalfs.mds.messages import OBJECT_STORE, ClusterMap, PlacementGroup, Pool, Target, TargetState

_UP: Final = frozenset({TargetState.UP, TargetState.SYNCING})
_LAST_ASKED: Final = {TargetState.SYNCING: 1, TargetState.DOWN: 2, TargetState.OUT: 3}
_ALTERNATIVES: Final = 8
_NAMED_MAX: Final = 4
_SEARCHED_MAX: Final = 128  # turns that one search tries
_GOLDEN: Final = 0x9E3779B97F4A7C15  # 2^64 over the golden ratio: Fibonacci hashing spreads consecutive numbers


class Placement:
    """An index of the cluster map, made for one epoch of it. It keeps the schedules of ``before`` that still fit."""

    def __init__(self, cluster_map: ClusterMap, before: Placement | None = None) -> None:
        self.epoch = cluster_map.epoch
        self._targets: dict[TargetId, Target] = {target.id: target for target in cluster_map.targets}
        self._up = {target.id for target in cluster_map.targets if target.state in _UP}
        self._groups: dict[PgId, PlacementGroup] = {group.id: group for group in cluster_map.groups}
        self._pools: dict[PoolId, Pool] = {pool.id: pool for pool in cluster_map.pools}
        self._schedules: dict[PoolId, GroupSchedule] = {}
        earlier = before._earlier | before._schedules if before else {}
        self._earlier: dict[PoolId, GroupSchedule] = {pool: earlier[pool] for pool in self._pools if pool in earlier}
        cold = {target.id for target in cluster_map.targets if target.media == OBJECT_STORE}
        self._cold = {group.id: group.targets[0] for group in cluster_map.groups if group.targets[0] in cold}
        self.has_cold = bool(self._cold)

    def cold_target(self, chunk: ChunkId) -> TargetId | None:
        """The first target of the chunk's group, if that is in an object store."""
        return self._cold.get(chunk_pg(chunk))

    def min_ack(self, pool: PoolId) -> int:
        """Receipts that a commit needs for each chunk. Raises TargetDown if the map does not have the pool."""
        return self.pool(pool).min_ack

    def knows(self, pool: PoolId) -> bool:
        return pool in self._pools

    def pool(self, pool: PoolId) -> Pool:
        """Return a pool by its number. Raises TargetDown if the map does not have the pool."""
        if pool not in self._pools:
            raise TargetDown(f"the cluster map has no pool {pool}")
        return self._pools[pool]

    def pool_of(self, chunk: ChunkId) -> Pool | None:
        """The pool of the chunk's group, or None if the map does not have the group."""
        group = self._groups.get(chunk_pg(chunk))
        return None if group is None else self._pools[group.pool]

    def group_for(
        self,
        pool: PoolId,
        ino: InodeId,
        index: int,
        avoid: Collection[TargetId],
        *,
        least: int | None = None,
        full: Collection[TargetId] = (),
    ) -> PlacementGroup | None:
        """The group for chunk number ``index`` of a file: from its turn on, the first with all targets, or ``least`` of
        them, up and not in ``avoid``, and with none that is up and ``full``. None if there is none."""
        for group in self._candidates(pool, ino, index):
            if full and any(target in full and self._is_up(target) for target in group.targets):
                continue
            usable = len(self._up.intersection(group.targets).difference(avoid))
            if usable >= (len(group.targets) if least is None else least):
                return group
        return None

    def _candidates(self, pool: PoolId, ino: InodeId, index: int) -> Iterator[PlacementGroup]:
        """The schedule of the groups whose targets are all up; then every group, because some have no turn in it."""
        groups = self._order.get(pool, [])
        if pool not in self._schedules:
            whole = [group for group in groups if self._up.issuperset(group.targets)]
            schedule = self._earlier.pop(pool, None)
            if schedule is None or not schedule.still_fits(whole, self._targets):
                schedule = GroupSchedule(whole, self._targets, _hash(ino) + index)
            self._schedules[pool] = schedule
        first = _hash(ino) + index
        for due in self._schedules[pool].groups_from(ino + index, first):
            group = self._groups.get(due.id)
            if group is not None and (group.pool, group.targets) == (pool, due.targets):
                yield group
        for step in range(len(groups)):
            yield groups[(first + step) % len(groups)]

    @cached_property
    def _order(self) -> dict[PoolId, list[PlacementGroup]]:
        return {pool: _interleaved([g for g in self._groups.values() if g.pool == pool]) for pool in self._pools}

    @cached_property
    def takers(self) -> Mapping[PoolId, list[Target]]:
        """The targets that take new chunks of each pool."""
        up = [target for target in self._targets.values() if target.state in _UP]
        return {pool.id: [target for target in up if pool.uses(target)] for pool in self._pools.values()}

    @cached_property
    def servers(self) -> Mapping[PoolId, int]:
        """How many chunkservers take new chunks of each pool."""
        return {pool: len({target.node for target in targets}) for pool, targets in self.takers.items()}

    def instead_of(
        self, due: PlacementGroup, ino: InodeId, index: int, avoid: Collection[TargetId]
    ) -> list[PlacementGroup]:
        """The next few groups whose targets are all up and not in ``avoid``, and that are as safe as ``due``."""
        risk = risk_of([self._targets[target] for target in due.targets if target in self._targets])
        found = (
            group
            for group in islice(self._candidates(due.pool, ino, index), _SEARCHED_MAX)
            if all(self._is_up(target) and target not in avoid for target in group.targets)
            and _is_as_safe(risk_of([self._targets[target] for target in group.targets]), risk)
        )
        return list(islice(found, _ALTERNATIVES))

    def choose(
        self, pool: PoolId, ino: InodeId, index: int, full: Collection[TargetId], failed: Collection[TargetId]
    ) -> PlacementGroup | None:
        """The group that is to store a chunk, or None. All its targets are up and not full, and if possible none failed
        recently. If there is no such group, ``min_ack`` targets like that are enough, unless another is full: a target
        that is down gets its copy when it returns or is replaced, but a full one would stay without."""
        for least in (None, self.min_ack(pool)):
            for avoid in (failed, ()):
                group = self.group_for(pool, ino, index, avoid, least=least, full=full)
                if group is not None:
                    return group
        return None

    @cached_property
    def writable(self) -> Collection[PoolId]:
        """The pools that have a group with ``min_ack`` targets up."""
        return {pool for pool in self._pools if self.has_group(pool, ())}

    def has_group(self, pool: PoolId, failed: Collection[TargetId]) -> bool:
        """Whether a group of the pool has ``min_ack`` targets that are up, besides these."""
        usable = self._up.difference(failed)
        groups = (group for group in self._groups.values() if group.pool == pool)
        return any(len(usable.intersection(group.targets)) >= self.min_ack(pool) for group in groups)

    def group_of(self, chunk: ChunkId) -> PlacementGroup | None:
        return self._groups.get(chunk_pg(chunk))

    def members(self, chunk: ChunkId) -> list[TargetId]:
        """The targets that should store the chunk and are up. Those that return later are compared with the
        metadata."""
        group = self._groups.get(chunk_pg(chunk))
        return [] if group is None else [*filter(self._up.__contains__, group.targets)]

    def targets(self, group: PlacementGroup) -> list[tuple[int, Target]]:
        """The targets of the group that accept writes, with their places in it."""
        return [(place, self._targets[t]) for place, t in enumerate(group.targets) if t in self._up]

    def target(self, target: TargetId) -> Target | None:
        return self._targets.get(target)

    def replicas(self, chunk: ChunkId, salt: int, avoid: Collection[TargetId]) -> list[Target]:
        """All targets that may have the chunk, in the order in which to ask: complete ones, then those still being
        filled, last those unlikely to respond. ``salt`` differs between clients, so that they do not all ask the same
        target first. One client keeps its order, which keeps the servers' caches warm."""
        group = self._groups.get(chunk_pg(chunk))
        if group is None:
            return []
        start = _hash(chunk_sequence(chunk) + salt) % len(group.targets)
        turned = group.targets[start:] + group.targets[:start] + group.leaving
        found = [self._targets[target] for target in turned if target in self._targets]
        return sorted(found, key=lambda target: (_LAST_ASKED.get(target.state, 0), target.id in avoid))

    def holders(self, chunk: ChunkId) -> tuple[TargetId, ...]:
        """The targets that should store the chunk with this number."""
        return tuple(target.id for target in self.replicas(chunk, 0, ()))

    def fragments(self, chunk: ChunkId, avoid: Collection[TargetId]) -> dict[int, list[Target]]:
        """The targets that may have each fragment of a chunk, by place, in the order in which to ask. Places whose
        first target is likely to respond come first, those of ``avoid`` after them."""
        group = self._groups.get(chunk_pg(chunk))
        if group is None:
            return {}
        holders: dict[int, list[Target]] = {}
        for target in group.holders:
            if target in self._targets:
                holders.setdefault(group.place(target), []).append(self._targets[target])

        def rank(target: Target) -> tuple[int, bool]:
            return _LAST_ASKED.get(target.state, 0), target.id in avoid

        asked = {place: sorted(targets, key=rank) for place, targets in holders.items()}
        return dict(sorted(asked.items(), key=lambda item: (rank(item[1][0]), item[0])))

    def is_doubtful(self, target: Target, avoid: Collection[TargetId]) -> bool:
        """Whether the target is unlikely to respond, or lacks many chunks."""
        return target.id in avoid or target.state in _LAST_ASKED

    def may_come_back(self, targets: Collection[TargetId]) -> bool:
        """Whether one of these targets, which do not respond, counts as up and is worth waiting for."""
        return any(self._is_up(target) for target in targets)

    def not_given_up(self, targets: Iterable[TargetId]) -> list[TargetId]:
        """The targets, except those that are out, and those that an operator drains although they are down."""
        known = [self._targets[target] for target in targets if self._state(target) is not TargetState.OUT]
        return [target.id for target in known if not (target.state is TargetState.DOWN and target.leaves)]

    def awaited(self, targets: Iterable[TargetId]) -> str:
        """Name the servers of these silent targets, for operators. Empty if all the targets are given up."""
        nodes = sorted({self._targets[target].node for target in self.not_given_up(targets)})
        more = f" and {len(nodes) - _NAMED_MAX} more" if len(nodes) > _NAMED_MAX else ""
        return f"chunkserver{'s' if nodes[1:] else ''} {', '.join(nodes[:_NAMED_MAX])}{more}" if nodes else ""

    def awaited_by_pool(self, pool: PoolId, failed: Collection[TargetId]) -> str:
        """As :meth:`awaited`, for a chunk that no group has stored. Empty if none could, even if all targets returned
        that are down or have ``failed``."""
        away: set[TargetId] = set()
        for group in self._order.get(pool, ()):
            members = [t for t in self.not_given_up(group.targets) if self._state(t) is not TargetState.DRAINING]
            if len(members) >= self.min_ack(pool):
                away.update(target for target in members if target in failed or not self._is_up(target))
        return self.awaited(away)

    def _is_up(self, target: TargetId) -> bool:
        return target in self._up

    def _state(self, target: TargetId) -> TargetState:
        return self._targets[target].state if target in self._targets else TargetState.OUT


def _is_as_safe(risk: Risk, other: Risk) -> bool:
    return (
        risk.negated_members <= other.negated_members
        and risk.on_nodes <= other.on_nodes
        and risk.in_racks <= other.in_racks
    )


def _interleaved(groups: list[PlacementGroup]) -> list[PlacementGroup]:
    """Put groups in turns: the first group of each first target, then the second of each, and so on."""
    by_leader: dict[TargetId, list[PlacementGroup]] = {}
    for group in sorted(groups, key=lambda group: group.id):
        by_leader.setdefault(group.targets[0], []).append(group)
    rounds = max(map(len, by_leader.values()), default=0)
    return [led[turn] for turn in range(rounds) for led in by_leader.values() if turn < len(led)]


def _hash(number: int) -> int:
    return (number * _GOLDEN & (1 << 64) - 1) >> 32
