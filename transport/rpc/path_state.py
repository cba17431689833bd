"""PathState: what a client knows about one path to a server. And the choice among paths for a call."""

import socket
from collections import deque
from collections.abc import Callable, Sequence
from math import inf
from typing import Final

import trio

from shoalfs.base.speeds import HALF_LIFE_S, Gauge, Work, reported_factor, typical_rate
from shoalfs.transport.carriers.local_ports import Path
from shoalfs.transport.carriers.tcp import ask_for_signs_of_life, silent_s
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.wire.link_status import ABANDONED_MAX

SILENT_S: Final = 1.25  # the peer's kernel acknowledges something in each second
_REST_S_MIN: Final = 5.0  # a path that was not chosen for so long is measured again


class PathState:
    """``read_so_far``: all that the read engine has done on it, over connections of its own."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.failure = ""  # why it is down; empty if it is not
        self.has_worked = False
        self.was_overtaken = False  # by another path, in the last dial
        self.is_checked = False  # a task is probing or dialling it
        self.retry_at = self.heard_at = -inf
        self.tokens: deque[bytes] = deque(maxlen=ABANDONED_MAX)  # of its newest connections
        self.gauge = Gauge()
        self.read_so_far: Callable[[], Work] = Work
        self.lately = (Work(), Work())  # of calls, and of the read engine
        self._read = Work()
        self._sockets: dict[Connection, socket.socket] = {}

    @property
    def connection(self) -> Connection | None:
        """The oldest one that takes all requests."""
        return next((one for one in self._sockets if not (one.ended or one.is_for_reads)), None)

    def connections(self) -> list[Connection]:
        """The open ones."""
        self._sockets = {one: sock for one, sock in self._sockets.items() if not one.ended}
        return [*self._sockets]

    def add(self, connection: Connection, sock: socket.socket) -> None:
        ask_for_signs_of_life(sock)
        self._sockets[connection] = sock

    def leaves_from(self, ip: str) -> bool:
        """Whether all its connections have this local address."""
        return all(self._sockets[one].getsockname()[0] == ip for one in self.connections())

    def is_silent(self) -> bool:
        """Whether it has connections, and no packet has come on any of them for too long."""
        now = trio.current_time()
        if now < self.heard_at + SILENT_S or not self.connections():
            return False
        self.heard_at = max(self.heard_at, now - min(map(silent_s, self._sockets.values())))
        return now >= self.heard_at + SILENT_S

    def count_work(self, passed_s: float) -> None:
        """Bring ``lately`` up to date. The wait for a path that is down says nothing about its speed."""
        kept, before, self._read = 0.5 ** (passed_s / HALF_LIFE_S), self._read, self.read_so_far()
        called = self.lately[0].times(kept).plus(self.gauge.untaken)
        read = self.lately[1].times(kept).plus(self._read.plus(before.times(-1)))
        self.lately = (Work(), Work()) if self.failure else (called, read)
        self.gauge.untaken = Work()

    def slower_than(self, others: Sequence["PathState"]) -> int:
        """How many times slower it is than the fastest; 0 if that is not worth a report."""
        return max(
            reported_factor(work, max(typical_rate([one.lately[kind]]) for one in others))
            for kind, work in enumerate(self.lately)
        )

    @property
    def is_being_measured(self) -> bool:
        return bool(self.gauge.owed) and not self.gauge.recent.seconds


def soonest(paths: Sequence[PathState], size_bytes: int, now_s: float) -> PathState:
    """The path that is expected to have moved so many bytes first. One of unknown speed gets a single request."""

    def expected(state: PathState) -> tuple[float, int]:
        gauge, owed_bytes = state.gauge, sum(state.gauge.owed)
        if not gauge.owed and now_s > max(gauge.rests_until_s, gauge.since_s + _REST_S_MIN):
            gauge.recent = Work()
        rate = min(typical_rate([gauge.recent]), typical_rate([gauge.at_best(now_s)]))
        return (owed_bytes + size_bytes) / rate if rate else inf if owed_bytes else 0.0, owed_bytes

    return min(paths, key=expected)
