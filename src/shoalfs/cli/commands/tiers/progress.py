"""MeteredThrottle: shows the progress of a move."""

import trio

from shoalfs.process.progress import BYTES, Meter, say
from shoalfs.tiers.records import Records
from shoalfs.tiers.throttle import Throttle


class MeteredThrottle(Throttle):
    """Counts in ``meter`` the bytes that it admits. ``moved_bytes``: those that were copied and linked."""

    def __init__(self, bytes_per_s: int, records: Records | None, total_bytes: int) -> None:
        super().__init__(bytes_per_s, records)
        self.meter = Meter("moving", BYTES, total_bytes, trio.current_time)
        self.moved_bytes = 0
        self._last_notice = ""

    def linked(self, size_bytes: int) -> None:
        """Bytes that were copied but not linked do not count."""
        self.moved_bytes += size_bytes
        self.meter.done = self.moved_bytes
        if size_bytes:
            self._last_notice = ""

    def waiting(self, error: OSError) -> None:
        """The move waits for the end of an outage."""
        self._notify(f"waiting to try again: {error.strerror}")

    def _admit(self, size_bytes: int) -> float:
        self.meter.advance(0)  # this chunk is not copied yet
        self.meter.done += size_bytes
        return super()._admit(size_bytes)

    def _notify(self, line: str) -> None:
        if line != self._last_notice:
            self._last_notice = line
            say(line)
