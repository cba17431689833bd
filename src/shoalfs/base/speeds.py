"""Measures how fast a server, a disk or a network path works for this client. Pure."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf
from statistics import median_high
from typing import Final

import msgspec

from shoalfs.base.limits import KIB, MIB

REQUEST_BYTES: Final = 256 * KIB  # a request counts as so much more, or a server that gets small ones would seem slow

_REPORTED_FACTOR: Final = 3
_REPORTED_LOST_S: Final = 1.5
HALF_LIFE_S: Final = 30.0  # of the work on which a report rests
_MEMORY_S: Final = 2.0  # of the time in which it owed anything
_WINDOW_S: Final = 0.25  # a server may owe what it stores in this time,
_WINDOW_REQUESTS_MIN: Final = 2  # or one request that it receives and one that it writes
_REQUEST_BYTES_MIN: Final = MIB  # smaller ones count towards one of this size
_REST_FACTOR: Final = 8  # of the time that a slow one took: a writer that waits for each request loses a ninth
_REST_S_MAX: Final = 60.0


class Work(msgspec.Struct, frozen=True, gc=False):
    size_bytes: float = 0.0
    seconds: float = 0.0

    def plus(self, other: Work) -> Work:
        return Work(self.size_bytes + other.size_bytes, self.seconds + other.seconds)

    def times(self, share: float) -> Work:
        return Work(self.size_bytes * share, self.seconds * share)


def typical_rate(works: Iterable[Work]) -> float:
    """Bytes per second; 0 if none has done anything."""
    rates = [work.size_bytes / work.seconds for work in works if work.size_bytes and work.seconds]
    return median_high(rates) if rates else 0.0


def is_slow(work: Work, rate: float, factor: float, lost_s: float) -> bool:
    """Whether it took ``factor`` times as long as at this rate, and ``lost_s`` more."""
    return bool(rate) and work.seconds > factor * work.size_bytes / rate + lost_s


def reported_factor(work: Work, rate: float) -> int:
    """How many times slower it was than this rate; 0 unless an operator should know."""
    is_reported = work.size_bytes and is_slow(work, rate, _REPORTED_FACTOR, _REPORTED_LOST_S)
    return round(work.seconds * rate / work.size_bytes) if is_reported else 0


@dataclass(slots=True)
class Gauge:
    """Measures the speed of one server, disk or path. ``since_s``: when it last answered, or began to owe."""

    owed: list[int] = field(default_factory=list)  # the sizes of its requests
    since_s: float = 0.0
    is_proven: bool = False  # it has answered since it was last idle for long
    recent: Work = field(default_factory=Work)
    untaken: Work = field(default_factory=Work)

    def begin(self, size_bytes: int, now_s: float) -> None:
        if not self.owed:
            self.is_proven &= now_s < self.since_s + _MEMORY_S
            self.since_s = now_s
        self.owed.append(size_bytes)

    def end(self, size_bytes: int, now_s: float, *, is_stored: bool) -> None:
        """A failure says nothing of its speed, and it may come back as another."""
        self.owed.remove(size_bytes)
        self.recent = self._with(size_bytes, now_s) if is_stored else Work()
        if is_stored:
            self.untaken = self.untaken.plus(Work(size_bytes + REQUEST_BYTES, now_s - self.since_s))
        self.since_s, self.is_proven = now_s, is_stored

    def at_best(self, now_s: float) -> Work:
        """Return its recent work as it would be if it answered now."""
        return self._with(max(self.owed), now_s) if self.owed else self.recent

    def _with(self, size_bytes: int, now_s: float) -> Work:
        recent, last_s = self.recent, now_s - self.since_s
        room_s = max(0.0, _MEMORY_S - last_s)
        kept = room_s / recent.seconds if recent.seconds > room_s else 1
        return Work(size_bytes + REQUEST_BYTES + kept * recent.size_bytes, last_s + kept * recent.seconds)

    def window_bytes(self, size_bytes: int, first_requests: int) -> float:
        """How many bytes may be in flight to this server, for requests of this size."""
        size_bytes = max(size_bytes, _REQUEST_BYTES_MIN)
        if not self.is_proven:
            return first_requests * size_bytes
        return max(_WINDOW_REQUESTS_MIN * size_bytes, _WINDOW_S * (typical_rate([self.recent]) or inf))

    @property
    def rests_until_s(self) -> float:
        """The time at which a slow one that gets no requests is to be measured again."""
        return self.since_s + min(_REST_FACTOR * self.recent.seconds, _REST_S_MAX)
