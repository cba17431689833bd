"""Router: connects to a server over whichever path works, and watches the paths of servers that have several.

A server is known by its first address, and lists all in its hello. If the first is down before any hello, a metadata
node knows the others. With one path to each server no task runs here.

A client that has not used a chunkserver for IDLE_S keeps at most one connection to it, as with one path.
"""

import itertools
import logging
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, Never

import trio

from shoalfs.base.certificate import SERVER_ROLES
from shoalfs.base.errors import NotAllowed, PeerUnreachable, ShoalError, UserError
from shoalfs.base.limits import CONNECTIONS_MAX
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.bare_link import socket_of
from shoalfs.transport.carriers.known_hosts import Hosts
from shoalfs.transport.carriers.tls_link import WrongName
from shoalfs.transport.rdma.fallback import RDMA_REST_MS
from shoalfs.transport.rdma.negotiation import Dialled
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.rpc.connection_limit import NO_ROOM
from shoalfs.transport.rpc.path_state import PathState, ReadOn
from shoalfs.transport.rpc.server_paths import RETRY_S, ServerPaths
from shoalfs.transport.wire.link import Link
from shoalfs.transport.wire.link_status import FIND_HOSTS, TOKEN_BYTES, FindHosts

log: Final = logging.getLogger("shoal.transport.paths")

Dial = Callable[[], Awaitable[Link]]
Open = Callable[[str, Dial, bytes], Awaitable[tuple[Connection, Link]]]
"""Dials this address, and exchanges hellos, with this token in its own. Raises ShoalError, UserError."""

_Opened = tuple[Connection, Link, PathState | None]

IDLE_S: Final = 30.0

_HEAD_START_S: Final = 0.2  # of a path, before the next one is dialled beside it
_HANDSHAKE_S: Final = 2.0  # then its path may have been cut, and another one is tried beside it
_ASK_S: Final = 1.0
_LOOK_S: Final = 0.2
_LOOKS_PER_REPORT: Final = 5
_LOOKS_PER_PLAN: Final = 50


