"""The calling side: one connection to each address, dialled when it is needed, and again after it broke.

All callers share one dial of an address. It runs in a task of the network, so a caller that gives up disturbs no other.
After a failed dial the address is in backoff, each time twice as long, up to REDIAL_MS_MAX. Calls then fail at once
with the error of that dial. The caller decides whether to try another peer.

One thread encrypts for a connection. So the calls of some methods may use **further connections** to their address: one
is dialled when all have a backlog, and closed when it has been idle for a while. No call waits for such a dial. The
caller's congestion control keeps the backlog of a slow link short, so that has only one.

Where the cluster allows **cleartext** (cleartext.py), the calls of some methods use further connections that have left
TLS. The first connection stays in TLS, and carries these calls too until such a one is there, or if that breaks.

A connection that has fallen back from verbs to TCP is closed between two calls once verbs work again.

A server may have several **paths** (router.py). Calls that may be repeated are spread over them. All others keep to the
one connection, which ends when its path is down, and is dialled again over another.
"""

import secrets
from collections.abc import AsyncIterator, Callable, Collection, Coroutine
from contextlib import asynccontextmanager, closing, suppress
from functools import cached_property, partial
from math import inf
from typing import Any, Final

import msgspec
import trio

from shoalfs.base.buffers import Payload
from shoalfs.base.errors import DeadlineExceeded, Overloaded, PeerUnreachable, ShoalError, UserError
from shoalfs.base.limits import (
    CONNECTIONS_MAX,
    DIAL_TIMEOUT_MS,
    KIB,
    PAYLOAD_IN_FLIGHT_BYTES_MAX,
    REDIAL_MS_MAX,
    REQUEST_TIMEOUT_MS_DEFAULT,
)
from shoalfs.base.machine_processors import processors
from shoalfs.base.method import AnyMethod, Method
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.bare_link import Bare, bare
from shoalfs.transport.rdma.negotiation import Dialled
from shoalfs.transport.rpc.connection import Connection, Reply
from shoalfs.transport.rpc.path_state import PathState, ReadOn, nothing_read
from shoalfs.transport.rpc.payload_budget import PayloadBudget
from shoalfs.transport.rpc.router import Dial, Router
from shoalfs.transport.rpc.server_paths import ServerPaths
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.link import Link, buffers_of, size_of
from shoalfs.transport.wire.session import Hello

REDIAL_MS_MIN: Final = 50  # backoff after the first failed dial; it doubles up to REDIAL_MS_MAX
PARALLEL_MAX: Final = 8  # connections to one address
PARALLEL_IDLE_S: Final = 5.0  # a further connection is closed after this time without a call, or twice that

_DECLINED_S_MAX: Final = 64.0  # between two requests for cleartext to a server that declines them
_MEASURED_BYTES_MIN: Final = 64 * KIB  # the time of a smaller call says nothing about its path
_PROCESSORS_EACH: Final = 4
_VERBS_RETRY_S: Final = 30.0
_IDLE_POLL_S: Final = 0.05
_RANDOM: Final = secrets.SystemRandom()


def rest_ms(failures: int, chance: float) -> int:
    """The backoff of an address after its ``failures``-th failed dial in a row. ``chance`` is in [0, 1)."""
    longest = min(REDIAL_MS_MAX, REDIAL_MS_MIN << min(failures - 1, 16))
    return round(longest * (0.5 + chance / 2))


class _Peer:
    """The state of one address: connected, being dialled, or in backoff until ``rests_until`` (which may be past)."""

    def __init__(self, address: str, first: _Peer | None = None, path: PathState | None = None) -> None:
        self.path = path  # None: any
        self.address = address
        self.first = first  # None: this is not a further connection
        self.further: list[_Peer] = []
        self.is_cleartext = False
        self.is_used = False  # since the last look whether it is idle
        self.connection: Connection | None = None
        self.dialling: trio.Event | None = None  # set when that dial has succeeded or failed
        self.broken = trio.Event()  # set when the connection ends
        self.scope = trio.CancelScope()  # of the task that dials and then runs the connection
        self.failure: ShoalError | UserError | None = None  # of the last dial
        self.failures = 0
        self.rests_until = -inf


