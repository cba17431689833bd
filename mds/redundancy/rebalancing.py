"""Which groups move when no copy is missing. Pure.

The first to move are copies that share a node or a rack without need; then groups move to even out how full targets
are. With thousands of targets this takes longer than the leader may pause. So these functions are generators that
yield how much they have done since their last step, in steps of some microseconds, and their caller stops when that is
enough. Both are for a map in which no group moves.
"""

from collections.abc import Generator, Mapping
from typing import Final

from shoalfs.base.ids import PgId, TargetId
from shoalfs.mds.cluster import placement
from shoalfs.mds.cluster.map_index import MapIndex, Rosters
from shoalfs.mds.messages import PlacementGroup, Pool, TargetState
from shoalfs.mds.redundancy.map_change import Change

GROUPS_REBALANCING_MIN: Final = 4  # groups that may move at one time, in the smallest cluster
GROUPS_REBALANCING_MAX: Final = 128  # in the largest
_TARGETS_PER_MOVE: Final = 8  # so that most targets take part in none

UNEVEN_PERCENT: Final = 5  # of the capacity: targets whose fill differs by less are left alone
_RANKED_MAX: Final = 30_000  # targets that are ranked for the moves of one plan, which a new epoch would make void
_PAIRS_MAX: Final = 256  # pairs of targets that are tried for one move

_Move = tuple[PlacementGroup, TargetId, TargetId]


def rosters_of(index: MapIndex) -> Generator[int, None, Rosters]:
    """Making them goes through all targets once, and again for each class."""
    steps = len(index.targets) // 4
    yield steps
    rosters = index.rosters()
    for pool in {pool.media: pool for pool in index.pools.values()}.values():
        yield steps
        rosters.of_pool(pool)
    yield steps
    return rosters


def moved_apart(index: MapIndex) -> Generator[int, None, list[Change]]:
    """Some moves of copies that are too close to another, or on the wrong class of target. Only the map decides."""
    rosters = yield from rosters_of(index)
    moves: list[Change] = []
    for group in index.groups.values():
        yield 1
        roster = rosters.of(group)
        moving, reason = placement.too_close(roster, group), "is too close to another copy"
        if moving is None:
            moving, reason = placement.misfit(index.pools[group.pool], group, index.targets), "is of another class"
        if moving is None:
            continue
        members = placement.with_replacements(roster, group, {moving})
        yield 1 + roster.usable // 10
        if members != group.targets:
            rosters.moved(group.targets, members)
            moves.append(Change.of_members(group, members, reason))
            if len(moves) == _moves_max(index) or len(moves) * roster.usable >= _RANKED_MAX:
                break
    return moves


def _moves_max(index: MapIndex) -> int:
    return min(GROUPS_REBALANCING_MAX, max(GROUPS_REBALANCING_MIN, len(index.targets) // _TARGETS_PER_MOVE))


def evened_out(index: MapIndex, bytes_of: Mapping[PgId, int]) -> Generator[int, None, list[Change]]:
    """Move groups from fuller targets to emptier ones, among those that the same pools use. ``bytes_of``: what files
    use in each group, without garbage. Nothing is decided before every target was swept."""
    if not index.groups.keys() <= bytes_of.keys():
        return []
    moves: dict[PgId, Change] = {}
    for pool in {pool.media: pool for pool in index.pools.values()}.values():
        yield from _evened_out_class(index, pool, bytes_of, moves)
    return list(moves.values())


def _evened_out_class(
    index: MapIndex, pool: Pool, bytes_of: Mapping[PgId, int], moves: dict[PgId, Change]
) -> Generator[int]:
    """Add to ``moves`` what evens out the targets that ``pool`` uses."""
    up = [target for target in index.targets.values() if target.state is TargetState.UP and pool.uses(target)]
    usable = {target.id: max(1, target.capacity_bytes) for target in up}
    if len(usable) < 2:
        return
    held: dict[TargetId, int] = {}
    for target in usable:
        groups = index.member_of(target)
        held[target] = sum(bytes_of[group] for group in groups)
        yield 1 + len(groups) // 10
    while len(moves) < _moves_max(index):
        move = yield from _next_move(index, usable, held, bytes_of, moves)
        if move is None:
            break
        group, full, empty = move
        held[full] -= bytes_of[group.id]
        held[empty] += bytes_of[group.id]
        members = tuple(empty if target == full else target for target in group.targets)
        moves[group.id] = Change.of_members(group, members, "is fuller than others")


def _next_move(
    index: MapIndex,
    usable: Mapping[TargetId, int],
    held: Mapping[TargetId, int],
    bytes_of: Mapping[PgId, int],
    busy: Mapping[PgId, Change],
) -> Generator[int, None, _Move | None]:
    """Find a move from the fullest target that can give a group to the emptiest that can take it.

    The fullest of all may have none to give, for example in a rack with fewer targets than others.
    """
    fill = {target: held[target] / usable[target] for target in usable}
    rising = sorted(usable, key=lambda target: fill[target])
    yield 1 + len(rising) // 2
    # Moving half of the difference makes two targets equally full. Of the smaller target, this is at most this share.
    least, most = min(usable.values()), max(usable.values())
    half = most / (most + least)
    tried = 0
    for full in reversed(rising):
        for empty in rising:
            if (fill[full] - fill[empty]) * half * 200 < UNEVEN_PERCENT:
                break  # the next ones are fuller still
            yield 1
            most_bytes = (held[full] * usable[empty] - held[empty] * usable[full]) // (usable[full] + usable[empty])
            if most_bytes * 2 * 100 < UNEVEN_PERCENT * min(usable[full], usable[empty]):
                continue
            tried += 1
            group = _movable(index, full, empty, bytes_of, most_bytes, busy)
            if group is not None:
                return group, full, empty
            if tried == _PAIRS_MAX:
                return None
            yield len(index.member_of(full)) // 2
    return None


def _movable(
    index: MapIndex,
    full: TargetId,
    empty: TargetId,
    bytes_of: Mapping[PgId, int],
    most_bytes: int,
    busy: Mapping[PgId, Change],
) -> PlacementGroup | None:
    """The largest group that can move from one target to the other without bringing copies closer together."""
    found: list[PlacementGroup] = []
    for number in index.member_of(full):
        group = index.groups[number]
        if number in busy or empty in group.holders or not 0 < bytes_of[number] <= most_bytes:
            continue
        if not index.pools[group.pool].uses(index.targets[empty]):
            continue
        others = [index.targets[t] for t in group.targets if t != full]
        if placement.closeness(index.targets[empty], others) <= placement.closeness(index.targets[full], others):
            found.append(group)
    return max(found, key=lambda group: (bytes_of[group.id], -group.id), default=None)
