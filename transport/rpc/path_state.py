"""PathState: what a client knows about one path to a server. And the choice among paths for a call."""

import socket
from collections import deque
from collections.abc import Callable, Sequence
from math import inf
from typing import Final

import trio

from shoalfs.base.speeds import HALF_LIFE_S, Gauge, Work, reported_factor, typical_rate
from shoalfs.transport.carriers.local_ports import Path
from shoalfs.transport.carriers.tcp import ask_for_signs_of_life
from shoalfs.transport.carriers.tcp_state import TcpState, silent_s, state_of
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.wire.link_status import ABANDONED_MAX

SILENT_S: Final = 1.25  # the peer's kernel acknowledges something in each second
_STALLED_TIMEOUTS: Final = 2  # of one packet: 0.6 s in a local network
_LOSSES_MIN: Final = 4  # before their share means anything
_LOSS_SHARE: Final = 0.01
_LOSS_FACTOR: Final = 4  # compared with the best path: congestion at either machine causes losses on all
_LOSS_HALF_LIFE_S: Final = 1.0
_REST_S_MIN: Final = 5.0  # a path that was not chosen for so long is measured again


type ReadOn = Callable[["PathState"], Work]
"""Returns all that the process's read engine has done on a path, over connections of its own."""


def nothing_read(path: PathState) -> Work:
    """The :data:`ReadOn` of a process without a read engine."""
    return Work()


class PathState:
    def __init__(self, path: Path, read_on: ReadOn = nothing_read) -> None:
        self.path = path
        self.failure = ""  # why it is down; empty if it is not
        self.cause = ""  # the same for operators, as in PathReport
        self.has_worked = False
        self.was_overtaken = False  # by another path, in the last dial
        self.is_slow = False  # as of the last report
        self.is_checked = False  # a task is probing or dialling it
        self.retry_at = self.heard_at = self.probed_at = self.padded_at = -inf
        self.counted_at = -inf  # when a probe last counted its losses
        self.probes = 0  # in a row that have changed nothing; each doubles the pause before the next
        self.used_at = self._looked_at = -inf
        self.waits_since = inf  # for replies, of which nothing has come
        self.packet_bytes = 0
        self._sent = self._lost = 0.0  # packets, lately
        self._seen: dict[Connection, TcpState] = {}  # at the last look
        self._seen_read = Work()
        self.tokens: deque[bytes] = deque(maxlen=ABANDONED_MAX)  # of its newest connections
        self.gauge = Gauge()
        self._read_on = read_on
        self.lately = (Work(), Work())  # of calls, and of the read engine
        self._read = Work()
        self._sockets: dict[Connection, socket.socket] = {}

    @property
    def connection(self) -> Connection | None:
        """The oldest one that takes all requests."""
        return next((one for one in self._sockets if one.takes_all and not one.ended), None)

    def read_so_far(self) -> Work:
        return self._read_on(self)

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

    def is_stalled(self) -> bool:
        """Whether a packet is repeated again and again. A peer that does not read causes no repetitions."""
        return any(state_of(self._sockets[one]).timeouts >= _STALLED_TIMEOUTS for one in self.connections())

    @property
    def was_stalled(self) -> bool:
        """The same at the last look."""
        return any(state.timeouts >= _STALLED_TIMEOUTS for state in self._seen.values())

    def look(self, now_s: float) -> None:
        """Note what its connections and the read engine have done since the last look."""
        kept = 0.5 ** ((now_s - self._looked_at) / _LOSS_HALF_LIFE_S)
        self._sent, self._lost = kept * self._sent, kept * self._lost
        seen = {one: state_of(self._sockets[one]) for one in self.connections()}
        for connection, state in seen.items():
            before, self.packet_bytes = self._seen.get(connection, state), state.packet_bytes
            self._sent += max(0, state.sent_packets - before.sent_packets)
            self._lost += max(0, state.repeated_packets - before.repeated_packets)
        read, called = self.read_so_far(), [one for one in seen if one.in_flight]
        if called or read != self._seen_read:
            self.used_at = now_s
        is_waiting = read.seconds > self._seen_read.seconds and read.size_bytes == self._seen_read.size_bytes
        is_waiting |= any(one.heard_at < self._looked_at for one in called)
        self.waits_since = min(self.waits_since, now_s) if is_waiting else inf
        self._seen, self._seen_read, self._looked_at = seen, read, now_s

    def may_lose_packets(self, others: Sequence[PathState]) -> bool:
        """Whether this path seems to lose more packets than the others.

        Only the sender knows of losses. Those of replies show as a low speed.
        """
        if self._lost < _LOSSES_MIN:
            return self.is_slow
        least = min(one._lost / max(1, one._sent) for one in others)
        return self._lost / max(1, self._sent) > max(_LOSS_SHARE, _LOSS_FACTOR * least)

    def count_work(self, passed_s: float) -> None:
        """Bring ``lately`` up to date. The wait for a path that is down says nothing about its speed."""
        kept, before, self._read = 0.5 ** (passed_s / HALF_LIFE_S), self._read, self.read_so_far()
        called = self.lately[0].times(kept).plus(self.gauge.untaken)
        read = self.lately[1].times(kept).plus(self._read.plus(before.times(-1)))
        self.lately = (Work(), Work()) if self.failure else (called, read)
        self.gauge.untaken = Work()

    def slower_than(self, others: Sequence[PathState]) -> int:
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
