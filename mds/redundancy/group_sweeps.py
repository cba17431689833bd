"""Comparisons of single placement groups, ahead of the sweep through all chunks of a target. Pure; leader memory.

A move ends when every member was seen to have the group's chunks. The group is a fiftieth of a target, and in a large
cluster a sweep of all targets takes hours. So the target's inventory is asked for this group first, and the sweep goes
on afterwards where it was. The rule for sweeps holds here, too: a comparison counts only if it began after the target
knew a map with the group's present members.
"""

from collections import Counter
from dataclasses import dataclass, field

from shoalfs.base.ids import CHUNK_SEQUENCE_BITS, PgId
from shoalfs.mds.messages import PlacementGroup


@dataclass(slots=True)
class Detour:
    """The comparison of one group. ``expected``: its next part begins after this id."""

    group: PgId
    expected: int
    began_epoch: int = -1  # of the map, as the target knew it when it listed the first part
    swept_bytes: Counter[PgId] = field(default_factory=Counter)

    @classmethod
    def of(cls, group: PgId) -> Detour:
        return cls(group, group << CHUNK_SEQUENCE_BITS)  # no chunk has the sequence number 0

    @property
    def last(self) -> int:
        """The highest id in the group."""
        return (self.group + 1 << CHUNK_SEQUENCE_BITS) - 1


@dataclass(slots=True)
class GroupSweeps:
    """The sweeps of one target's groups. ``swept``: the ``began_epoch`` of each group's last comparison that has
    ended."""

    detour: Detour | None = None
    swept: dict[PgId, int] = field(default_factory=dict)

    def has_seen(self, group: PlacementGroup) -> bool:
        """Whether the group was compared since it has its present members."""
        return self.swept.get(group.id, -1) >= group.epoch

    def compared(self, through: int, map_epoch: int) -> bool:
        """The next part of the detour was compared. Returns whether that was its last."""
        detour = self.detour
        assert detour is not None
        if detour.expected == detour.group << CHUNK_SEQUENCE_BITS:
            detour.began_epoch = map_epoch
        detour.expected = through
        if through < detour.last:
            return False
        self.swept[detour.group], self.detour = detour.began_epoch, None
        return True

    def forget_through(self, epoch: int) -> None:
        """A sweep that began in this epoch has ended, and says the same."""
        self.swept = {group: began for group, began in self.swept.items() if began > epoch}
