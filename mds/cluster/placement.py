"""Which placement groups exist, and which targets they have. Pure.

When a target registers, groups are created for each pool that has enough targets, until every target that takes new
data is the first member of PGS_PER_TARGET groups. The other members are chosen by weighted rendezvous hashing over the
group's number and the targets' uuids (Thaler and Ravishankar 1998; weights as in Schindelhauer and Schomaker 2005: the
highest of -weight / log(hash), with the hash in 0..1), on different racks and nodes as far as possible, so that the
loss of one costs one replica. The same rule replaces a member, and all others stay. Large pools get their groups
by another rule (:mod:`~shoalfs.mds.cluster.new_groups`).

The same map gives the same groups on every node: nothing depends on order of arrival, time, chance or floating point
numbers.
"""

import copy
import errno
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import chain, filterfalse
from typing import Final

from xxhash import xxh3_64_intdigest

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import PG_MAX, PgId, TargetId
from shoalfs.mds.messages import ClusterMap, PlacementGroup, Pool, StuckGroups, Target, TargetState

PGS_PER_TARGET: Final = 16  # groups that a target leads: enough to spread data, and its repair

TAKES_NEW_DATA = frozenset({TargetState.UP, TargetState.SYNCING})
_IMBALANCE_PERCENT = 25  # by how much a target may exceed its share of memberships before others are preferred
_LOG_BITS = 16
_DRAWN_BITS: Final = 64
_LN2_UP: Final = 45_427  # ln 2, times 2^_LOG_BITS, rounded up
_GONE = {TargetState.SYNCING: 1, TargetState.DRAINING: 2, TargetState.DOWN: 3, TargetState.OUT: 4}

Preference = Callable[[list[Target]], list[Target]]
"""Returns at least one of these targets."""


