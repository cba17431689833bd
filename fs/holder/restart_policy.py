"""RestartPolicy: when a supervisor starts another server, and when it gives up. Pure: the caller passes the time."""

from collections import deque
from typing import Final

FAILED_STARTS_MAX: Final = 10  # servers in a row that ended before they served
UNSERVED_S_MAX: Final = 300.0  # checked when a successor ends; each waits 30 s for the cluster
# Ends of the server within ENDS_WITHIN_S; a request that kills each process comes again each time.
ENDS_MAX: Final = 100
ENDS_WITHIN_S: Final = 300.0
DEATHS_MAX: Final = 10  # of the mount within DEATHS_WITHIN_S; it stays dead after the last
DEATHS_WITHIN_S: Final = 3_600.0
_PAUSE_S: Final = 0.05  # the pause for each failed start in a row


class RestartPolicy:
    """The restart policy of one supervisor. ``outage_limit_s`` 0: programs wait for the cluster without a limit."""

    def __init__(self, outage_limit_s: float = 0.0) -> None:
        self._outage_limit_s = outage_limit_s
        self._ends: deque[float] = deque(maxlen=ENDS_MAX)
        self._deaths: deque[float] = deque(maxlen=DEATHS_MAX)
        self._failed_starts = 0
        self._unserved_since: float | None = None

    def ended(self, now_s: float, *, has_served: bool) -> str:
        """A process has ended without being asked to. Returns why there is no next one; empty: there is."""
        self._ends.append(now_s)
        self._failed_starts = 0 if has_served else self._failed_starts + 1
        if has_served:
            self._unserved_since = now_s
        if self._failed_starts >= FAILED_STARTS_MAX:
            return f"{FAILED_STARTS_MAX} processes in a row ended before they served it"
        if len(self._ends) == ENDS_MAX and now_s - self._ends[0] <= ENDS_WITHIN_S:
            return f"{ENDS_MAX} of its processes ended within {ENDS_WITHIN_S:g} s"
        return ""

    def waited(self, now_s: float) -> str:
        """A successor has not found the cluster, and programs wait for it. Returns as :meth:`ended`."""
        if self._unserved_since is None:
            self._unserved_since = now_s
        limit_s = max(UNSERVED_S_MAX, self._outage_limit_s)
        if self._outage_limit_s and now_s - self._unserved_since >= limit_s:
            return f"no process could serve it for {limit_s:g} s"
        return ""

    def died(self, now_s: float) -> None:
        """Programs have lost the mount. What has killed its servers may be gone with their requests."""
        self._deaths.append(now_s)
        self._ends.clear()
        self._failed_starts = 0

    @property
    def may_replace(self) -> bool:
        """Whether a new mount may follow the one that has died."""
        return len(self._deaths) < DEATHS_MAX or self._deaths[-1] - self._deaths[0] > DEATHS_WITHIN_S

    @property
    def pause_s(self) -> float:
        """How long to wait before the next start."""
        return self._failed_starts * _PAUSE_S
