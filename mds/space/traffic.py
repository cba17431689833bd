"""Traffic: keeps the compaction of a file within three times what programs wrote, plus one pass over it. Pure.

Emptying chunks keeps that bound by itself (`mds/space/file_layout.py`), and is never refused. Rewriting for readers
gets what is left after the cost of the present waste is set aside.
"""

from dataclasses import dataclass
from typing import Final

from shoalfs.mds.space.file_layout import FileLayout

FACTOR: Final = 3


@dataclass(slots=True)
class Traffic:
    written_bytes: int = 0  # by programs
    copied_bytes: int = 0  # by compaction
    ordered_bytes: int = 0  # the part of that which was for readers
    _unexplained_bytes: int | None = None  # what the file stored at the last look, less the first two

    def looked(self, layout: FileLayout) -> None:
        """Commits within batches of steps are not counted as they arrive. They show as growth of the file's chunks."""
        if self._unexplained_bytes is not None:
            grown_bytes = layout.stored_bytes - self._unexplained_bytes - self.copied_bytes
            self.written_bytes = max(self.written_bytes, grown_bytes)
        self._unexplained_bytes = layout.stored_bytes - self.written_bytes - self.copied_bytes

    def copied(self, size_bytes: int, *, is_for_readers: bool) -> None:
        self.copied_bytes += size_bytes
        self.ordered_bytes += is_for_readers * size_bytes

    def may_order(self, size_bytes: int, layout: FileLayout, *, is_resting: bool) -> bool:
        """The one pass is kept for when the file is at rest."""
        pass_bytes, waste_bytes = is_resting * layout.live_bytes, max(0, layout.stored_bytes - layout.live_bytes)
        left_bytes = FACTOR * (self.written_bytes - waste_bytes) - self.copied_bytes
        return size_bytes <= pass_bytes + max(left_bytes, -self.ordered_bytes)
