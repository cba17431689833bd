"""Remembers the places that `auto` reaches over TCP for a while, because verbs to them failed. Pure.

Otherwise each dial of such a place would wait for the probe to time out. And where a path carries a probe but little
more, every new connection would break.
"""

from typing import Final

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.limits import CONNECTIONS_MAX

RDMA_REST_MS: Final = 60_000  # "auto" uses TCP for a place for this long after verbs to it failed

_REST_S: Final = RDMA_REST_MS / 1000


class Rests:
    """Places in backoff. Times are seconds on one clock. Invariant: at most CONNECTIONS_MAX places; the backoff that
    ends first is removed first."""

    def __init__(self) -> None:
        self._until = BoundedDict[str, tuple[float, str]](CONNECTIONS_MAX)  # in the order of their ends
        self.had_verbs: set[str] = set()

    def note_verbs(self, place: str) -> None:
        """Verbs to ``place`` work."""
        if len(self.had_verbs) >= CONNECTIONS_MAX:
            self.had_verbs.pop()
        self.had_verbs.add(place)

    def begin(self, place: str, reason: str, now: float) -> None:
        """Use TCP for ``place`` from now on, for RDMA_REST_MS."""
        self._until[place] = (now + _REST_S, reason)

    def reason(self, place: str, now: float) -> str:
        """Why ``place`` is in backoff; empty if verbs may be tried."""
        until, reason = self._until.get(place, (now, ""))
        if now < until:
            return f"{reason}; tried again by a dial in {until - now:.0f} s"
        self._until.pop(place, None)
        return ""
