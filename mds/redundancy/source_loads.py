"""SourceLoads: how much each target has yet to send for ordered copies. Pure; leader memory."""

from collections import Counter
from collections.abc import Iterable

from shoalfs.base.ids import TargetId
from shoalfs.mds.redundancy.target_view import Lack


class SourceLoads:
    """A slow source keeps its load for longer, and so gets fewer orders."""

    def __init__(self) -> None:
        self.owed_bytes: Counter[TargetId] = Counter()  # Invariant: the sum of ``_by_receiver``
        self._by_receiver: dict[TargetId, Counter[TargetId]] = {}

    def add(self, receiver: TargetId, sources: Iterable[TargetId], size_bytes: int) -> None:
        if receiver not in self._by_receiver:
            self._by_receiver[receiver] = Counter()
        for source in sources:
            self._by_receiver[receiver][source] += size_bytes
            self.owed_bytes[source] += size_bytes

    def forget(self, receiver: TargetId) -> None:
        if receiver in self._by_receiver:
            self.owed_bytes.subtract(self._by_receiver.pop(receiver))

    def add_all(self, receiver: TargetId, ordered: Iterable[Lack]) -> None:
        sizes_bytes: Counter[tuple[TargetId, ...]] = Counter()
        for lack in ordered:
            sizes_bytes[lack.sources] += lack.chunk_bytes
        for sources, size_bytes in sizes_bytes.items():
            self.add(receiver, sources, size_bytes)
