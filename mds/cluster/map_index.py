"""The cluster map, indexed for the leader's decisions. Pure.

The index of an epoch is made from the one before: with thousands of targets, reading all of them and their groups takes
a tenth of a second.
"""

import copy
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import cached_property
from itertools import chain
from typing import TypeVar

import msgspec

from shoalfs.mds.cluster.placement import TAKES_NEW_DATA, Roster
from shoalfs.mds.messages import ClusterMap, PlacementGroup, Pool, Target, TargetState
from shoalfs.mds.store.records import ChunkUse
from shoalfs.transport.base.fragments import fragment_bytes, fragment_hash
from shoalfs.transport.base.ids import ChunkId, PgId, PoolId, TargetId, chunk_pg

K = TypeVar("K", bound=int)
V = TypeVar("V")


class MapIndex:
    """Never changes, and shares unchanged parts with the indexes of other epochs."""

    def __init__(self, map_: ClusterMap) -> None:
        self.cluster_id = map_.cluster_id
        self.epoch = map_.epoch
        self.targets: dict[TargetId, Target] = {target.id: target for target in map_.targets}
        self.groups: dict[PgId, PlacementGroup] = {group.id: group for group in map_.groups}
        self.pools: dict[PoolId, Pool] = {pool.id: pool for pool in map_.pools}
        self.moving: dict[PgId, PlacementGroup] = {group.id: group for group in map_.groups if group.leaving}
        self.members = 0  # of all groups together
        self._sizes = Counter((group.pool, len(group.targets)) for group in map_.groups)
        self._member_of: dict[TargetId, list[PgId]] = {}
        self._in_pool: dict[PoolId, Counter[TargetId]] = {}
        for group in sorted(map_.groups, key=lambda group: group.id):
            self.members += len(group.targets)
            for target in group.targets:
                self._member_of.setdefault(target, []).append(group.id)
        self._needed_epochs = {target: self._newest_epoch(target) for target in self._member_of}
        for pool in self.pools:
            self._in_pool[pool] = Counter(chain.from_iterable(g.targets for g in map_.groups if g.pool == pool))

    def changed(
        self,
        epoch: int,
        pools: Mapping[PoolId, Pool | None],
        targets: Mapping[TargetId, Target | None],
        groups: Mapping[PgId, PlacementGroup | None],
    ) -> "MapIndex":
        """The index of a later epoch, with these changes (None: removed)."""
        later = copy.copy(self)
        for cached in ("map", "encoded_map", "servers"):
            later.__dict__.pop(cached, None)
        later.epoch = epoch
        later.pools = _with(self.pools, pools)
        later.targets = _with(self.targets, targets)
        later.groups = _with(self.groups, groups)
        later.moving = _with(
            self.moving, {n: group if group and group.leaving else None for n, group in groups.items()}
        )
        later._sizes = self._sizes.copy()
        later._member_of = dict(self._member_of)
        later._in_pool = {pool: self.memberships_in(pool).copy() for pool in later.pools}
        for number, group in groups.items():
            before = self.groups.get(number)
            later._count_members(before, -1)
            later._count_members(group, 1)
            later._replace_members(number, before.targets if before else (), group.targets if group else ())
        later._needed_epochs = self._needed_epochs.copy()
        for target in {t for n in groups for index in (self, later) if (g := index.groups.get(n)) for t in g.targets}:
            later._needed_epochs.pop(target, None)
            if target in later._member_of:
                later._needed_epochs[target] = later._newest_epoch(target)
        return later

    def _newest_epoch(self, target: TargetId) -> int:
        return max(self.groups[group].epoch for group in self._member_of[target])

    def _count_members(self, group: PlacementGroup | None, sign: int) -> None:
        if group is None:
            return
        self._sizes[group.pool, len(group.targets)] += sign
        if (counts := self._in_pool.get(group.pool)) is not None:
            for target in group.targets:
                counts[target] += sign

    def _replace_members(self, number: PgId, before: tuple[TargetId, ...], after: tuple[TargetId, ...]) -> None:
        """Lists are replaced and not changed, because the index before shares them."""
        self.members += len(after) - len(before)
        for target in before:
            if target not in after:
                left = [group for group in self._member_of.pop(target) if group != number]
                if left:
                    self._member_of[target] = left
        for target in after:
            if target not in before:
                self._member_of[target] = sorted([*self._member_of.get(target, ()), number])

    @cached_property
    def map(self) -> ClusterMap:
        return ClusterMap(
            self.cluster_id,
            self.epoch,
            tuple(self.pools.values()),
            tuple(self.targets.values()),
            tuple(self.groups.values()),
        )

    @cached_property
    def encoded_map(self) -> msgspec.Raw:
        """The map as it is sent to clients."""
        return msgspec.Raw(msgspec.msgpack.encode(self.map))

    @cached_property
    def servers(self) -> int:
        """The number of chunkservers."""
        return len({target.node for target in self.targets.values()})

    @property
    def last_group(self) -> int:
        """The highest number of a group; 0: there is none."""
        return next(reversed(self.groups), 0)

    def sizes_in(self, pool: PoolId) -> dict[int, int]:
        """How many groups of the pool have how many members."""
        return {size: count for (of, size), count in self._sizes.items() if of == pool and count}

    @property
    def resizing(self) -> int:
        """How many groups do not have their pool's number of members yet."""
        sizes = self._sizes.items()
        return sum(count for (pool, size), count in sizes if pool in self.pools and size != self.pools[pool].replicas)

    def rosters(self) -> "Rosters":
        """The targets that take new data, to decide on moves."""
        return Rosters(self)

    def memberships(self) -> Counter[TargetId]:
        """How many groups each target is a member of."""
        return Counter({target: len(groups) for target, groups in self._member_of.items()})

    def memberships_in(self, pool: PoolId) -> Counter[TargetId]:
        """How many groups of the pool each target is a member of. Read only."""
        return self._in_pool.get(pool) or Counter()

    def member_of(self, target: TargetId) -> list[PgId]:
        """The groups whose chunks the target should have, in rising order."""
        return self._member_of.get(target, [])

    def holds(self, target: TargetId, group: PgId) -> bool:
        """Whether the target may hold chunks of the group: it is a member, or outgoing."""
        found = self.groups.get(group)
        return found is not None and target in found.holders

    def is_member(self, target: TargetId, group: PgId) -> bool:
        found = self.groups.get(group)
        return found is not None and target in found.targets

    def pool_of(self, group: PgId) -> Pool:
        return self.pools[self.groups[group].pool]

    def piece(self, target: TargetId, chunk: ChunkId, use: ChunkUse) -> tuple[int, bytes]:
        """Length and hash of what a holder should have of the chunk: all of it, or its fragment."""
        if not use.fragments:
            return use.chunk_bytes, use.chunk_hash
        group = self.groups[chunk_pg(chunk)]
        length = fragment_bytes(use.chunk_bytes, self.pools[group.pool].data)
        return length, fragment_hash(use.fragments, group.place(target))

    def spare(self, chunk: ChunkId, holders: Iterable[TargetId]) -> int:
        """How many of these holders must be lost before the chunk cannot be read; 0: it cannot be read now."""
        data = self.pool_of(chunk_pg(chunk)).data
        if data == 1:
            return len(list(holders))
        group = self.groups[chunk_pg(chunk)]
        return max(0, len({group.place(target) for target in holders}) + 1 - data)

    def is_awaited(self, target: TargetId) -> bool:
        """Whether a change of the map waits for the target to be complete: it came back, or one of its groups is
        moving."""
        if self.targets[target].state is TargetState.SYNCING:
            return True
        return bool(self.moving) and not self.moving.keys().isdisjoint(self.member_of(target))

    def needed_epoch(self, target: TargetId) -> int:
        """The map epoch from which on an inventory of the target counts for all its groups."""
        return self._needed_epochs.get(target, 0)


