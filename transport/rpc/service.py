"""The methods that one side of a connection answers, and the functions that carry them out.

A :data:`Handler` begins as soon as its request is read, and may wait (`transport/runner.py`).
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from math import inf
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakValueDictionary

import msgspec

from shoalfs.base.buffers import Payload
from shoalfs.base.limits import LINKS_REPORTED_MAX
from shoalfs.base.method import AnyMethod, Method
from shoalfs.base.metrics.families import Family, counter, gauge
from shoalfs.transport.rpc import activity
from shoalfs.transport.rpc.cleartext import Cleartext
from shoalfs.transport.rpc.connection_limit import ConnectionLimit
from shoalfs.transport.wire.link_status import ACTIVITY, LINKS, Activity, GetActivity, GetLinks, Links
from shoalfs.transport.wire.session import Hello

if TYPE_CHECKING:
    from shoalfs.transport.rpc.connection import Connection
    from shoalfs.transport.rpc.crowd_gate import CrowdGate


class Call(msgspec.Struct, eq=False):
    """What a handler knows about a request besides its message. ``arrived`` is on trio's clock. The handler is
    cancelled after ``timeout_s`` without progress, when its caller stops waiting; a notification has no limit (inf)."""

    peer: Hello
    arrived: float
    timeout_s: float
    connection: Connection
    moved_at: float = -inf  # see :meth:`wait_while`

    def wait_while(self, is_moving: Callable[[], bool]) -> None:
        """From now on the time in which ``is_moving`` holds counts as progress, for the handler and for its caller.
        It must become False when the work hangs."""
        if not self.peer.reads_only and self.timeout_s < inf:
            self.connection.progress.follow(self, is_moving)


type Handler[Q, A] = Callable[[Call, Q, memoryview], Awaitable[A | tuple[A, Payload]]]


class Adopter(Protocol):
    """Serves some of the accepted connections outside of Python."""

    in_flight: int  # their requests without an answer, as of the last :meth:`collect`

    def adopt(self, connection: Connection) -> bool:
        """Take a connection over, if possible, and return whether it was taken.

        The adopter then takes it out of ``accepted`` when it has ended.
        """

    def collect(self) -> None:
        """Bring the counters and timings up to date."""


class Service:
    """The methods that this side answers; LINKS and ACTIVITY always. ``counters`` are for operators: connections,
    requests, frames_bad and others. ``accepted`` are the open connections that peers have dialled. ``revoked``:
    proved identities (see LinkInfo) that are refused. ``oldest_version``: so are peers that speak nothing as new.
    ``client_refusal`` gives the error with which a certificate for the role `client` alone is refused, by its name."""

    def __init__(self) -> None:
        self.oldest_version = 0
        self.counters: Counter[str] = Counter()
        self.accepted: set[Connection] = set()
        self.by_token: WeakValueDictionary[bytes, Connection] = WeakValueDictionary()  # the same, and ended ones
        self.limit = ConnectionLimit(self.counters)
        self.revoked: frozenset[str] = frozenset()
        self.needs_roles = False
        self.client_refusal: Callable[[str], Exception | None] = lambda name: None
        self.cipher_bits = 0  # as in Links
        self.cleartext = Cleartext()
        self.gate: CrowdGate | None = None  # of a server that has timers to keep
        self.adopter: Adopter | None = None
        self.further_bytes: Callable[[], int] = int  # of payloads that it may hold beyond the usual limit
        self.handlers: dict[int, Handler[Any, Any]] = {}
        self._methods: dict[int, AnyMethod] = {}
        self.add(LINKS, self._links)
        self.add(ACTIVITY, self._activity)

    @property
    def methods(self) -> Mapping[int, AnyMethod]:
        return self._methods

    def add[Q: msgspec.Struct, A: msgspec.Struct](self, method: Method[Q, A], handler: Handler[Q, A]) -> None:
        """Answer ``method`` with what ``await handler(call, request, payload)`` returns: the answer, or the answer and
        a payload, whose buffers must not change any more.

        A ShoalError that the handler raises is the answer, too. The handler is cancelled as :class:`Call` says, and
        when the connection ends. Handlers of one connection run concurrently. Those of notifications run one after the
        other, and must not wait for an answer over the same connection.
        """
        assert method.number not in self._methods, method
        assert method.roles, f"{method}: no role may call it: name some in its roles"
        self._methods[method.number] = method
        self.handlers[method.number] = handler

    def replace[Q: msgspec.Struct, A: msgspec.Struct](self, method: Method[Q, A], handler: Handler[Q, A]) -> None:
        """As :meth:`add`, for a method that is answered already."""
        del self._methods[method.number]
        self.add(method, handler)

    def require_roles(self, needs_roles: bool) -> None:
        """From now on refuse certificates that name no role, and close their connections; or accept them again."""
        self.needs_roles = needs_roles
        for connection in self.accepted if needs_roles else ():
            if connection.lacks_role:
                connection.close("its certificate names no role")

    def revoke(self, peers: frozenset[str]) -> None:
        """From now on refuse exactly these proved identities, and close the connections that they have."""
        self.revoked = peers
        for connection in self.accepted:
            if connection.proved in peers:
                connection.close("its certificate was revoked")

    def require(self, version: int) -> None:
        """From now on refuse peers that do not speak this version, and close the connections that they have."""
        if version != self.oldest_version:
            self.oldest_version = version
            for connection in self.accepted:
                self._close_if_older(connection)

    def take_in(self, connection: Connection) -> None:
        """Add it to ``accepted``. The version may have been raised since it was offered one."""
        self.accepted.add(connection)
        self.by_token[connection.peer.token] = connection
        self._close_if_older(connection)

    def _close_if_older(self, connection: Connection) -> None:
        if connection.peer.version < self.oldest_version:
            connection.close(f"the cluster was upgraded to version {self.oldest_version}")

    def collect(self) -> int:
        """Count what was served outside of Python. Returns how many requests are in flight there."""
        if self.adopter is None:
            return 0
        self.adopter.collect()
        return self.adopter.in_flight

    def waiting_peers(self) -> int:
        """How many peers have had to wait for a transfer or for its work in the last seconds."""
        return len({connection.peer.name for connection in self.accepted if connection.progress.is_slow})

    def metrics(self) -> Iterator[Family]:
        waiting = self.collect() + sum(connection.in_flight for connection in self.accepted)
        yield gauge("rpc_connections", "Open connections that peers have dialled.", len(self.accepted))
        yield gauge("rpc_requests_in_flight", "Requests on these connections without an answer yet.", waiting)
        yield counter("rpc_events", "Connections and requests: accepted, refused, malformed.", self.counters, "event")

    async def _links(self, call: Call, request: GetLinks, payload: memoryview) -> Links:
        """A client's connections for reads count as part of its ordinary one, if that has the same carrier."""
        ordinary = [connection for connection in self.accepted if not connection.peer.reads_only]
        statuses = [connection.status for connection in ordinary[:LINKS_REPORTED_MAX]]
        left_out = len(ordinary) - len(statuses)
        by_peer = {(status.name, status.carrier): status for status in statuses}
        for status in (connection.status for connection in self.accepted if connection.peer.reads_only):
            if (first := by_peer.setdefault((status.name, status.carrier), status)) is not status:
                first.counters.update({name: first.counters[name] + count for name, count in status.counters.items()})
            elif len(statuses) < LINKS_REPORTED_MAX:
                statuses.append(status)
        return Links(tuple(statuses), left_out, self.cipher_bits)

    async def _activity(self, call: Call, request: GetActivity, payload: memoryview) -> Activity:
        return activity.report(call.connection, self.accepted, self.collect(), pauses=request.pauses)
