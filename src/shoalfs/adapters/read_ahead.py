"""ReadAhead: fetches batches of files in the order in which a program will read them, within a memory budget."""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final

from shoalfs.base.limits import MIB

AHEAD_BYTES_DEFAULT: Final = 128 * MIB

_AT_ONCE: Final = 2  # batches: while one waits for the metadata service, chunks of the other arrive


@dataclass(slots=True, eq=False)
class _Fetch:
    batch: Sequence[int]
    ended: threading.Event = field(default_factory=threading.Event)
    size_bytes: int = 0


class ReadAhead:
    """Fetches the expected batches in background threads.

    ``fetch`` brings the files of a batch into a cache, and returns their total size. If it fails, the later read of the
    files raises the error. Safe to use from several threads.

    It gets one batch further ahead with each that is read: filling the budget at once would delay the first ones.

    Invariant: ``_ahead_bytes`` is the sum of ``_begun``, at most ``budget_bytes`` and _AT_ONCE batches.
    """

    def __init__(self, fetch: Callable[[Sequence[int]], int], budget_bytes: int = AHEAD_BYTES_DEFAULT) -> None:
        self._fetch = fetch
        self._budget_bytes = budget_bytes
        self._lock = threading.Lock()
        self._coming: deque[Sequence[int]] = deque()
        self._begun: deque[_Fetch] = deque()  # in progress, or fetched and not read
        self._ahead_bytes = 0
        self._batches_max = 0  # of ``_begun``
        self._threads = ThreadPoolExecutor(_AT_ONCE, "shoalfs-ahead")

    def expect(self, batches: Sequence[Sequence[int]]) -> None:
        """Announce batches that will be read, after all that were announced before.

        Call this after each batch that was read: it begins the next fetches, which would delay the reading.
        """
        with self._lock:
            self._coming.extend(batches)
            self._batches_max += 1
            self._go_on()

    def forget(self) -> None:
        """What was expected will not be read."""
        with self._lock:
            self._coming.clear()
            self._begun.clear()
            self._ahead_bytes = self._batches_max = 0

    def reading(self, batch: Sequence[int]) -> bool:
        """Call this before a batch is read. It waits if the batch is being fetched. False: it was not fetched."""
        fetch = None
        with self._lock:
            if self._begun and self._begun[0].batch == batch:
                fetch = self._begun.popleft()
                self._ahead_bytes -= fetch.size_bytes
                fetch.size_bytes = 0
            elif not self._begun and self._coming and self._coming[0] == batch:
                self._coming.popleft()
        if fetch is not None:
            fetch.ended.wait()
        return fetch is not None

    def _go_on(self) -> None:
        """Begin as many fetches as may be. The caller has the lock."""
        under_way = sum(not fetch.ended.is_set() for fetch in self._begun)
        count = min(_AT_ONCE - under_way, self._batches_max - len(self._begun), len(self._coming))
        for _ in range(count if self._ahead_bytes < self._budget_bytes else 0):
            fetch = _Fetch(self._coming[0])
            try:
                self._threads.submit(self._run, fetch)
            except RuntimeError:  # executors take no work once the main thread has ended; other threads may still read
                return
            self._coming.popleft()
            self._begun.append(fetch)

    def _run(self, fetch: _Fetch) -> None:
        size_bytes = 0
        try:
            size_bytes = self._fetch(fetch.batch)
        finally:
            with self._lock:
                fetch.ended.set()
                if fetch in self._begun:
                    fetch.size_bytes = size_bytes
                    self._ahead_bytes += size_bytes
                self._go_on()