class Rosters:
    """The targets that each pool may use. Pools of the same class share theirs."""

    def __init__(self, index: MapIndex) -> None:
        self._index = index
        self._memberships = index.memberships()
        self._of_media: dict[str, Roster] = {}
        self.usable = sum(target.state in TAKES_NEW_DATA for target in index.targets.values())

    def of(self, group: PlacementGroup) -> Roster:
        pool = self._index.pools[group.pool]
        roster = self._of_media.get(pool.media)
        if roster is None:
            roster = self._of_media[pool.media] = Roster(self._index.targets, self._memberships, pool)
        return roster

    def moved(self, before: Iterable[TargetId], after: Iterable[TargetId]) -> None:
        """Record that a group has other members."""
        before, after = tuple(before), tuple(after)
        self._memberships.subtract(before)
        self._memberships.update(after)
        for roster in self._of_media.values():
            roster.moved(before, after)


def _with(before: dict[K, V], changes: Mapping[K, V | None]) -> dict[K, V]:
    """Apply the changes (None: removed), and keep the order of the numbers, in which rows are read."""
    if not changes:
        return before
    after = before.copy()
    for number, value in changes.items():
        if value is None:
            after.pop(number, None)
        else:
            after[number] = value
    ends: list[int] = [next(reversed(before), 0), *(n for n in changes if n in after and n not in before)]
    return after if ends == sorted(ends) else dict(sorted(after.items()))
