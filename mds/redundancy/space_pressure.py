"""Pressure: whether writers wait for space, and what they need of the trash and of compaction. Pure; leader memory."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from shoalfs.base.ids import PoolId
from shoalfs.mds.redundancy.trash_reclaim import Search

PRESSED_MS: Final = 10_000  # after a writer has last asked: it is likely to fill the freed space, too


@dataclass
class Pressure:
    until_ms: int = 0
    trash_wanted_bytes: dict[PoolId, int] = field(default_factory=dict)  # each background pass serves one pool
    trash_searches: dict[PoolId, Search] = field(default_factory=dict)  # the last one of each
    last_resort_until_ms: int = 0  # only compaction can still free space
    last_resort_pools: dict[PoolId, int] = field(default_factory=dict)  # until when that holds for each
    compacting: Counter[PoolId] = field(default_factory=Counter)  # orders that are being carried out
    compacted_bytes: int = 0

    def is_on(self, now_ms: int) -> bool:
        return now_ms < self.until_ms