class Router:
    """Connects to servers over whichever path works.

    ``several``: the servers with more than one path, by address. ``changed`` is set, and replaced, when a path has come
    up or gone down. ``role``: of this process. ``opener`` makes the connections on further paths.
    """

    def __init__(self, carriers: Carriers, nursery: trio.Nursery, role: str, opener: Open, read_on: ReadOn) -> None:
        self.several: dict[str, ServerPaths] = {}
        self.changed = trio.Event()
        self._carriers = carriers
        self._nursery = nursery
        self._role = role
        self._open = opener
        self._read_on = read_on
        self._servers: dict[str, ServerPaths] = {}  # Invariant: at most CONNECTIONS_MAX
        self._nodes: dict[str, Connection] = {}  # the newest to each metadata node
        self._further: set[Connection] = set()  # those that it has made itself, to use all paths
        self._saving = trio.Lock()
        self._is_watching = False

    def working(self, address: str) -> list[PathState]:
        """Return the paths to a server that work. The list is empty unless the server has several."""
        states = self.several[address].states if address in self.several else ()
        return [state for state in states if state.has_worked and not state.failure]

    async def dial(self, address: str) -> Link:
        """As :meth:`Carriers.dial`, over any path."""
        if not address.startswith("tcp:"):
            return await self._carriers.dial(address)
        return await self._race(self.server(address), [])

    async def connect(
        self, address: str, opener: Open, only: PathState | None = None, *, is_handed_over: bool = False
    ) -> tuple[Connection, Link]:
        """A new connection, over the path ``only`` or any. The caller runs it at once, unless it ``is_handed_over`` to
        native code. Raises what ``opener`` raises."""
        if not address.startswith("tcp:"):
            return await opener(address, partial(self._carriers.dial, address), b"")
        server, token = self.server(address), secrets.token_bytes(TOKEN_BYTES)
        was_confined = server.is_confined
        if only is None:
            connection, link, only = await self._open_soonest(server, opener, token)
        else:
            connection, link = await opener(server.address, partial(server.dial, only), token)
        try:
            state = await self._learn(server, connection, link, only)
        except BaseException:
            link.close()
            raise
        if server.is_confined and only not in server.states and not was_confined:
            link.close()  # only its hello has shown that a chosen port leads there
            return await self.connect(address, opener, is_handed_over=is_handed_over)
        if state is not None and (sock := socket_of(link)) is not None:
            state.tokens.append(token)
            if opener is not self._open:
                state.used_at = trio.current_time()
            if address in self.several and not is_handed_over:
                state.add(connection, sock)
            server.note_up(state)
            self._look_at(server)
        if connection.peer.role == "mds" and connection.peer.takes_paths and connection.takes_all:
            self._nodes[address] = connection
        return connection, link

    def server(self, address: str) -> ServerPaths:
        """Return the paths to the server at a tcp: address. Raises UserError."""
        if address not in self._servers:
            if len(self._servers) >= CONNECTIONS_MAX:
                self.several.pop(self._servers.pop(next(iter(self._servers))).address, None)
            self._servers[address] = ServerPaths(address, self._carriers, self._changed, self._read_on)
        return self._servers[address]

    def _changed(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    # --- the first connection ----------------------------------------------------------------------------------------
    async def _open_soonest(self, server: ServerPaths, opener: Open, token: bytes) -> _Opened:
        """A slow handshake is not given up, because the server may only be busy."""
        if len(server.hosts) < 2 and len(server.states) < 2:
            return await self._open_any(server, opener, token, [])
        used: list[PathState | None] = []
        opened: list[_Opened] = []
        errors: list[ShoalError | UserError] = []

        async def hedge() -> None:
            await trio.sleep(_HANDSHAKE_S)
            while not used:  # noqa: ASYNC110 - the dial has a timeout, and tries all paths itself
                await trio.sleep(_HANDSHAKE_S)
            if not set(server.states) <= set(used):
                with suppress(ShoalError, UserError):  # the first attempt has its own error
                    opened.append(await self._open_any(server, opener, token, [None, *used]))
                    nursery.cancel_scope.cancel()

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(hedge)
                try:
                    opened.append(await self._open_any(server, opener, token, used))
                except (ShoalError, UserError) as error:
                    errors.append(error)
                nursery.cancel_scope.cancel()
            if not opened:
                raise errors[0]
            return opened.pop(0)
        finally:
            for _, link, _ in opened:
                link.close()

    async def _open_any(self, server: ServerPaths, opener: Open, token: bytes, used: list[PathState | None]) -> _Opened:
        """An address may lead to another machine from here, so a failed handshake rules out only its path.
        ``used``: as in :meth:`_race`."""
        first: ShoalError | None = None
        while True:
            count = len(used)
            try:
                return *await opener(server.address, partial(self._race, server, used), token), used[-1]
            except (PeerUnreachable, NotAllowed) as error:
                # A server that has moved is away, until the caller has its new address. A refusal would be final.
                is_away = isinstance(error, WrongName) and server.hosts != (server.first,)
                first = first or (PeerUnreachable(str(error)) if is_away else error)
                if len(used) == count or (state := used[-1]) is None:
                    raise first from first.__cause__
                state.was_overtaken = True
                if is_away and state.path.host != server.first:
                    with suppress(PeerUnreachable, NotAllowed):  # the first error says more
                        return *await _open_moved(server, state, opener, token), state

    async def _race(self, server: ServerPaths, used: list[PathState | None]) -> Link:
        """The link of the first path that connects, which is added to ``used``. Those in it are left out."""
        links: list[Link] = []
        errors: list[ShoalError | UserError] = []
        tried = set(used)

        async def attempt(state: PathState | None, failed: trio.Event) -> None:
            try:
                links.append(await server.dial(state))
            except (ShoalError, UserError) as error:
                errors.append(error)
                failed.set()
                return
            if len(links) == 1:
                used.append(state)
                nursery.cancel_scope.cancel()

        async def start_all() -> None:
            routed = () if server.is_confined else (None,)
            for state in [one for one in (*server.by_promise(), *routed) if one not in tried]:
                tried.add(state)
                nursery.start_soon(attempt, state, failed := trio.Event())
                with trio.move_on_after(_HEAD_START_S):
                    await failed.wait()
                if state is not None:
                    state.was_overtaken = True

        if not server.states and (server.hosts != (server.first,) or self._carriers.ports):
            await server.plan()
        try:
            async with trio.open_nursery() as nursery:
                await start_all()
                if not any(map(_is_final, errors)) and trio.current_time() >= server.asked_at + _ASK_S:
                    server.hosts = await self._ask_nodes(server.first) or server.hosts
                    await server.plan()
                    server.asked_at = trio.current_time()
                await start_all()
            if not links:
                raise errors[0] if errors else PeerUnreachable(f"{server.address}: no path is left to try")
            return links.pop(0)
        finally:
            for link in links:
                link.close()

    async def _ask_nodes(self, first: str) -> Hosts:
        """Ask the connected metadata nodes for further addresses of a machine.

        The result is empty if none knows any.
        """
        found: Hosts = ()

        async def ask(connection: Connection) -> None:
            nonlocal found
            with suppress(ShoalError):  # the dial has its own error
                if hosts := (await connection.call(FIND_HOSTS, FindHosts(first))).body.hosts:
                    found = hosts
                    nursery.cancel_scope.cancel()

        with trio.move_on_after(_ASK_S):
            async with trio.open_nursery() as nursery:
                for connection in self._nodes.values():
                    nursery.start_soon(ask, connection)
        return found

    async def _learn(
        self, server: ServerPaths, connection: Connection, link: Link, state: PathState | None
    ) -> PathState | None:
        """Take the addresses in the server's hello. Returns the path of the connection. Raises ShoalError."""
        peer, sock = connection.peer, socket_of(link)
        if server.moved_to and state is not None and peer.role != "mds":
            raise PeerUnreachable(f"{link.name}: this is no longer the server of {server.address}")
        if sock is None:
            return None
        try:
            local, ip = sock.getsockname()[0], sock.getpeername()[0]
        except OSError as error:
            raise PeerUnreachable(f"{link.name}: {error.strerror}") from error
        hosts = peer.hosts or (server.first if state is None else state.path.host,)
        if state is None:
            server.ips[server.first], server.moved_to = ip, ""
        if state is None or hosts != server.hosts:
            server.hosts = hosts
            await server.plan()
        if peer.role == "mds" and hosts != self._carriers.known.of(server.first):
            self._carriers.known.by_first[server.first] = hosts
            self._nursery.start_soon(self._save, server.first)
        # A metadata node has thousands of clients, which send it little. A command ends soon.
        is_busy = self._role in SERVER_ROLES or (self._role, peer.role) == ("client", "chunkserver")
        server.reports_paths = bool(server.states) and not server.is_here
        server.keeps_all_connected = is_busy and server.reports_paths
        self._enlist(server, peer.takes_paths)
        if state in server.states:
            return state
        same = [one for one in server.states if one.path.ip == ip]
        return min(same, key=lambda one: one.path.local != local, default=None)

    async def _save(self, first: str) -> None:
        known = self._carriers.known
        try:
            if known.save is not None:
                async with self._saving:
                    await trio.to_thread.run_sync(known.save, {first: known.of(first)})
        except (OSError, UserError) as error:
            log.warning("cannot save the addresses of %s, so the next process needs that one: %s", first, error)

    # --- watching ----------------------------------------------------------------------------------------------------
    def _enlist(self, server: ServerPaths, takes_paths: bool) -> None:
        if not takes_paths or len(server.states) < 2:
            if self.several.pop(server.address, None):
                self._changed()
            return
        self.several[server.address] = server
        if not self._is_watching:
            self._is_watching = True
            self._nursery.start_soon(self._watch)

    async def _watch(self) -> Never:
        looks = itertools.count(1)
        while True:
            await trio.sleep(_LOOK_S)
            look = next(looks)
            for server in [*self.several.values()]:
                self._follow_traffic(server)
                self._look_at(server)
                if look % _LOOKS_PER_REPORT == 0:
                    for state in server.states:
                        state.count_work(_LOOKS_PER_REPORT * _LOOK_S)
                    server.report()
                if look % _LOOKS_PER_PLAN == 0 and server.connected():
                    self._nursery.start_soon(server.plan)

    def _is_idle(self, server: ServerPaths) -> bool:
        used_at = max((state.used_at for state in server.states), default=-inf)
        return self._role not in SERVER_ROLES and trio.current_time() > used_at + IDLE_S

    def _follow_traffic(self, server: ServerPaths) -> None:
        now = trio.current_time()
        for state in server.states:
            state.look(now)
            server.pad_if_waiting(state, now)
            if server.is_count_due(state, now):
                state.counted_at = inf
                self._nursery.start_soon(server.count_losses, state)
        for state in server.states if self._further and self._is_idle(server) else ():
            for connection in self._further.intersection(state.connections()):
                connection.close("idle")

    def _look_at(self, server: ServerPaths) -> None:
        """A server that is gone is dialled only by calls."""
        now, wants_all = trio.current_time(), server.keeps_all_connected and not self._is_idle(server)
        for state in server.states if server.address in self.several else ():
            if state.is_checked:
                continue
            is_due = now >= state.retry_at and (wants_all or state.failure) and state.connection is None
            if state.is_silent() or (state.was_stalled and not state.failure and now >= state.probed_at + RETRY_S):
                state.is_checked = True
                self._nursery.start_soon(_check, server, state)
            elif is_due and (now < max(server.reached_at, state.used_at) + RETRY_S or server.connected()):
                state.is_checked = True
                self._nursery.start_soon(self._take_up, server, state, wants_all)

    async def _take_up(self, server: ServerPaths, state: PathState, connects: bool) -> None:
        try:
            state.retry_at = trio.current_time() + RETRY_S
            if state.failure and not await server.has_recovered(state):
                return
            if not connects:
                server.note_up(state)
                return
            connection, link = await self.connect(server.address, self._open, state)
        except (ShoalError, UserError) as error:
            is_of_path = state.connection is None and NO_ROOM not in str(error)
            if is_of_path and any(not one.is_silent() for one in server.connected()):
                server.note_down(state, str(error))
            return
        finally:
            state.is_checked = False
        if isinstance(link, Dialled) and link.has_lost_verbs:
            self._nursery.start_soon(_try_verbs_later, connection)
        self._further.add(connection)
        try:
            await connection.run()
        finally:
            self._further.remove(connection)


async def _check(server: ServerPaths, state: PathState) -> None:
    try:
        await server.check(state)
    finally:
        state.is_checked = False


async def _open_moved(server: ServerPaths, state: PathState, opener: Open, token: bytes) -> tuple[Connection, Link]:
    """A further address may have become the first, with a new certificate. Only a metadata node is followed there: the
    cluster map says where a chunkserver is."""
    connection, link = await opener(server.address, partial(server.dial, state, state.path.host), token)
    if connection.peer.role != "mds":
        link.close()
        raise NotAllowed(f"{link.name}: no metadata node")
    server.moved_to = state.path.host
    return connection, link


def _is_final(error: ShoalError | UserError) -> bool:
    """Whether another path would make no difference."""
    return isinstance(error, UserError) or isinstance(error.__cause__, ConnectionRefusedError)


async def _try_verbs_later(connection: Connection) -> None:
    await trio.sleep(RDMA_REST_MS / 1000)
    connection.close("trying verbs again")  # its calls are repeated on another path
