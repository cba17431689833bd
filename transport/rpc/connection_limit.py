"""How many connections a server takes, and what it says about those that it refuses."""

import logging
import resource
from collections import Counter
from math import inf
from typing import Final

import trio

from shoalfs.base.errors import PeerUnreachable
from shoalfs.base.limits import CONNECTIONS_MAX, KIB
from shoalfs.base.machine_memory import total_bytes

log: Final = logging.getLogger("shoal.transport.rpc")

NO_ROOM: Final = "the server has no room for more connections"
REPORTED_S: Final = 300.0  # after the last refusal

_CONNECTION_BYTES: Final = 256 * KIB  # allowed for its buffers and those of TLS
_SHARE: Final = 4  # of descriptors and memory; as much again is for connections that only read


class ServerFull(PeerUnreachable):
    """The client tries again, as if the server were away."""


def affordable_connections() -> int:
    """Return how many connections of one kind the process's descriptors and memory allow."""
    return min(resource.getrlimit(resource.RLIMIT_NOFILE)[0], total_bytes() // _CONNECTION_BYTES) // _SHARE


def connections_max() -> int:
    """Ordinary ones. A process with few descriptors gives them more than their share."""
    descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return max(affordable_connections(), min(CONNECTIONS_MAX, descriptors - descriptors // _SHARE))


class ConnectionLimit:
    """Counts a server's connections against their limit.

    Only clients are refused at the limit, so that servers and operators still get through.
    """

    def __init__(self, counters: Counter[str]) -> None:
        self.most = inf
        self.open = 0  # ordinary connections, after their hello
        self._counters = counters
        self._refused = 0
        self._refused_at = -inf

    @property
    def refused(self) -> int:
        """The number of refused connections since the last time of REPORTED_S without a refusal."""
        return self._refused if trio.current_time() < self._refused_at + REPORTED_S else 0

    def admit_client(self) -> None:
        """Raise ServerFull if there is no room for another client."""
        if self.open >= self.most:
            self.note_refused(f"{self.open} are open")
            raise ServerFull(f"{NO_ROOM}: see `shoal status`")

    def note_refused(self, why: str) -> None:
        self._counters["connections_refused"] += 1
        self._refused, self._refused_at = self.refused + 1, trio.current_time()
        if self._refused == 1:
            log.warning("refusing connections: %s: raise this server's limit of open files or its memory", why)
