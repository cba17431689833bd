"""What should change in the cluster map now, and why. Pure: the leader proposes it, and applying it checks it again.

In this order: targets that were down for too long are out; targets that are complete again are up; groups whose members
are all complete release their outgoing members; members that are out or draining are replaced; large pools get the
groups that they lack, and groups their pool's number of members; and, unless an operator paused it, copies that
are too close together are moved apart, groups move off full targets, and to targets that get too little new data.

Every move is: add the new member, which takes new chunks and copies the others; see that every member has every chunk;
release the old one; delete its copies after the grace period. A chunk can always be read from at least as many places
as before.

This runs in the thread that answers clients and renews the leadership. So one pass looks at a bounded number of targets
and groups (``*_MAX``), and the next one continues from there. Within a pass it yields how much it has done, in steps of
some microseconds, so that its caller can let others have their turn.
"""

from bisect import bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from functools import cache, cached_property, partial
from itertools import chain, islice
from operator import attrgetter
from typing import Final

from shoalfs.base.ids import PgId, TargetId
from shoalfs.mds import messages as m
from shoalfs.mds.cluster import new_groups, placement
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.messages import Target, TargetState
from shoalfs.mds.redundancy import rebalancing
from shoalfs.mds.redundancy.map_change import Change
from shoalfs.mds.redundancy.re_replication import Answers, ReReplication
from shoalfs.mds.redundancy.write_shares import WriteShares

TARGET_RETURN_MS: Final = 30_000  # a new leader declares no target out before this: servers may be starting
GROUPS_MOVING_MAX: Final = 64  # that move at one time, unless a copy is missing
TARGETS_PER_MOVE: Final = 4  # a large cluster moves more: one group for so many targets

CHANGES_PER_ROUND_MAX: Final = 128  # of each kind: the same thread applies them
_IN_SERVICE = placement.TAKES_NEW_DATA
_HOLDING = _IN_SERVICE | {TargetState.DRAINING}

# How much one pass looks at, for each kind of change: 10 to 20 ms.
CAUGHT_UP_MAX: Final = 7_500  # groups of targets that are syncing
SETTLED_MAX: Final = 250  # groups that move
RANKED_MAX: Final = 30_000  # targets that could replace others
RESIZED_MAX: Final = 20_000  # groups whose size is looked at
REBALANCING_STEPS_MAX: Final = 1_500

_RANKED_PER_STEP: Final = 10

type Planning = Generator[int, None, list[Change]]
"""Yields the steps that it has done since the last time, and returns what is due."""