class Roster:
    """The targets of ``pool`` that can take new data, with precomputed sums, so that a choice looks at each of them
    once. ``memberships``: how many groups each target is a member of, updated by :meth:`moved`; without it, no target
    is crowded. ``usable``: choose from these targets instead."""

    def __init__(
        self,
        targets: Mapping[TargetId, Target],
        memberships: Mapping[TargetId, int],
        pool: Pool,
        usable: Collection[Target] | None = None,
    ) -> None:
        if usable is None:
            usable = [target for target in targets.values() if target.state in TAKES_NEW_DATA and pool.uses(target)]
        self.targets = targets
        self._of_other_class = {target.id for target in targets.values() if not pool.uses(target)}
        self.usable = len(usable)
        self._places: dict[tuple[str, str], list[Target]] = {}  # rack and node -> targets there
        for target in usable:
            self._places.setdefault((target.rack, target.node), []).append(target)
        weights = [_weight(target) for target in usable]
        self._heaviest, self._capacity = max(weights, default=0), sum(weights)
        self._count(memberships)
        self._nodes = {node: None for _, node in self._places}
        self._racks: dict[str, dict[str, None]] = {}
        for rack, node in self._places:
            self._racks.setdefault(rack, {})[node] = None

    @classmethod
    def of(cls, map_: ClusterMap, pool: Pool) -> Roster:
        return cls({target.id: target for target in map_.targets}, memberships(map_.groups), pool)

    def counting(self, memberships: Mapping[TargetId, int]) -> Roster:
        """Another roster of the same targets, at a tenth of the cost."""
        other = copy.copy(self)
        other._count(memberships)
        return other

    def _count(self, memberships: Mapping[TargetId, int]) -> None:
        """The groups of targets of another class are not part of the sum."""
        self._memberships = Counter(memberships)
        for target in self._of_other_class:
            self._memberships.pop(target, None)
        self._members = self._memberships.total()

    def moved(self, before: Iterable[TargetId], after: Iterable[TargetId]) -> None:
        """Record that a group has other members."""
        for members, sign in ((before, -1), (after, 1)):
            for target in filterfalse(self._of_other_class.__contains__, members):
                self._memberships[target] += sign
                self._members += sign

    def choose(
        self,
        number: PgId,
        members: Sequence[Target],
        passed_over: Collection[TargetId],
        prefer: Preference | None = None,
    ) -> Target | None:
        """The target that is to join these members of a group. Those that share least with the members come first;
        among these, those that ``prefer`` returns, and then rendezvous hashing decides. A crowded one is chosen only if
        all of those are crowded. None: all are in ``passed_over``."""
        nodes, racks = _names(members)
        by_closeness: tuple[list[list[Target]], ...] = [], [], []
        for (rack, node), there in self._places.items():
            by_closeness[2 if node in nodes else int(rack in racks)].append(there)
        for places in by_closeness:
            free = [target for target in chain.from_iterable(places) if target.id not in passed_over]
            if free:
                free = prefer(free) if prefer else free
                return self._best(number, free, spare_crowded=True) or self._best(number, free, spare_crowded=False)
        return None

    def fuller_than_most(self, used_bytes: Callable[[TargetId], int]) -> set[TargetId]:
        """Return the targets whose fill is _IMBALANCE_PERCENT above the mean, or nearer to full than to the mean."""
        used = [(target, used_bytes(target.id)) for target in chain.from_iterable(self._places.values())]
        all_bytes = sum([size_bytes for _, size_bytes in used])
        most_bytes = min(all_bytes * (100 + _IMBALANCE_PERCENT) // 100, (all_bytes + self._capacity) // 2)
        return {one.id for one, size_bytes in used if size_bytes * self._capacity > most_bytes * one.capacity_bytes}

    def has_farther(self, target: Target, members: Sequence[Target]) -> bool:
        """Whether another target shares less with the members than ``target``, which is not one of them."""
        close = closeness(target, members)
        if not close:
            return False
        nodes, racks = _names(members)
        if close == 2 and any(node not in nodes for node in self._nodes):
            return True
        return any(any(node not in nodes for node in there) for rack, there in self._racks.items() if rack not in racks)

    def _best(self, number: PgId, targets: Iterable[Target], *, spare_crowded: bool) -> Target | None:
        """The first of :func:`ranked`, without computing a logarithm for each."""
        best: Target | None = None
        best_rank: tuple[int, int, int] = (0, 0, 0)
        least_drawn = 0
        for target in targets:
            drawn = xxh3_64_intdigest(target.uuid, number)
            if drawn < least_drawn or (spare_crowded and self._is_crowded(target)):
                continue
            rank = (*_score(drawn, target), target.id)
            if rank > best_rank or best is None:
                best, best_rank = target, rank
                least_drawn = _least_drawn(rank[0], self._heaviest)
        return best

    def _is_crowded(self, target: Target) -> bool:
        """Whether the target's share of the groups exceeds its share of the capacity by more than
        _IMBALANCE_PERCENT."""
        has = self._memberships.get(target.id, 0)
        return has * self._capacity * 100 > self._members * _weight(target) * (100 + _IMBALANCE_PERCENT)


def coming(targets: Iterable[Target]) -> list[Target]:
    """Return the targets that get new groups: they take new data, now or when they are back."""
    return [t for t in targets if t.state in TAKES_NEW_DATA or (t.state is TargetState.DOWN and not t.draining)]


def missing_groups(map_: ClusterMap) -> tuple[PlacementGroup, ...]:
    """The groups to add to the map. Fewer than needed once all group numbers are used."""
    present = coming(map_.targets)
    targets = {target.id: target for target in map_.targets}
    next_id = max((group.id for group in map_.groups), default=0) + 1
    made: list[PlacementGroup] = []
    for pool in map_.pools:
        usable = [target for target in present if pool.uses(target)]
        if len(usable) < pool.replicas or pool.closing_epoch:
            continue
        roster = Roster(targets, {}, pool, usable)
        led = Counter(group.targets[0] for group in map_.groups if group.pool == pool.id)
        for leader in usable:
            for _ in range(PGS_PER_TARGET - led[leader.id]):
                if next_id > PG_MAX:
                    return tuple(made)
                made.append(PlacementGroup(PgId(next_id), pool.id, _filled(roster, PgId(next_id), [leader], pool)))
                next_id += 1
    return tuple(made)


def _filled(roster: Roster, number: PgId, members: list[Target], pool: Pool) -> tuple[TargetId, ...]:
    """The members of a group, with others at the end until there are as many as the pool has replicas."""
    while len(members) < pool.replicas:
        chosen = roster.choose(number, members, {member.id for member in members})
        assert chosen is not None, "there are as many targets as replicas"
        members.append(chosen)
    return tuple(member.id for member in members)


# --- replacing members ----------------------------------------------------------------------------------------------


def with_replacements(
    roster: Roster, group: PlacementGroup, replaced: Collection[TargetId], prefer: Preference | None = None
) -> tuple[TargetId, ...]:
    """The group's members, with other targets that take new data in the place of ``replaced``, as far as there are any.
    All others keep their place. In an erasure-coded pool, an outgoing target can return to its own place only."""
    staying = [roster.targets[t] for t in group.targets if t in roster.targets and t not in replaced]
    passed_over = {*group.targets, *replaced}
    members = list(group.targets)
    for place, member in enumerate(group.targets):
        if member not in replaced:
            continue
        elsewhere = {target for target in group.leaving if not may_take(group, place, target)}
        chosen = roster.choose(group.id, staying, passed_over | elsewhere, prefer)
        if chosen is not None:
            members[place] = chosen.id
            staying.append(chosen)
            passed_over.add(chosen.id)
    return tuple(members)


def may_take(group: PlacementGroup, place: int, target: TargetId) -> bool:
    """Whether a target that is not a member may get this place: an outgoing one has the fragments of its own place
    only."""
    return not group.leaving_places or target not in group.leaving or group.place(target) == place


def stuck(map_: ClusterMap) -> tuple[StuckGroups, ...]:
    """Groups that :func:`with_replacements` cannot change now: no other target can replace their members that are
    draining or out. One entry for each pool that has such groups."""
    gone = {t.id for t in map_.targets if t.leaves}
    found: list[StuckGroups] = []
    for pool in map_.pools if gone else ():
        usable = [t.id for t in map_.targets if t.state in TAKES_NEW_DATA and pool.uses(t)]
        left = [group for group in map_.groups if group.pool == pool.id and not gone.isdisjoint(group.targets)]
        staying = [kept for group in left if (kept := _staying(group, gone, usable))]
        if staying:
            targets = tuple(sorted({target for kept in staying for target in kept}))
            found.append(StuckGroups(pool.id, targets, len(staying), max(map(len, staying))))
    return tuple(found)


def _staying(group: PlacementGroup, gone: set[TargetId], usable: Sequence[TargetId]) -> list[TargetId]:
    """The members that should leave the group but cannot be replaced."""
    if len(usable) >= 2 * len(group.targets) + len(group.leaving):
        return []  # as many as it has members are new to the group
    free = [target for target in usable if target not in group.targets]
    staying: list[TargetId] = []
    for place, member in enumerate(group.targets):
        if member in gone:
            fitting = next((target for target in free if may_take(group, place, target)), None)
            if fitting is None:
                staying.append(member)
            else:
                free.remove(fitting)
    return staying


def resized(roster: Roster, group: PlacementGroup, pool: Pool) -> tuple[TargetId, ...]:
    """The group's members, with others added at the end, or without the least useful ones, so that there are as many as
    the pool has replicas. There are enough targets (:func:`check_targets`)."""
    members = [roster.targets[target] for target in group.targets]
    while len(members) > pool.replicas:
        members.remove(_worth_least(members))
    return _filled(roster, group.id, members, pool)


def _worth_least(members: Sequence[Target]) -> Target:
    """The member that is not in service; else one that shares its node or rack with another; else the last."""

    def worth(at: int) -> tuple[int, int, int]:
        others = [*members[:at], *members[at + 1 :]]
        return -_GONE.get(members[at].state, 0), -closeness(members[at], others), -at

    return members[min(range(len(members)), key=worth)]


def check_targets(map_: ClusterMap, pool: Pool) -> None:
    """Raise ENOSPC unless the targets that take new data are enough for a group of the pool."""
    usable = sum(target.state in TAKES_NEW_DATA and pool.uses(target) for target in map_.targets)
    if usable < pool.replicas:
        kind = f"targets of class {pool.media}" if pool.media else "targets"
        text = f"pool {pool.name} needs {pool.replicas} {kind} that are up, there are {usable}"
        raise PosixError(errno.ENOSPC, text)


def misfit(pool: Pool, group: PlacementGroup, targets: Mapping[TargetId, Target]) -> TargetId | None:
    """A member of a class that the pool does not use (any more)."""
    return next((t for t in group.targets if t in targets and not pool.uses(targets[t])), None)


def too_close(roster: Roster, group: PlacementGroup) -> TargetId | None:
    """A member that shares its node or its rack with another one, although a target elsewhere could replace it."""
    members = [roster.targets[target] for target in group.targets if target in roster.targets]
    if len({member.node for member in members}) == len(members):
        racks = [member.rack for member in members if member.rack]
        if len(set(racks)) == len(racks):
            return None
    for at in range(len(members) - 1, 0, -1):
        if roster.has_farther(members[at], members[:at] + members[at + 1 :]):
            return members[at].id
    return None


def memberships(groups: Iterable[PlacementGroup]) -> Counter[TargetId]:
    return Counter(target for group in groups for target in group.targets)


def closeness(target: Target, members: Sequence[Target]) -> int:
    """What the target shares with any of the members: 0 nothing, 1 the rack, 2 the node."""
    if any(target.node == member.node for member in members):
        return 2
    return int(bool(target.rack) and any(target.rack == member.rack for member in members))


def _names(members: Sequence[Target]) -> tuple[set[str], set[str]]:
    """The members' nodes, and the racks of those that have one."""
    return {member.node for member in members}, {member.rack for member in members if member.rack}


# --- weighted rendezvous --------------------------------------------------------------------------------------------


def ranked(number: PgId, targets: Iterable[Target]) -> list[Target]:
    """Rank these targets for this group, best first."""

    def rank(target: Target) -> tuple[int, int, int]:
        return *_score(xxh3_64_intdigest(target.uuid, number), target), target.id

    return sorted(targets, key=rank, reverse=True)


def _score(drawn: int, target: Target) -> tuple[int, int]:
    return (_weight(target) << 64) // max(1, _negative_log2(drawn)), drawn


def _least_drawn(score: int, heaviest: int) -> int:
    """A target that drew less than this has a lower score, whatever its weight. By 2^-x >= 1 - x ln 2; the logarithm as
    computed here is less than 1 below the exact one."""
    logarithm = (heaviest << 64) // max(1, score) + 1
    return (1 << _DRAWN_BITS) - (logarithm * _LN2_UP << _DRAWN_BITS - 2 * _LOG_BITS)


def _weight(target: Target) -> int:
    return max(1, target.capacity_bytes)


def _negative_log2(drawn: int) -> int:
    """-log2(drawn / 2^64), times 2^_LOG_BITS, rounded up to a whole number. By squaring, bit by bit, because floating
    point logarithms differ between machines."""
    if drawn == 0:
        return 64 << _LOG_BITS
    whole = drawn.bit_length() - 1
    mantissa, fraction = drawn << (63 - whole), 0
    for _ in range(_LOG_BITS):
        mantissa = mantissa * mantissa >> 63
        fraction <<= 1
        if mantissa >> 64:
            mantissa >>= 1
            fraction |= 1
    return (64 << _LOG_BITS) - (whole << _LOG_BITS | fraction)
