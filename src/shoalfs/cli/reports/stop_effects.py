"""What it would end to stop one machine's servers, and which other servers are missing."""

from collections.abc import Iterable, Set
from dataclasses import dataclass
from typing import Final

from shoalfs.base.ids import TargetId
from shoalfs.cli.reports.diagnosis import groups_by_target
from shoalfs.mds import messages as m
from shoalfs.mds.messages.membership import GroupStatus

_NAMED_MAX: Final = 5
_AWAY: Final = (m.TargetState.DOWN, m.TargetState.OUT)


@dataclass(frozen=True)
class Survey:
    """The cluster as a server sees it.

    ``group``: the leader's view of the metadata group; None on a storage machine, which may not ask for it. ``silent``:
    the addresses that do not answer. The map alone would count a server as up for some seconds after its stop.
    """

    map: m.ClusterMap
    gaps: m.Gaps
    group: GroupStatus | None
    silent: Set[str]


@dataclass(frozen=True)
class Effects:
    """``ended``: what the stop takes from clients. ``down``: the other servers that are down. ``behind``: those that
    run, but have yet to catch up."""

    ended: tuple[str, ...]
    down: tuple[str, ...]
    behind: tuple[str, ...]

    @property
    def needs_force(self) -> bool:
        """A cluster that is complete and still depends on this machine was built that way, and must be able to stop."""
        return bool(self.ended and (self.down or self.behind))

    @property
    def loss(self) -> str:
        return f"stopping this machine ends {' and '.join(self.ended)}"

    @property
    def causes(self) -> str:
        causes = [*(f"{one} is down" for one in self.down), *(f"{one} is catching up" for one in self.behind)]
        more = f", and {len(causes) - _NAMED_MAX} more" if causes[_NAMED_MAX:] else ""
        return ", ".join(causes[:_NAMED_MAX]) + more


def effects_of(survey: Survey, node: int | None, chunkserver: str | None) -> Effects:
    """The effects of stopping the metadata node of this number, and the chunkserver of this name."""
    of_group, of_data = _of_group(survey, node), _of_data(survey, chunkserver)
    return Effects(of_group.ended + of_data.ended, of_group.down + of_data.down, of_group.behind + of_data.behind)


def _of_group(survey: Survey, own: int | None) -> Effects:
    if survey.group is None:
        return Effects((), (), ())
    voters = survey.group.members.voters
    others = [one for one in survey.group.members.members if one.is_voter and one.node != own]
    down = {one.node for one in others if one.client_address in survey.silent}
    behind = {one.node for one in survey.group.followers if one.needs_snapshot} & {one.node for one in others} - down
    ends = own in voters and 2 * (len(others) - len(down) - len(behind)) <= len(voters)
    ended = ("the quorum of the metadata nodes",) if ends else ()
    return Effects(ended, *(tuple(f"mds {node}" for node in sorted(nodes)) for nodes in (down, behind)))


def _of_data(survey: Survey, own: str | None) -> Effects:
    """An outgoing member of a group counts like a member, because a new member may lack all that it has. Object stores
    are left out, because another server takes them over."""
    map_, held = survey.map, groups_by_target(survey.map)
    targets = {one.id: one for one in map_.targets if held[one.id] and one.media != m.OBJECT_STORE}
    mine = {number for number, one in targets.items() if one.node == own}
    down = {number for number, one in targets.items() if one.state in _AWAY or one.address in survey.silent}
    syncing = {number for number, one in targets.items() if one.state is m.TargetState.SYNCING}
    behind = syncing | targets.keys() & set(survey.gaps.uncompared)
    stopping, absent, missing = mine - down, mine | down | behind, set(survey.gaps.missing)
    needed = {pool.id: pool.data for pool in map_.pools}
    count = 0
    for group in map_.groups:
        lacking = {number for number in group.targets if (number, group.id) in missing}
        behind |= lacking & targets.keys()
        left = len(group.targets) - len(absent.intersection(group.holders) | lacking)
        count += left < needed[group.pool] and not stopping.isdisjoint(group.holders)

    def named(numbers: Iterable[TargetId]) -> tuple[str, ...]:
        return tuple(f"target {number} on {targets[number].node}" for number in sorted(numbers))

    ended = (f"access to the data of {count} of {len(map_.groups)} placement groups",) if count else ()
    return Effects(ended, named(down - mine), named(behind - down - mine))