class Incoming:
    """How much each target has to copy for the groups that it has joined.

    A repair lasts until the disk or the link with the most to copy is done. Groups differ in size tenfold and more,
    because clients give them unequal turns (`mds/client/group_schedule.py`), so their number says little. Bytes count
    in relation to a disk's capacity, so that a small one is not filled first.
    """

    def __init__(self, targets: Mapping[TargetId, Target]) -> None:
        self._targets = targets
        self._of_target: dict[TargetId, int] = {}
        self._of_node: dict[str, int] = {}

    def add(self, receivers: Iterable[TargetId], size_bytes: int) -> None:
        """A negative size undoes that exactly."""
        for target in filter(None, map(self._targets.get, receivers)):
            load = size_bytes * ((1 << 80) // max(1, target.capacity_bytes))
            self._of_target[target.id] = self._of_target.get(target.id, 0) + load
            self._of_node[target.node] = self._of_node.get(target.node, 0) + load

    def least_busy(self, spared: Set[TargetId], targets: Sequence[Target]) -> list[Target]:
        """Return the targets with the least to copy, and among them those whose server has the least.

        Targets in ``spared`` are returned only if there is no other.
        """
        targets = [target for target in targets if target.id not in spared] or targets
        idlest = _least(targets, [self._of_target.get(target.id, 0) for target in targets])
        return _least(idlest, [self._of_node.get(target.node, 0) for target in idlest])


def _least(targets: Sequence[Target], loads: Sequence[int]) -> list[Target]:
    least = min(loads)
    return [target for target, load in zip(targets, loads, strict=True) if load == least]


@dataclass(frozen=True)
class View:
    """What the planner knows of the cluster.

    ``led_ms``: how long this leader has led. ``rebalance``: it is due, and no operator paused it.
    """

    index: MapIndex
    repairs: ReReplication
    answers: Answers
    now_ns: int
    out_ms: int
    led_ms: int
    rebalance: bool
    is_opening: Answers = lambda _: False
    used_bytes: Callable[[TargetId], int] = lambda _: 0  # as last reported

    def bytes_of(self, group: PgId) -> int:
        """What each member stores of the group. Until that was compared, it is the mean of a member's groups."""
        if (known := self.repairs.group_bytes.get(group)) is not None:
            return known
        return max(self.used_bytes(t) // len(self.index.member_of(t)) for t in self.index.groups[group].targets)

    @cached_property
    def absences(self) -> tuple[m.Absence, ...]:
        """Every target that is down, and when it is replaced. No target is replaced while more than half of all are
        down: then the cause is the network, or what starts the servers, and moving everything would not help. Nor is a
        target that no other can replace in any group: an operator would have to resume it for nothing. A pool that
        needs more targets than are left does not prevent replacements in others."""
        unusual = self.index.unusual.values()
        present = len(self.index.targets) - sum(t.state is TargetState.OUT for t in unusual)
        down = sorted((t for t in unusual if t.state is TargetState.DOWN), key=attrgetter("id"))
        most = (
            f"{len(down)} of {present} targets are down, which may be a network failure"
            if len(down) * 2 > present
            else ""
        )
        usable = [t.id for t in self.index.targets.values() if t.state in _IN_SERVICE] if down and not most else []
        found: list[m.Absence] = []
        for target in down:
            kept = ""
            if most:
                kept = most
            elif self.is_opening(target.id):
                kept = "its server is opening it"
            elif target.media == m.OBJECT_STORE:
                kept = "it is an object store, which keeps its data during an outage"
            elif not _is_replaceable(self.index, target.id, usable):
                kept = "all targets that are up already belong to the same groups: add a target"
            # Metadata that were rebuilt do not have this time: the target was not started since.
            away_ms = max(0, self.now_ns - target.since_ns) // 1_000_000 if target.since_ns else self.led_ms
            out_in_ms = max(self.out_ms - away_ms, min(self.out_ms, TARGET_RETURN_MS) - self.led_ms, 0)
            back_in_ms = (target.back_by_ns - self.now_ns) // 1_000_000
            found.append(m.Absence(target.id, away_ms, max(out_in_ms, back_in_ms), kept, back_in_ms > out_in_ms))
        return tuple(found)


class _Turn:
    """Goes through numbers in rising order, pass by pass: each begins behind the last number of the one before."""

    def __init__(self) -> None:
        self._after = 0

    def of[N: int](self, numbers: Sequence[N]) -> Iterator[N]:
        """All of them once, as far as the caller goes."""
        at = bisect_right(numbers, self._after)
        for number in chain(islice(numbers, at, None), islice(numbers, at)):
            self._after = number
            yield number


class Planner:
    """Finds what is due, pass by pass. Its state is how far it has looked, and what it has chosen lately."""

    def __init__(self) -> None:
        self._syncing, self._moving, self._urgent, self._draining = _Turn(), _Turn(), _Turn(), _Turn()
        self._resizing = _Turn()
        self._joined: dict[PgId, set[TargetId]] = {}  # the replacements in groups that may still be moving
        self._calm: MapIndex | None = None  # a map in which nothing but rebalancing can become due
        self._rebalancing: Planning | None = None
        self._rebalanced_epoch = 0
        self._apart_epoch = 0  # of a map in which no copies are to be moved apart
        self._write_shares = WriteShares()

    @property
    def is_rebalancing(self) -> bool:
        """Whether it will continue to look for moves that even out the targets."""
        return self._rebalancing is not None

    def changes(self, view: View) -> Planning:
        """What is due and was found in this pass. Changes of targets come alone: what follows from them is decided from
        the new map. It may be closed at any step."""
        found = [] if view.index is self._calm else (yield from self._needed_changes(view))
        if found or view.index.moving or view.index.resizing or not view.rebalance:
            self._rebalancing = None
            return found
        return (yield from self._rebalanced(view))

    def _needed_changes(self, view: View) -> Planning:
        index = view.index
        found = [*_out(view), *(yield from self._caught_up(view))]
        if not found:
            found = [*(yield from self._settled(view)), *(yield from self._replaced(view)), *_grown(index)]
        if not found and index.resizing:
            found = yield from self._resized(index)
        if not (found or index.moving or index.resizing) and all(_is_calm(index, t) for t in index.unusual.values()):
            self._calm = index
        return found

    def _caught_up(self, view: View) -> Planning:
        found: list[Change] = []
        looked = 0
        syncing = sorted(t for t, target in view.index.unusual.items() if target.state is TargetState.SYNCING)
        for number in self._syncing.of(syncing):
            steps = 1 + len(view.index.member_of(number))
            yield steps
            if view.repairs.is_in_sync(view.index, number):
                text = f"target {number} on {view.index.targets[number].node} has all its chunks and is up"
                found.append(Change(m.Op.SET_TARGET_STATE, m.SetTargetState(number, TargetState.UP), text))
            looked += steps
            if looked >= CAUGHT_UP_MAX or len(found) == CHANGES_PER_ROUND_MAX:
                break
        return found

    def _settled(self, view: View) -> Planning:
        found: list[Change] = []
        for number in islice(self._moving.of(list(view.index.moving)), SETTLED_MAX):
            group = view.index.groups[number]
            yield len(group.targets)
            kept = _needed(view, group)
            if kept != group.leaving:
                went = [target for target in group.leaving if target not in kept]
                text = f"group {group.id} has moved: {went} is no longer needed"
                found.append(Change(m.Op.SETTLE_GROUP, m.SettleGroup(group.id, group.epoch, kept), text))
                if len(found) == CHANGES_PER_ROUND_MAX:
                    break
        return found

    def _replaced(self, view: View) -> Planning:
        """Groups with members that are out, or down and draining, come first and all at once, because a copy is
        missing. Those with members that are only draining follow, a few at a time. Large groups are placed before
        small ones, which then even out what the targets have to copy."""
        index = view.index
        leaving = [target for target in index.unusual.values() if target.leaves]
        if not any(index.member_of(target.id) for target in leaving):
            return []
        draining = {target.id for target in leaving if target.state is TargetState.DRAINING}
        gone = {target.id for target in leaving} - draining
        urgent = sorted({group for target in gone for group in index.member_of(target)})
        usual = sorted({group for target in draining for group in index.member_of(target)}.difference(urgent))
        rosters = yield from rebalancing.rosters_of(index)
        incoming, fuller = self._incoming(view), cache(lambda roster: roster.fuller_than_most(view.used_bytes))
        placed: dict[PgId, tuple[TargetId, ...]] = {}

        def place(group: m.PlacementGroup) -> int:
            """Takes back an earlier choice. Returns its steps."""
            roster, size_bytes, before = rosters.of(group), view.bytes_of(group.id), placed.pop(group.id, group.targets)
            rosters.moved(before, group.targets)
            incoming.add({*before} - {*group.targets}, -size_bytes)
            prefer = partial(incoming.least_busy, fuller(roster)) if size_bytes else None
            if (members := placement.with_replacements(roster, group, gone | draining, prefer)) != group.targets:
                placed[group.id], self._joined[group.id] = members, {*members} - {*group.targets}
                rosters.moved(group.targets, members)
                incoming.add(self._joined[group.id], size_bytes)
            return 1 + rosters.usable // _RANKED_PER_STEP

        moving, looks = len(index.moving), max(1, RANKED_MAX // max(1, rosters.usable))
        due: list[PgId] = []
        for turn in (self._urgent.of(urgent), self._draining.of(usual)):
            due += sorted(islice(turn, looks - len(due)), key=view.bytes_of, reverse=True)
        for group in map(index.groups.__getitem__, due):
            if gone.isdisjoint(group.targets):
                if moving >= max(GROUPS_MOVING_MAX, len(index.targets) // TARGETS_PER_MOVE):
                    break
                if group.leaving:
                    continue
            yield place(group)
            moving += group.id in placed and not group.leaving
            if len(placed) == CHANGES_PER_ROUND_MAX:
                break
        # A target that is a member of the last groups has got too little. That matters only among few targets.
        for number in [*filter(view.bytes_of, placed)][: looks - len(due)]:
            yield place(index.groups[number])
        return [_replacement(index, index.groups[number], members) for number, members in placed.items()]

    def _incoming(self, view: View) -> Incoming:
        index, incoming = view.index, Incoming(view.index.targets)
        self._joined = {group: new for group, new in self._joined.items() if group in index.moving}
        for group, new in self._joined.items():
            incoming.add(new.intersection(index.groups[group].targets), view.bytes_of(group))
        return incoming

    def _resized(self, index: MapIndex) -> Planning:
        """Groups of a pool whose number of replicas was changed. Those that shrink count as moving."""
        rosters = yield from rebalancing.rosters_of(index)
        ranked, moving = 0, len(index.moving)
        found: list[Change] = []
        for number in islice(self._resizing.of(list(index.groups)), RESIZED_MAX):
            yield 1
            group = index.groups[number]
            pool = index.pools[group.pool]
            lacking = pool.replicas - len(group.targets)
            if not lacking or (lacking < 0 and moving >= CHANGES_PER_ROUND_MAX):
                continue
            roster = rosters.of(group)
            if roster.usable < pool.replicas:
                continue
            members = placement.resized(roster, group, pool)
            rosters.moved(group.targets, members)
            text = f"group {number} moves from {list(group.targets)} to {list(members)}: its pool has {pool.redundancy}"
            found.append(Change(m.Op.CHANGE_GROUP, m.ChangeGroup(number, group.epoch, members), text))
            ranked, moving = ranked + max(0, lacking) * roster.usable, moving + (lacking < 0)
            yield len(members) + max(0, lacking) * roster.usable // _RANKED_PER_STEP
            if ranked >= RANKED_MAX or len(found) == CHANGES_PER_ROUND_MAX:
                break
        return found

    def _rebalanced(self, view: View) -> Planning:
        """Starts again if the map has changed since the last pass. If it takes many passes, it waits for one without a
        change."""
        has_changed, self._rebalanced_epoch = self._rebalanced_epoch != view.index.epoch, view.index.epoch
        if self._rebalancing is None or has_changed:
            self._rebalancing = self._rebalancing_of(view)
        if has_changed and len(view.index.groups) > REBALANCING_STEPS_MAX:
            return []
        done = 0
        while done < REBALANCING_STEPS_MAX:
            try:
                steps = next(self._rebalancing)
            except StopIteration as end:
                self._rebalancing = None
                found: list[Change] = end.value
                return found
            done += steps
            yield steps
        return []

    def _rebalancing_of(self, view: View) -> Planning:
        if view.index.epoch != self._apart_epoch:
            if moves := (yield from rebalancing.moved_apart(view.index)):
                return moves
            self._apart_epoch = view.index.epoch
        bytes_of = view.repairs.group_bytes.copy()  # a change of leadership between two passes empties it
        moves = yield from rebalancing.evened_out(view.index, bytes_of)
        return moves or (yield from self._write_shares.moves(view.index, bytes_of))


def is_whole(index: MapIndex, repairs: ReReplication, answers: Answers, group: PgId) -> bool:
    """Whether every member of the group is up, responds, and was seen to have all its chunks."""
    found = index.groups.get(group)
    return found is not None and all(
        index.targets[target].state is TargetState.UP and answers(target) and repairs.has_all(found, target)
        for target in found.targets
    )


# --- targets --------------------------------------------------------------------------------------------------------


def _is_calm(index: MapIndex, target: m.Target) -> bool:
    """Whether it stays as it is: it is up, or has left all its groups."""
    if target.state is TargetState.OUT:
        return not index.member_of(target.id)
    return target.state is TargetState.UP and not target.leaves


def _is_replaceable(index: MapIndex, target: TargetId, usable: Sequence[TargetId]) -> bool:
    """Whether another target could replace it in at least one of its groups, if it has any."""
    numbers = index.member_of(target)
    return not numbers or any(
        other not in group.targets
        and index.pools[group.pool].uses(index.targets[other])
        and placement.may_take(group, group.place(target), other)
        for group in map(index.groups.__getitem__, numbers)
        for other in usable
    )


def _out(view: View) -> Iterator[Change]:
    """Targets that have been down for ``out_ms``."""
    due = (absence for absence in view.absences if not absence.kept and not absence.replaced_in_ms)
    for absence in islice(due, CHANGES_PER_ROUND_MAX):
        node = view.index.targets[absence.target].node
        away_s = absence.away_ms // 1000
        text = f"target {absence.target} on {node} was down for {away_s} s and is out: its data is re-replicated"
        yield Change(m.Op.SET_TARGET_STATE, m.SetTargetState(absence.target, TargetState.OUT), text)


# --- groups -----------------------------------------------------------------------------------------------------------


def _replacement(index: MapIndex, group: m.PlacementGroup, members: tuple[TargetId, ...]) -> Change:
    is_out = any(index.unusual[t].state is TargetState.OUT for t in group.targets if t in index.unusual)
    return Change.of_members(group, members, "is out" if is_out else "is draining")


def _grown(index: MapIndex) -> Iterator[Change]:
    pool = new_groups.lacking(index)
    if pool is not None:
        text = f"pool {pool.name} gets more placement groups"
        yield Change(m.Op.SET_POOL, m.SetPool(pool.name, adds_groups=True), text)


def _needed(view: View, group: m.PlacementGroup) -> tuple[TargetId, ...]:
    """The outgoing members that may have what some member lacks: all, or in an erasure-coded pool those with the same
    place. This matters if a member is lost, and only an outgoing one has its data."""
    lacking = [
        place
        for place, target in enumerate(group.targets)
        if view.index.targets[target].state not in _HOLDING
        or not view.answers(target)
        or not view.repairs.has_all(group, target)
    ]
    if group.leaving_places:
        return tuple(target for target in group.leaving if group.place(target) in lacking)
    return group.leaving if lacking else ()
