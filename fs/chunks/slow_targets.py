"""SlowTargets: what a client reports to the leader about slow servers and disks, with each renewal of its session."""

from collections.abc import Callable, Iterable, Sequence

import trio

from shoalfs.fs.base.interfaces import Metadata
from shoalfs.fs.chunks.slowness import Comparison, Done, slowest
from shoalfs.mds.messages import SlowTarget


class SlowTargets:
    """Finds the slow targets, for a report to the leader.

    Each of ``sources`` gives the work since its last call, of reads or of writes.
    """

    def __init__(self, metadata: Metadata, sources: Sequence[Callable[[], Iterable[Done]]]) -> None:
        self._metadata = metadata
        self._comparisons = [(take, Comparison()) for take in sources]

    def report(self) -> tuple[SlowTarget, ...]:
        found: list[SlowTarget] = []
        for take, comparison in self._comparisons:
            comparison.add(take(), trio.current_time())
            found += comparison.slow(self._metadata.map.targets)
        return slowest(found)
