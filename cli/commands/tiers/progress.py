"""Shows how far a move is, and how long it will take: as a bar at a terminal, and else as a line now and then."""

from collections import deque
from typing import Final, Self

import trio

from shoalfs.cli.readable import duration, size
from shoalfs.process.progress import progress, say
from shoalfs.tiers.records import Records
from shoalfs.tiers.throttle import Throttle

_LINE_S: Final = 10.0
_SAMPLES: Final = 30  # a second or more apart: the speed is that of this time


class ShownThrottle(Throttle):
    """Counts the bytes that it lets pass. They are shown on stderr while this is entered."""

    def __init__(self, bytes_per_s: int, records: Records | None) -> None:
        super().__init__(bytes_per_s, records)
        self._bars = progress()
        self._bars.columns = self._bars.columns[:2]  # the description has the numbers
        self._task = self._bars.add_task("looking", total=None)
        self._total_bytes = self._passed_bytes = self._files = 0
        self.moved_bytes = 0
        self._samples: deque[tuple[float, int]] = deque(maxlen=_SAMPLES)
        self._line_at = trio.current_time() + _LINE_S
        self._said = ""

    def __enter__(self) -> Self:
        if not self._bars.disable:
            self._bars.start()
        return self

    def __exit__(self, *raised: object) -> None:
        if not self._bars.disable:
            self._bars.stop()

    def expect(self, size_bytes: int) -> None:
        """Add one more file, with this many bytes, to the total that has to move."""
        self._files += 1
        self._total_bytes += size_bytes
        self._show(f"scanning: {size(self._total_bytes)} to move in {self._files} files")

    def linked(self, size_bytes: int) -> None:
        """Bytes that were copied but not linked do not count."""
        self.moved_bytes += size_bytes
        if self._passed_bytes != self.moved_bytes:
            self._passed_bytes = self.moved_bytes
            self._samples.clear()

    def waiting(self, error: OSError) -> None:
        """The move waits for the end of an outage."""
        self._say(f"waiting to try again: {error.strerror}")

    def _admit(self, size_bytes: int) -> float:
        now = trio.current_time()
        if not self._samples or now - self._samples[-1][0] >= 1:
            self._samples.append((now, self._passed_bytes))
        since, before_bytes = self._samples[0]
        done_bytes = min(self._passed_bytes, self._total_bytes)  # files may have grown
        line = f"{size(done_bytes)} of {size(self._total_bytes)}"
        if len(self._samples) > 1:
            bytes_per_s = (self._passed_bytes - before_bytes) / (now - since)
            left_ms = round(1000 * (self._total_bytes - done_bytes) / bytes_per_s)
            line += f", {size(round(bytes_per_s))}/s, {duration(left_ms)} left"
        self._bars.update(self._task, total=self._total_bytes, completed=done_bytes)
        self._show(line)
        self._passed_bytes += size_bytes
        return super()._admit(size_bytes)

    def _show(self, line: str) -> None:
        self._bars.update(self._task, description=line)
        if self._bars.disable and trio.current_time() >= self._line_at:
            self._line_at = trio.current_time() + _LINE_S
            self._said = line
            say(line)

    def _say(self, line: str) -> None:
        self._samples.clear()
        if line != self._said:
            self._said = line
            say(line)
