"""A change of the cluster map that the leader has decided on. Pure."""

from typing import NamedTuple

from shoalfs.base.ids import TargetId
from shoalfs.base.method import Message
from shoalfs.mds import messages as m
from shoalfs.mds.messages import PlacementGroup


class Change(NamedTuple):
    """What to propose, and a sentence for the log."""

    op: m.Op
    request: Message
    text: str

    @classmethod
    def of_members(cls, group: PlacementGroup, members: tuple[TargetId, ...], why: str) -> Change:
        went = [target for target in group.targets if target not in members]
        text = f"group {group.id} moves from {list(group.targets)} to {list(members)}: {went} {why}"
        return cls(m.Op.CHANGE_GROUP, m.ChangeGroup(group.id, group.epoch, members), text)
