"""JobTraffic: whether clients are using a target, so that repairs and scrubbing yield to them."""

from collections import deque
from typing import Final

import trio

_REQUESTS: Final = 4  # fewer are a trickle
_WITHIN_S: Final = 2.0  # the requests of native threads are noted once per second


class JobTraffic:
    def __init__(self) -> None:
        self._times_s: deque[float] = deque(maxlen=_REQUESTS)

    def note(self, requests: int = 1) -> None:
        self._times_s.extend([trio.current_time()] * min(requests, _REQUESTS))

    @property
    def is_busy(self) -> bool:
        return len(self._times_s) == _REQUESTS and trio.current_time() < self._times_s[0] + _WITHIN_S
