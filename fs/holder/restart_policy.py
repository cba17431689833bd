"""RestartPolicy: when a holder starts the next successor, and when it gives up. Pure: the caller passes the time."""

from collections import deque
from typing import Final

FAILED_STARTS_MAX: Final = 10  # successors in a row that ended before they served
UNSERVED_S_MAX: Final = 300.0  # checked when a successor ends; each waits 30 s for the cluster
# Ends of the server within ENDS_WITHIN_S; a request that kills each process comes again each time.
ENDS_MAX: Final = 100
ENDS_WITHIN_S: Final = 300.0
_PAUSE_S: Final = 0.05  # the pause for each failed start in a row


class RestartPolicy:
    """The restart policy of one holder."""

    def __init__(self) -> None:
        self._ends: deque[float] = deque(maxlen=ENDS_MAX)
        self._failed_starts = 0
        self._unserved_since: float | None = None

    def ended(self, now_s: float, *, has_served: bool) -> str:
        """A process has ended without being asked to. Returns why there is no next one; empty: there is."""
        self._ends.append(now_s)
        self._failed_starts = 0 if has_served else self._failed_starts + 1
        if has_served or self._unserved_since is None:
            self._unserved_since = now_s
        if self._failed_starts >= FAILED_STARTS_MAX:
            return f"{FAILED_STARTS_MAX} processes in a row ended before they served it"
        if now_s - self._unserved_since >= UNSERVED_S_MAX:
            return f"no process could serve it for {UNSERVED_S_MAX:g} s"
        if len(self._ends) == ENDS_MAX and now_s - self._ends[0] <= ENDS_WITHIN_S:
            return f"{ENDS_MAX} of its processes ended within {ENDS_WITHIN_S:g} s"
        return ""

    @property
    def pause_s(self) -> float:
        """How long to wait before the next start."""
        return self._failed_starts * _PAUSE_S
