"""Outages: whether a client waits for servers that are away, and what it is waiting for. Pure."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import Final

from shoalfs.mds.messages import WAIT_CHARS_MAX, WAITS_REPORTED_MAX

NOTICED_S: Final = 3.0  # a shorter wait is an election or a restart, and no outage


@dataclass(slots=True, eq=False)
class Wait:
    """One request's wait for a server. ``what`` completes "waiting for", and may change."""

    what: str
    began_s: float
    is_for_leader: bool


class Outages:
    """Tracks the requests that are waiting for servers.

    If ``is_hard``, requests wait without a limit for the leader, and for chunkservers that are not given up, as on a
    hard NFS mount. So no commit ever has an unknown outcome while its session lives. Otherwise requests time out.
    """

    def __init__(self, clock: Callable[[], float], *, is_hard: bool = False) -> None:
        self._clock = clock
        self.is_hard: Final = is_hard
        self._waits: dict[Wait, None] = {}  # the oldest first

    @contextmanager
    def waiting(self, what: str, *, is_for_leader: bool = False) -> Iterator[Wait]:
        self._waits[wait := Wait(what, self._clock(), is_for_leader)] = None
        try:
            yield wait
        finally:
            del self._waits[wait]

    @property
    def is_leader_away(self) -> bool:
        before_s = self._clock() - NOTICED_S
        return any(wait.is_for_leader and wait.began_s <= before_s for wait in self._waits)

    def lasting(self) -> dict[str, float]:
        """What has been awaited for NOTICED_S or more, with the seconds; the longest wait first."""
        found, now_s = dict[str, float](), self._clock()
        for wait in self._waits:
            if now_s - wait.began_s < NOTICED_S:
                break
            found.setdefault(wait.what, now_s - wait.began_s)
        return found

    def described(self) -> tuple[str, ...]:
        """The longest waits, for operators."""
        longest = islice(self.lasting().items(), WAITS_REPORTED_MAX)
        return tuple(f"{what[:WAIT_CHARS_MAX]} ({waited_s:.0f} s so far)" for what, waited_s in longest)
