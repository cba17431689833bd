"""Incoming: how much each target has to copy for the groups that it has joined. Pure.

A repair lasts until the disk or the link with the most to copy is done. Groups differ in size tenfold and more,
because clients give them unequal turns (`mds/client/group_schedule.py`), so their number says little.
"""

from collections.abc import Iterable, Mapping, Sequence, Set

from shoalfs.base.ids import TargetId
from shoalfs.mds.messages import Target


class Incoming:
    """Bytes count in relation to a disk's capacity, so that a small one is not filled first."""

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
