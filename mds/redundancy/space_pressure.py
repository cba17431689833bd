"""Pressure: whether writers wait for space, and what they need of the trash and of compaction. Pure; leader memory."""

from dataclasses import dataclass
from typing import Final

PRESSED_MS: Final = 10_000  # after a writer has last asked: it is likely to fill the freed space, too


@dataclass
class Pressure:
    until_ms: int = 0
    trash_wanted_bytes: int = 0  # to be purged by the next background pass
    spent_trash: int = 0  # the number of its entries when none of them had chunks
    last_resort_until_ms: int = 0  # only compaction can still free space
    compacting: int = 0  # orders that are being carried out
    compacted_bytes: int = 0

    def is_on(self, now_ms: int) -> bool:
        return now_ms < self.until_ms
