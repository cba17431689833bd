"""PartialChunk: a chunk that too few targets have stored, so that the next attempt need not send it to those again."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from shoalfs.base.errors import DeadlineExceeded, PeerUnreachable, ShoalError, TargetDown
from shoalfs.base.ids import ChunkId, SessionId
from shoalfs.fs.chunks.placement import Placement
from shoalfs.mds.messages import PlacementGroup, Receipt, Target

_PASSING: Final = (PeerUnreachable, DeadlineExceeded, TargetDown)


class PartialChunk(NamedTuple):
    """A chunk with too few receipts, and the errors of the other targets. ``session`` has reserved its number."""

    chunk: ChunkId
    session: SessionId
    receipts: tuple[Receipt, ...]
    errors: Sequence[ShoalError]

    def rest(self, placement: Placement, chosen: PlacementGroup, need: int) -> list[tuple[int, Target]]:
        """The targets that can complete it, with their places. None if a new chunk in the ``chosen`` group is better:
        that avoids the targets which have failed, or a receipt has become stale."""
        group, holders = (
            placement.group_of(self.chunk),
            {receipt.target: receipt.target_epoch for receipt in self.receipts},
        )
        if group is None or not holders or not all(isinstance(error, _PASSING) for error in self.errors):
            return []
        members = placement.targets(group)
        if not holders.items() <= {(target.id, target.epoch) for _, target in members}:
            return []
        rest = [(place, target) for place, target in members if target.id not in holders]
        return rest if len(holders) + sum(target.id in chosen.targets for _, target in rest) >= need else []
