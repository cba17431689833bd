"""Notices that an object store does not answer, and says since when and why.

A store that fails one request in a hundred answers; one that fails all of them for AWAY_S does not. Nothing is taken
out of service by that: the next answer ends it. Reads and changes are watched apart, because a store that is full
still serves reads. While reads fail, those of data fail at once, and hold no thread; the owner's beats go on asking.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from shoalfs.base.buffers import Buffer
from shoalfs.chunkserver.objects.bucket import Bucket, Listed, StoreAway

AWAY_S: Final = 15.0


class WatchedBucket:
    """The same bucket, with :attr:`away`."""

    def __init__(self, bucket: Bucket, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._bucket = bucket
        self._clock_s = clock_s
        self._failing: dict[str, tuple[float, str]] = {}  # by kind of request: since when, and the last reason
        self._answered_s: dict[str, float] = {}  # likewise: when the last answer came

    @property
    def away(self) -> str:
        """Why the store does not answer, in one line; empty while it does."""
        return self._away("read") or self._away("change")

    def _away(self, kind: str) -> str:
        failing = self._failing.get(kind)
        if failing is None or self._clock_s() - failing[0] < AWAY_S:
            return ""
        return f"the object store does not answer: {failing[1]}"

    @property
    def url(self) -> str:
        return self._bucket.url

    @property
    def counters(self) -> Counter[str]:
        return self._bucket.counters

    def _noted[**P, T](self, kind: str, call: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> T:
        began = self._clock_s()
        try:
            answer = call(*arguments, **options)
        except StoreAway as error:
            since_s = max(began, self._answered_s.get(kind, began))  # one slow request among good ones is no outage
            self._failing[kind] = (self._failing.get(kind, (since_s, ""))[0], str(error))
            raise
        except Exception:  # an answer, too
            self._answered(kind)
            raise
        self._answered(kind)
        return answer

    def _answered(self, kind: str) -> None:
        self._answered_s[kind] = self._clock_s()
        self._failing.pop(kind, None)

    def create(self, name: str, data: Buffer) -> None:
        self._noted("change", self._bucket.create, name, data)

    def replace(self, name: str, data: bytes) -> None:
        self._noted("change", self._bucket.replace, name, data)

    def read(self, name: str) -> bytes:
        return self._noted("read", self._bucket.read, name)

    def read_ranges(self, name: str, ranges: Sequence[tuple[int, int]]) -> list[memoryview]:
        if reason := self._away("read"):
            raise StoreAway(reason)
        return self._noted("read", self._bucket.read_ranges, name, ranges)

    def stream(self, name: str, start: int, length: int) -> Iterator[memoryview]:
        if reason := self._away("read"):
            raise StoreAway(reason)
        pieces = self._bucket.stream(name, start, length)
        while (piece := self._noted("read", lambda: next(pieces, None))) is not None:
            yield piece

    def listed(self, folder: str) -> list[Listed]:
        return self._noted("read", self._bucket.listed, folder)

    def folders(self, folder: str) -> list[str]:
        return self._noted("read", self._bucket.folders, folder)

    def delete(self, names: Sequence[str]) -> None:
        self._noted("change", self._bucket.delete, names)
