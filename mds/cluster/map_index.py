"""The cluster map, indexed for the leader's decisions. Pure.

The index of an epoch is made from the one before: with thousands of targets, reading all of them and their groups takes
a tenth of a second.
"""

import copy
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from itertools import chain

import msgspec

from shoalfs.base.fragments import fragment_bytes, fragment_hash
from shoalfs.base.ids import PG_MAX, ChunkId, PgId, PoolId, TargetId, chunk_pg
from shoalfs.mds.cluster.placement import TAKES_NEW_DATA, Roster, coming, stuck
from shoalfs.mds.messages import ClusterMap, PlacementGroup, Pool, StuckGroups, Target, TargetState
from shoalfs.mds.store.records import ChunkUse

_GROUP_BITS = PG_MAX.bit_length()


class MapIndex:
    """The cluster map of one epoch, with tables for lookups.

    It never changes, and shares unchanged parts with the indexes of other epochs. ``unusual``: the targets that are not
    simply up, in any order, so that what looks for them need not go through thousands.
    """

    def __init__(self, map_: ClusterMap) -> None:
        self.cluster_id = map_.cluster_id
        self.epoch = map_.epoch
        self.targets: dict[TargetId, Target] = {target.id: target for target in map_.targets}
        self.unusual: dict[TargetId, Target] = {target.id: target for target in map_.targets if _is_unusual(target)}
        self.groups: dict[PgId, PlacementGroup] = {group.id: group for group in map_.groups}
        self.pools: dict[PoolId, Pool] = {pool.id: pool for pool in map_.pools}
        self.moving: dict[PgId, PlacementGroup] = {group.id: group for group in map_.groups if group.leaving}
        self.members = 0  # of all groups together
        self._coming = {pool.id: _count_coming(pool, map_.targets) for pool in map_.pools}
        self._sizes = Counter((group.pool, len(group.targets)) for group in map_.groups)
        self._member_of: dict[TargetId, list[PgId]] = {}
        self._in_pool: dict[PoolId, Counter[TargetId]] = {}
        for group in sorted(map_.groups, key=lambda group: group.id):
            self.members += len(group.targets)
            for target in group.targets:
                self._member_of.setdefault(target, []).append(group.id)
        stamps = {group.id: _stamp(group) for group in map_.groups}
        self._by_epoch = {t: sorted(map(stamps.__getitem__, numbers)) for t, numbers in self._member_of.items()}
        for pool in self.pools:
            self._in_pool[pool] = Counter(chain.from_iterable(g.targets for g in map_.groups if g.pool == pool))

    def changed(
        self,
        epoch: int,
        pools: Mapping[PoolId, Pool | None],
        targets: Mapping[TargetId, Target | None],
        groups: Mapping[PgId, PlacementGroup | None],
    ) -> MapIndex:
        """The index of a later epoch, with these changes (None: removed)."""
        later = copy.copy(self)
        for cached in ("map", "encoded_map"):
            later.__dict__.pop(cached, None)
        later.epoch = epoch
        later.pools = _with(self.pools, pools)
        later._in_pool = {pool: self.memberships_in(pool) for pool in later.pools}
        later._coming = {
            n: self._coming[n] if self.pools.get(n) == pool else _count_coming(pool, self.targets.values())
            for n, pool in later.pools.items()
        }
        if targets:
            later._change_targets(targets)
        if groups:
            later._change_groups(groups)
        return later

    def _change_targets(self, targets: Mapping[TargetId, Target | None]) -> None:
        """Replace these targets.

        This method and the next are for an index that is being made, and copy what they change.
        """
        before, after = [*filter(None, map(self.targets.get, targets))], [*filter(None, targets.values())]
        if [target.node for target in before] != [target.node for target in after]:
            self.__dict__.pop("servers", None)
        for pool in self.pools.values():
            self._coming[pool.id] += _count_coming(pool, after) - _count_coming(pool, before)
        self.__dict__.pop("_rosters", None)
        self.targets = _with(self.targets, targets)
        self.unusual = self.unusual.copy()
        for target in before:
            self.unusual.pop(target.id, None)
        self.unusual.update((target.id, target) for target in after if _is_unusual(target))

    def _change_groups(self, groups: Mapping[PgId, PlacementGroup | None]) -> None:
        before, self.groups = self.groups, _with(self.groups, groups)
        self.moving = _with(self.moving, {n: group if group and group.leaving else None for n, group in groups.items()})
        self._sizes = self._sizes.copy()
        self._member_of = self._member_of.copy()
        self._in_pool = {pool: counts.copy() for pool, counts in self._in_pool.items()}
        self._by_epoch = self._by_epoch.copy()
        for number, group in groups.items():
            was = before.get(number)
            self._count_members(was, -1)
            self._count_members(group, 1)
            self._replace_members(number, was.targets if was else (), group.targets if group else ())
            self._note_epoch(was, group)

    def _note_epoch(self, before: PlacementGroup | None, group: PlacementGroup | None) -> None:
        """Lists are replaced and not changed, because the index before shares them."""
        if before is not None:
            for target in before.targets:
                left = self._by_epoch.pop(target).copy()
                left.remove(_stamp(before))
                if left:
                    self._by_epoch[target] = left
        if group is not None:
            for target in group.targets:
                self._by_epoch[target] = sorted([*self._by_epoch.get(target, ()), _stamp(group)])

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

    @cached_property
    def _rosters(self) -> dict[str, Roster]:
        """The rosters by class of media, as far as they were needed.

        They are of these targets, whatever their groups are.
        """
        return {}

    def coming_count(self, pool: Pool) -> int:
        """How many targets get new groups of the pool (:func:`~shoalfs.mds.cluster.placement.coming`)."""
        return self._coming[pool.id]

    def stuck(self) -> tuple[StuckGroups, ...]:
        """As :func:`~shoalfs.mds.cluster.placement.stuck`, without a look at all groups."""
        numbers = {group for target in self.unusual.values() if target.leaves for group in self.member_of(target.id)}
        groups = tuple(self.groups[number] for number in sorted(numbers))
        return stuck(msgspec.structs.replace(self.map, groups=groups)) if groups else ()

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

    def rosters(self) -> Rosters:
        """The targets that take new data, to decide on moves."""
        return Rosters(self)

    def roster(self, pool: Pool, memberships: Mapping[TargetId, int]) -> Roster:
        """A new one. Most of it is kept until a target changes: each pass of a repair would make it again."""
        if pool.media not in self._rosters:
            self._rosters[pool.media] = Roster(self.targets, {}, pool)
        return self._rosters[pool.media].counting(memberships)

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
        return self.targets[target].state is TargetState.SYNCING or self.has_moving(target)

    def has_moving(self, target: TargetId) -> bool:
        """Whether one of its groups is moving."""
        return bool(self.moving) and not self.moving.keys().isdisjoint(self.member_of(target))

    def needed_epoch(self, target: TargetId) -> int:
        """The map epoch from which on an inventory of the target counts for all its groups."""
        stamps = self._by_epoch.get(target)
        return stamps[-1] >> _GROUP_BITS if stamps else 0

    def changed_since(self, target: TargetId, epoch: int) -> Iterator[PlacementGroup]:
        """The target's groups with a later epoch than this, the oldest first."""
        stamps = self._by_epoch.get(target, [])
        return (self.groups[PgId(stamp & PG_MAX)] for stamp in stamps[bisect_left(stamps, epoch + 1 << _GROUP_BITS) :])


