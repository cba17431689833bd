"""What the page may cost the leader's thread: three shares that are below 1 % together.

The costs are estimates from the size of each reply, set above what was measured with 2,400 disks. The time of a call
would not do: it includes the network, and waiting for other clients.
"""

from typing import Final

import trio

from shoalfs.mds.messages import MdsStatus

POLLING_SHARE: Final = 0.005
TIMING_SHARE: Final = 0.001  # the leader times each request while its activity is watched
BROWSING_SHARE: Final = 0.003

INTERVAL_S_MIN: Final = 2.0
REQUEST_S: Final = 0.001
ENTRY_S: Final = 15e-6  # of a listing
_TARGET_S: Final = 25e-6
_GROUP_S: Final = 1e-6
_SESSION_S: Final = 30e-6
_TIMED_REQUEST_S: Final = 4e-6
_REQUESTS_PER_POLL: Final = 6
_SAVED_S_MAX: Final = 0.2


def interval_s(status: MdsStatus) -> float:
    """The time from one poll to the next."""
    cost_s = _REQUESTS_PER_POLL * REQUEST_S + _SESSION_S * len(status.sessions)
    cost_s += _TARGET_S * len(status.map.targets) + _GROUP_S * len(status.map.groups)
    return max(INTERVAL_S_MIN, cost_s / POLLING_SHARE)


def timed_part(requests_per_s: float) -> float:
    """For which part of an interval a leader with this load may time its requests."""
    return TIMING_SHARE / max(TIMING_SHARE, requests_per_s * _TIMED_REQUEST_S)


class Allowance:
    """A token bucket for what browsers ask for. What was saved while they did not makes the next clicks quick."""

    def __init__(self) -> None:
        self._paid_at = -float("inf")  # when all that was spent is earned

    def spend(self, cost_s: float) -> None:
        self._paid_at = max(self._paid_at, trio.current_time()) + cost_s / BROWSING_SHARE

    async def take(self, cost_s: float) -> None:
        """Spend it, and wait until that is allowed."""
        self.spend(cost_s)
        await trio.sleep_until(self._paid_at - _SAVED_S_MAX / BROWSING_SHARE)
