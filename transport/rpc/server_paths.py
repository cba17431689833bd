"""ServerPaths: the paths from this process to one server, and which of them work.

A path is down only if another one answers while it does not. Both signs come from the server's kernel: it acknowledges
packets and accepts connections however busy the server is. If all paths are silent, the timeouts of calls decide.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from math import inf
from typing import Final

import trio

from shoalfs.base.errors import PeerUnreachable, ShoalError, UserError
from shoalfs.base.limits import NETWORK_PATHS_MAX
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.bare_link import socket_of
from shoalfs.transport.carriers.local_ports import local_ports, paths_to, port_with
from shoalfs.transport.carriers.tcp import address_of, host_and_port, ip_of
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.rpc.path_state import PathState, soonest
from shoalfs.transport.wire.link import Link
from shoalfs.transport.wire.link_status import ABANDONED_MAX, REPORT_PATHS, PathReport, ReportPaths

log: Final = logging.getLogger("shoal.transport.paths")

RETRY_S: Final = 2.0  # of a path that is down
_UNLIKELY_RETRY_S: Final = 30.0  # of one that has never worked, and leads to another subnet
_RESOLVE_S: Final = 1.0
# A check counts steps instead of time, so that a process that stands still takes no path for dead.
_STEP_S: Final = 0.05
_STEPS_BEHIND: Final = 10
_STEPS_MAX: Final = 40
_MEASURING_S: Final = 0.5
_COPY_S: Final = 0.05  # half the time between two heartbeats of Raft


class ServerPaths:
    """``states`` is empty if the only path is the one that ``address`` names. ``on_change`` is called when a path has
    come up or gone down."""

    def __init__(self, address: str, carriers: Carriers, on_change: Callable[[], None]) -> None:
        self.address = address
        self.first, self._port = host_and_port(address.removeprefix("tcp:"))
        self.hosts = carriers.known.of(self.first)
        self.ips: dict[str, str] = {}
        self.states: list[PathState] = []
        self.moved_to = ""  # of a metadata node: the host in its certificate, if that is no longer ``first``
        self.keeps_all_connected = self.reports_paths = False
        self.reached_at = self.asked_at = self._copied_at = -inf
        self._answered = trio.lowlevel.ParkingLot()  # is woken when a measured call has ended
        self._carriers = carriers
        self._on_change = on_change
        self._abandoned: deque[bytes] = deque(maxlen=ABANDONED_MAX)
        self._reported: dict[Connection, tuple[PathReport, ...]] = {}

    async def plan(self) -> None:
        """Bring ``states`` up to date with ``hosts`` and this machine's ports. A path stays if its local port has lost
        its address, as many do with their link."""
        working = {state.path.host for state in self.states if not (state.failure or state.was_overtaken)}
        doubted = {state.path.host for state in self.states} - working
        for host in self.hosts:
            if host not in self.ips or host in doubted:
                with trio.move_on_after(_RESOLVE_S), suppress(PeerUnreachable):  # the next plan tries again
                    self.ips[host] = await ip_of(host)
        self.ips = {host: self.ips[host] for host in self.hosts if host in self.ips}
        kept = {state.path: state for state in self.states if self.ips.get(state.path.host) == state.path.ip}
        paths = [*dict.fromkeys((*kept, *paths_to(self.ips, local_ports())))]
        near = {path.host for path in paths if path.local}
        paths = [path for path in paths if path.local or path.host not in near][:NETWORK_PATHS_MAX]
        if [path.host for path in paths] == [self.first]:
            paths = []
        before, self.states = self.states, [kept.get(path) or PathState(path) for path in paths]
        for state in before:
            if state not in self.states:
                self._close(state, "this path is no longer used")
        if before != self.states:
            self._on_change()

    async def dial(self, state: PathState | None, proved: str = "") -> Link:
        """None: as the routes lead. On each path the server proves that it has its first address, or the host
        ``proved``. Raises as :meth:`Carriers.dial`."""
        if state is None:
            return await self._carriers.dial(self.address)
        return await self._carriers.dial_path(address_of(proved or self.moved_to or self.first, self._port), state.path)

    @property
    def is_here(self) -> bool:
        """A server on this machine is reached through no port. Its paths matter only when it loses an address."""
        return any(port_with(ip, local_ports()) for ip in self.ips.values())

    def by_promise(self) -> list[PathState]:
        """The order in which to dial."""
        return sorted(self.states, key=lambda one: (bool(one.failure), one.was_overtaken, one.is_silent()))

    def connected(self) -> list[PathState]:
        return [state for state in self.states if state.connection is not None]

    async def choose(self, size_bytes: int) -> PathState | None:
        """A connected path for a call. While one is being measured the others get no long queue, for a short time:
        that one may turn out as fast."""
        until = trio.current_time() + _MEASURING_S
        while paths := self.connected():
            best = soonest(paths, size_bytes, now := trio.current_time())
            has_room = not size_bytes or sum(best.gauge.owed) < best.gauge.window_bytes(size_bytes, 1)
            if has_room or now >= until or not any(one.is_being_measured for one in paths):
                return best
            with trio.move_on_at(until):
                await self._answered.park()
        return None

    @contextmanager
    def measuring(self, state: PathState, size_bytes: int) -> Iterator[None]:
        """Around a call that moves so many bytes; 0: it does not count."""
        if size_bytes:
            state.gauge.begin(size_bytes, trio.current_time())
        is_done = False
        try:
            yield
            is_done = True
        finally:
            if size_bytes:
                state.gauge.end(size_bytes, trio.current_time(), is_stored=is_done)
                self._answered.unpark_all()

    def for_copies(self, used: Connection | None) -> list[Connection]:
        """The connections on other paths than that of ``used``, if a copy of a notification is due."""
        if (now := trio.current_time()) < self._copied_at + _COPY_S and used is not None:
            return []
        self._copied_at = now
        others = [state.connection for state in self.states if used not in state.connections()]
        return [one for one in others if one is not None and not one.queued_bytes]

    # --- up and down -------------------------------------------------------------------------------------------------
    def note_up(self, state: PathState) -> None:
        is_news = bool(state.failure) or not state.has_worked
        if state.failure:
            log.info("%s: the path to %s works", self.address, state.path)
        state.failure, state.has_worked, state.was_overtaken = "", True, False
        self.reached_at = state.heard_at = trio.current_time()
        if is_news:
            self._on_change()

    def note_down(self, state: PathState, why: str) -> None:
        state.retry_at = trio.current_time() + (RETRY_S if state.has_worked or state.path.local else _UNLIKELY_RETRY_S)
        if not state.failure:
            level = logging.WARNING if state.has_worked else logging.INFO
            log.log(level, "%s: the path to %s is down, using the others: %s", self.address, state.path, why)
            self._close(state, why)
            self._on_change()

    def _close(self, state: PathState, why: str) -> None:
        state.failure = why
        self._abandoned += state.tokens
        state.tokens.clear()
        for connection in state.connections():
            connection.close(why)
        self.report()  # before the repeated calls, which need the memory that the server holds for the lost ones

    async def is_reachable(self, state: PathState) -> bool:
        """The caller limits the time. After a change of addresses or routes a new connection may leave from another
        address, and then says nothing about those that the path has."""
        try:
            with closing(await self.dial(state)) as link:
                return (sock := socket_of(link)) is not None and state.leaves_from(sock.getsockname()[0])
        except (ShoalError, UserError):
            return False

    async def check(self, silent: PathState) -> None:
        """Probe all paths, and give up the silent one if it is far behind another."""
        reached: dict[PathState, int] = {}  # in which step
        step, read_bytes = 0, silent.read_so_far().size_bytes

        async def probe(state: PathState) -> None:
            if await self.is_reachable(state):
                reached[state] = step

        async with trio.open_nursery() as nursery:
            for state in self.states:
                nursery.start_soon(probe, state)
            for step in range(_STEPS_MAX):
                await trio.sleep(_STEP_S)
                if silent in reached or silent.read_so_far().size_bytes != read_bytes:
                    silent.heard_at = trio.current_time()
                if not silent.is_silent():
                    break
                if step == _STEPS_BEHIND // 2:
                    nursery.start_soon(probe, silent)  # TCP repeats a lost packet only after a second
                if reached and step >= _STEPS_BEHIND + 2 * min(reached.values()):
                    self.reached_at = trio.current_time()
                    self.note_down(silent, "no packet comes back")
                    break
            nursery.cancel_scope.cancel()

    def report(self) -> None:
        """Send the server what has changed, for operators; and which connections it need not wait for."""
        paths = tuple(self._report_of(one) for one in self.states if one.has_worked or (one.failure and one.path.local))
        paths = paths if self.reports_paths else ()
        before = self._reported
        self._reported = {one: paths for state in self.states if (one := state.connection) is not None}
        for connection in self._reported:
            if self._abandoned or before.get(connection) != paths:
                with suppress(PeerUnreachable):  # the next connection gets it
                    connection.notify_now(REPORT_PATHS, ReportPaths(paths, tuple(self._abandoned)))
        if any(not state.is_silent() for state in self.connected()):
            self._abandoned.clear()

    def _report_of(self, state: PathState) -> PathReport:
        host, _, local = state.path
        if not state.failure:
            is_measured = any(work.seconds > _MEASURING_S for work in state.lately)
            return PathReport(host, local, slower=state.slower_than(self.states), is_measured=is_measured)
        port = port_with(local, local_ports())
        return PathReport(host, local, is_down=True, lacks_link=bool(local) and not (port and port.has_link))