class Rosters:
    """The targets that each pool may use. Pools of the same class share theirs."""

    def __init__(self, index: MapIndex) -> None:
        self._index = index
        self._memberships = index.memberships()
        self._of_media: dict[str, Roster] = {}
        self.usable = len(index.targets) - sum(t.state not in TAKES_NEW_DATA for t in index.unusual.values())

    def of(self, group: PlacementGroup) -> Roster:
        return self.of_pool(self._index.pools[group.pool])

    def of_pool(self, pool: Pool) -> Roster:
        roster = self._of_media.get(pool.media)
        if roster is None:
            roster = self._of_media[pool.media] = self._index.roster(pool, self._memberships)
        return roster

    def moved(self, before: Iterable[TargetId], after: Iterable[TargetId]) -> None:
        """Record that a group has other members."""
        before, after = tuple(before), tuple(after)
        self._memberships.subtract(before)
        self._memberships.update(after)
        for roster in self._of_media.values():
            roster.moved(before, after)


def _stamp(group: PlacementGroup) -> int:
    """Return a number that sorts groups by their epoch, and then by their own number."""
    return group.epoch << _GROUP_BITS | group.id


def _count_coming(pool: Pool, targets: Iterable[Target]) -> int:
    return sum(map(pool.uses, coming(targets)))


def _is_unusual(target: Target) -> bool:
    return target.state is not TargetState.UP or target.leaves


def _with[K: int, V](before: dict[K, V], changes: Mapping[K, V | None]) -> dict[K, V]:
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