class Network:
    """See :func:`open_network`. ``counters``: dials, dials_failed, notifications_dropped, ..."""

    def __init__(
        self,
        carriers: Carriers,
        hello: Hello,
        nursery: trio.Nursery,
        service: Service,
        chance: Callable[[], float],
        parallel: Collection[AnyMethod],
        read_on: ReadOn = nothing_read,
        cleartext: Collection[AnyMethod] = (),
    ) -> None:
        self._parallel = frozenset(method.number for method in parallel)
        self._further_max = max(0, min(processors() // _PROCESSORS_EACH, PARALLEL_MAX) - 1)
        self._cleartext_methods = frozenset(method.number for method in cleartext)
        self.cleartext = service.cleartext
        self.counters = service.counters
        self._carriers = carriers
        self._hello = hello
        self._nursery = nursery
        self._service = service
        self._chance = chance
        self._room = PayloadBudget(PAYLOAD_IN_FLIGHT_BYTES_MAX)
        self._peers: dict[str, _Peer] = {}  # Invariant: at most CONNECTIONS_MAX
        self.router = Router(carriers, nursery, hello.role, partial(self._open, hello), read_on)

    @cached_property
    def for_reads(self) -> Network:
        """The same peers over connections that are for reads only, which their native threads serve."""
        hello = msgspec.structs.replace(self._hello, reads_only=True)
        network = Network(self._carriers, hello, self._nursery, Service(), self._chance, ())
        network.router = self.router
        return network

    def call[Q: msgspec.Struct, A: msgspec.Struct](
        self,
        address: str,
        method: Method[Q, A],
        request: Q,
        payload: Payload = b"",
        *,
        timeout_ms: int = REQUEST_TIMEOUT_MS_DEFAULT,
    ) -> Coroutine[Any, Any, Reply[A]]:
        """Call the peer at ``address``, as :meth:`Connection.call`. A new connection counts as progress.

        Also raises WrongCluster, VersionMismatch and NotAllowed if the peer refuses this process, UserError if the
        address can never work, Overloaded if there are too many connections. Repeats a call only on another path, and
        only if its method allows that.
        """
        peer = self._peers.get(address)
        if peer is None or peer.connection is None or method.fetched_bytes or method.number in self._parallel:
            return self._route(address, method, request, payload, timeout_ms)
        return peer.connection.call(method, request, payload, timeout_ms=timeout_ms)

    async def _route[Q: msgspec.Struct, A: msgspec.Struct](
        self, address: str, method: Method[Q, A], request: Q, payload: Payload, timeout_ms: int
    ) -> Reply[A]:
        """A call whose connection has to be dialled or chosen."""
        peer = self._peer(address)
        if peer.connection is None:
            self._dial(peer)
            if not (method.fetched_bytes and (server := self.router.several.get(address)) and server.connected()):
                with trio.move_on_after(timeout_ms / 1000):
                    await self._wait_connected(peer)
        if (server := self.router.several.get(address)) is not None and method.fetched_bytes is not None:
            size_bytes = size_of(buffers_of(payload)) + method.fetched_bytes(request)
            if reply := await self._call_any_path(server, method, request, payload, size_bytes, timeout_ms):
                return reply
        if peer.connection is None:
            raise DeadlineExceeded(str(peer.failure or f"{method} to {address}: not connected in time"))
        return await self._call_beside(peer, peer.connection, None, method, request, payload, timeout_ms)

    async def _call_beside[Q: msgspec.Struct, A: msgspec.Struct](
        self,
        peer: _Peer,
        first: Connection,
        path: PathState | None,
        method: Method[Q, A],
        request: Q,
        payload: Payload,
        timeout_ms: int,
    ) -> Reply[A]:
        """Call over ``first``, or over a further connection on its path."""
        if (chosen := self._in_the_clear(peer, first, path, method, request)) is not None:
            try:
                return await chosen.call(method, request, payload, timeout_ms=timeout_ms)
            except PeerUnreachable:
                if not chosen.ended:
                    raise
                self.counters["calls_rerouted"] += 1
        if first.backlogged and method.number in self._parallel:
            first = self._least_busy(peer, first, path)
        return await first.call(method, request, payload, timeout_ms=timeout_ms)

    def _in_the_clear[Q: msgspec.Struct, A: msgspec.Struct](
        self, peer: _Peer, first: Connection, path: PathState | None, method: Method[Q, A], request: Q
    ) -> Connection | None:
        """The connection without TLS for this request. None: it has to stay in TLS, or none is connected yet."""
        if not (self.cleartext.networks and method.number in self._cleartext_methods and self.cleartext.allows(first)):
            return None
        if method.may_be_cleartext is None or not method.may_be_cleartext(request):
            return None
        chosen = self._least_busy(peer, first, path, is_cleartext=True)
        return None if chosen is first else chosen

    async def _call_any_path[Q: msgspec.Struct, A: msgspec.Struct](
        self, server: ServerPaths, method: Method[Q, A], request: Q, payload: Payload, size_bytes: int, timeout_ms: int
    ) -> Reply[A] | None:
        """Call a server over its best path, and over another if that breaks.

        Returns None if no path is connected; then nothing was sent.
        """
        size_bytes = size_bytes if size_bytes >= _MEASURED_BYTES_MIN else 0
        repeats = len(server.states)
        while (path := await server.choose(size_bytes)) is not None and (connection := path.connection) is not None:
            peer = self._peer(server.address)
            try:
                with server.measuring(path, size_bytes):
                    return await self._call_beside(peer, connection, path, method, request, payload, timeout_ms)
            except PeerUnreachable:
                if not (repeats and connection.ended and server.connected()):
                    raise
                repeats -= 1
                self.counters["calls_rerouted"] += 1
        return None

    def begin_call[Q: msgspec.Struct, A: msgspec.Struct](
        self,
        address: str,
        method: Method[Q, A],
        request: Q,
        done: Callable[[Reply[A] | ShoalError], None],
        payload: Payload = b"",
        *,
        timeout_ms: int = REQUEST_TIMEOUT_MS_DEFAULT,
    ) -> bool:
        """As :meth:`Connection.begin_call`. Also False if ``address`` is not connected."""
        peer = self._peers.get(address)
        if peer is None or (first := peer.connection) is None:
            return False
        if (chosen := self._in_the_clear(peer, first, None, method, request)) is None:
            return first.begin_call(method, request, done, payload, timeout_ms=timeout_ms)

        def answered(result: Reply[A] | ShoalError) -> None:
            if isinstance(result, PeerUnreachable) and chosen.ended and not first.ended:
                self._nursery.start_soon(repeat, result)
            else:
                done(result)

        async def repeat(result: Reply[A] | ShoalError) -> None:
            try:
                result = await first.call(method, request, payload, timeout_ms=timeout_ms)
            except ShoalError as error:
                result = error
            finally:
                done(result)

        return chosen.begin_call(method, request, answered, payload, timeout_ms=timeout_ms)

    def _least_busy(
        self, peer: _Peer, first: Connection, path: PathState | None, *, is_cleartext: bool = False
    ) -> Connection:
        """The first connection without a backlog, so that the last ones become idle. If there is none, a further one is
        dialled for later calls. With ``is_cleartext``, ``first`` is returned only if no such one is connected."""
        busy = [] if is_cleartext else [first]
        further = [one for one in peer.further if one.path is path and one.is_cleartext == is_cleartext]
        for one in further:
            if one.connection is not None and not one.connection.ended:
                one.is_used = True
                if not one.connection.backlogged:
                    return one.connection
                busy.append(one.connection)
        if len(busy) <= self._further_max and first.status.carrier != "verbs":  # Python's thread drives those
            if len(busy) + is_cleartext > len(further):
                further.append(_Peer(peer.address, peer, path))
                further[-1].is_cleartext = is_cleartext
                peer.further.append(further[-1])
            if spare := next((one for one in further if one.connection is None), None):
                self._dial(spare)
        return min(busy, key=lambda connection: connection.in_flight, default=first)

    def version_at(self, address: str) -> int:
        """The version of the protocol on the connection to ``address``; 0 if there is none now."""
        peer = self._peers.get(address)
        return 0 if peer is None or peer.connection is None else peer.connection.peer.version

    async def hello(self, address: str) -> Hello:
        """The hello of the peer at ``address``; connects if necessary. Raises as :meth:`call`."""
        peer = self._peer(address)
        if peer.connection is None:
            await self._wait_connected(peer)
        assert peer.connection is not None
        return peer.connection.peer

    @asynccontextmanager
    async def dial_for_reads(
        self, address: str, path: PathState | None = None, *, for_chunks: bool = False
    ) -> AsyncIterator[Bare | None]:
        """A new connection to a chunkserver, for a native stream to adopt inside the ``with`` block. None: only Python
        can use it. Raises ShoalError, or UserError if the address can never work. There is no backoff.

        ``for_chunks``: it may be in the clear, so the caller must end it at ``cleartext.on_change``."""
        opener = partial(self._open, msgspec.structs.replace(self._hello, reads_only=True, cleartext=for_chunks))
        connection, link = await self.router.connect(address, opener, path, is_handed_over=True)
        with closing(link):
            if connection.ended:
                raise PeerUnreachable(connection.ended)
            yield bare(link)

    def notify_now[Q: msgspec.Struct, A: msgspec.Struct](
        self, address: str, method: Method[Q, A], request: Q, payload: Payload = b""
    ) -> None:
        """Send a one-way message if ``address`` is connected and not backlogged. Otherwise drop and count it, and dial
        if there is no connection.

        Messages that arrive over one path do so in the order of sending. Some are also sent over the server's other
        paths: Raft would elect a new leader before a path is known as down. Raises UserError, BadMessage, Overloaded.
        """
        peer = self._peer(address)
        if (server := self.router.several.get(address)) is not None:
            for connection in server.for_copies(peer.connection):
                with suppress(PeerUnreachable):
                    connection.notify_now(method, request, payload)
        if peer.connection is None or peer.connection.backlogged:
            self.counters["notifications_dropped"] += 1
            if peer.connection is None:
                self._dial(peer)
            return
        try:
            peer.connection.notify_now(method, request, payload)
        except PeerUnreachable:
            self.counters["notifications_dropped"] += 1

    async def is_reachable(self, address: str) -> bool:
        """Whether the address accepts a new connection. That is closed before any handshake, so it costs the peer
        little. The caller limits the time."""
        try:
            (await self.router.dial(address)).close()
        except ShoalError, UserError:
            return False
        return True

    def heard_at(self, address: str) -> float:
        """Return when anything was last received from this address, on trio's clock; -inf if there is no connection."""
        peer = self._peers.get(address)
        return -inf if peer is None or peer.connection is None else peer.connection.heard_at

    async def wait_broken(self, address: str) -> None:
        """Wait until the connection to this address has ended; return at once if there is none."""
        peer = self._peer(address)
        if peer.connection is not None:
            await peer.broken.wait()
        else:
            await trio.lowlevel.checkpoint()

    async def drop(self, address: str) -> None:
        """Close the connections to this address, and delete the address's state."""
        peer = self._peers.pop(address, None)
        for one in () if peer is None else (peer, *peer.further):
            if one.connection is not None:
                one.connection.close()
            one.scope.cancel()
        await trio.lowlevel.checkpoint()

    def _peer(self, address: str) -> _Peer:
        peer = self._peers.get(address)
        if peer is None:
            if len(self._peers) >= CONNECTIONS_MAX:
                raise Overloaded(f"{address}: already {CONNECTIONS_MAX} peers")
            peer = self._peers[address] = _Peer(address)
        return peer

    async def _wait_connected(self, peer: _Peer) -> None:
        """Dial if necessary, and wait. Raises the dial's error."""
        self._dial(peer)
        if peer.dialling is not None:
            await peer.dialling.wait()
        if peer.connection is None:
            raise peer.failure or PeerUnreachable(f"{peer.address}: dropped")

    def _dial(self, peer: _Peer) -> None:
        """Begin to dial, unless a dial is under way or the address is in backoff."""
        if peer.dialling is None and trio.current_time() >= peer.rests_until:
            peer.dialling = trio.Event()
            peer.scope = trio.CancelScope()  # a scope can be used only once
            self._nursery.start_soon(self._connect_and_run, peer)

    async def _connect_and_run(self, peer: _Peer) -> None:
        assert peer.dialling is not None
        with peer.scope:
            try:
                opener = partial(self._open, msgspec.structs.replace(self._hello, cleartext=peer.is_cleartext))
                connection, link = await self.router.connect(peer.address, opener, peer.path)
            except (ShoalError, UserError) as error:
                self.counters["dials_failed"] += 1
                peer.failure = error
                peer.failures += 1
                peer.rests_until = trio.current_time() + rest_ms(peer.failures, self._chance()) / 1000
                return
            finally:
                peer.dialling.set()
                peer.dialling = None
            if peer.is_cleartext and not connection.is_cleartext:
                connection.close("the server keeps TLS")
                link.close()
                peer.rests_until = trio.current_time() + min(_DECLINED_S_MAX, 1 << min(peer.failures, 16))
                peer.failures += 1
                return
            peer.connection, peer.failures, peer.failure = connection, 0, None
            peer.broken = trio.Event()
            if peer.first is not None:
                self._nursery.start_soon(_close_when_idle, peer.first, peer, peer.connection)
            elif isinstance(link, Dialled) and link.has_lost_verbs:
                self._nursery.start_soon(self._return_to_verbs, peer, peer.connection)
            try:
                await peer.connection.run()
            finally:
                peer.connection = None
                peer.broken.set()

    async def _return_to_verbs(self, peer: _Peer, connection: Connection) -> None:
        has_verbs, broken = False, peer.broken
        while True:
            with trio.move_on_after(_IDLE_POLL_S if has_verbs else _VERBS_RETRY_S):
                await broken.wait()
                return
            if not has_verbs:
                has_verbs = await self._probe_verbs(peer.address)
            elif not (connection.in_flight or connection.backlogged):
                connection.close("verbs work again")
                return

    async def _probe_verbs(self, address: str) -> bool:
        with trio.move_on_after(DIAL_TIMEOUT_MS / 1000), suppress(ShoalError, UserError):
            link = await self.router.dial(address)
            with closing(link):
                await link.handshake()
                return link.info.carrier == "verbs"
        return False

    async def _open(self, hello: Hello, address: str, dial: Dial, token: bytes) -> tuple[Connection, Link]:
        self.counters["dials"] += 1
        try:
            with trio.fail_after(DIAL_TIMEOUT_MS / 1000):
                link = await dial()
            hello = msgspec.structs.replace(hello, token=token)
            connection = Connection(link, hello, self._service, self._room, dialler=True)
            await connection.greet(DIAL_TIMEOUT_MS)
        except trio.TooSlowError:
            raise PeerUnreachable(f"{address}: no connection within {DIAL_TIMEOUT_MS} ms") from None
        return connection, link


async def _close_when_idle(first: _Peer, peer: _Peer, connection: Connection) -> None:
    while True:
        peer.is_used = False
        await trio.sleep(PARALLEL_IDLE_S)
        if peer.connection is not connection:
            return
        if not (peer.is_used or connection.in_flight):
            first.further.remove(peer)
            connection.close("idle")
            return


@asynccontextmanager
async def open_network(
    carriers: Carriers,
    hello: Hello,
    service: Service | None = None,
    *,
    chance: Callable[[], float] = _RANDOM.random,
    parallel: Collection[AnyMethod] = (),
    read_on: ReadOn = nothing_read,
    cleartext: Collection[AnyMethod] = (),
) -> AsyncIterator[Network]:
    """A :class:`Network` for the ``with`` block. ``service`` answers requests over the connections that this side
    dialled (a server's push); by default it has no methods for that. ``chance`` spreads the backoffs. Calls of
    the ``parallel`` methods may use further connections, and those of the ``cleartext`` methods ones without TLS."""
    async with trio.open_nursery() as nursery:
        try:
            yield Network(carriers, hello, nursery, service or Service(), chance, parallel, read_on, cleartext)
        finally:
            nursery.cancel_scope.cancel()
