"""The metrics of this process. There is one registry, as there is one log.

The parts of a process keep plain counters for themselves. A source reads them, and is called only when Prometheus asks.
What needs a clock is measured only while ``is_timing``. Pure.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from shoalfs.base.metrics.families import Family
from shoalfs.base.metrics.timings import Timing, Timings

Source = Callable[[], Iterable[Family]]
"""Called in the event loop. It must not wait for a peer or for the disk of a target."""


class Registry:
    """All metrics of this process. ``served``: requests of peers, ``called``: requests to them; both by method."""

    def __init__(self) -> None:
        self.is_timing = False
        self.served = Timings(Timing)
        self.called = Timings(Timing)
        self._sources: list[Source] = []
        self._readers: set[object] = set()

    def time_for(self, reader: object) -> None:
        """Time requests until each reader is released."""
        self._readers.add(reader)
        self.is_timing = True

    def release(self, reader: object) -> None:
        self._readers.discard(reader)
        self.is_timing = bool(self._readers)

    @contextmanager
    def reading(self, source: Source) -> Iterator[None]:
        """Include the families of ``source`` while the block runs."""
        self._sources.append(source)
        try:
            yield
        finally:
            self._sources.remove(source)

    def collect(self) -> list[Family]:
        return [family for source in self._sources for family in source()]


REGISTRY: Final = Registry()
