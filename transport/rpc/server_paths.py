"""ServerPaths: the paths from this process to one server, and which of them work.

A path is down only if another one carries data while it does not, or loses packets. These signs come from the server's
kernel: it acknowledges packets and accepts connections however busy the server is. If all paths fail alike, the
timeouts of calls decide.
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
from shoalfs.transport.carriers.local_ports import Path, device_to_bind, is_chosen, local_ports, paths_to, port_with
from shoalfs.transport.carriers.packet_probe import LOSSY_PACKETS, PacketProbe
from shoalfs.transport.carriers.tcp import address_of, host_and_port, ip_of
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.rpc.path_state import PathState, ReadOn, soonest
from shoalfs.transport.wire.link import Link
from shoalfs.transport.wire.link_status import (
    ABANDONED_MAX,
    DROPS_LARGE,
    LOSES_PACKETS,
    REPORT_PATHS,
    SHARES_SUBNET,
    PathReport,
    ReportPaths,
)

log: Final = logging.getLogger("shoal.transport.paths")

RETRY_S: Final = 2.0  # of a path that is down
_UNLIKELY_RETRY_S: Final = 30.0  # of one that has never worked, and leads to another subnet
_FAULTY_RETRY_S_MAX: Final = 16.0  # of one that connects: each probe costs its server some work
_COUNT_PAUSE_S_MAX: Final = 120.0  # between two counts of losses that find none
PROBE_S: Final = 4.5  # less than a server waits for a handshake
_PAD_AFTER_S: Final = 0.15
_PAD_PAUSE_S: Final = 2.0
_WHY: Final = {
    "": "no packet comes back",
    DROPS_LARGE: "small packets pass, but large ones do not",
    LOSES_PACKETS: "it loses packets",
}
_RESOLVE_S: Final = 1.0
# A check counts steps instead of time, so that a process that stands still takes no path for dead.
_STEP_S: Final = 0.05
_STEPS_BEHIND: Final = 10
_STEPS_MAX: Final = 40
_MEASURING_S: Final = 0.5
_COPY_S: Final = 0.05  # half the time between two heartbeats of Raft


class ServerPaths:
    """The paths from this process to one server, and which of them work.

    ``states`` is empty if the only path is the one that ``address`` names. ``on_change`` is called when a path has come
    up or gone down.
    """

    def __init__(self, address: str, carriers: Carriers, on_change: Callable[[], None], read_on: ReadOn) -> None:
        self.address = address
        self.first, self._port = host_and_port(address.removeprefix("tcp:"))
        self.hosts = carriers.known.of(self.first)
        self.ips: dict[str, str] = {}
        self.states: list[PathState] = []
        self.moved_to = ""  # of a metadata node: the host in its certificate, if that is no longer ``first``
        self.keeps_all_connected = self.reports_paths = False
        self.reached_at = self.asked_at = self._copied_at = -inf
        self.is_confined = False  # to the ports of net.ports, because some are in its subnets
        self._answered = trio.lowlevel.ParkingLot()  # is woken when a measured call has ended
        self._carriers = carriers
        self._on_change = on_change
        self._read_on = read_on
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
        paths = self._candidates([*kept])
        near = {path.host for path in paths if path.local}
        paths = [path for path in paths if path.local or path.host not in near][:NETWORK_PATHS_MAX]
        if [path.host for path in paths] == [self.first] and not self.is_confined:
            paths = []
        before, self.states = self.states, [kept.get(path) or PathState(path, self._read_on) for path in paths]
        for state in before:
            if state not in self.states:
                self._close(state, "this path is no longer used")
        if before != self.states:
            self._on_change()

    def _candidates(self, known: list[Path]) -> list[Path]:
        ports = [port for port in local_ports() if is_chosen(port, self._carriers.ports)]
        chosen = [path for path in paths_to(self.ips, ports) if path.local] if ports and not self.is_here else []
        chosen = [*(known if self.is_confined else ()), *chosen]
        self.is_confined = bool(chosen)
        return [*dict.fromkeys(chosen or (*known, *paths_to(self.ips, local_ports())))]

    async def dial(self, state: PathState | None, proved: str = "") -> Link:
        """Connect over one path or, if ``state`` is None, as the routes lead.

        On each path the server proves that it has its first address, or the host ``proved``. Raises as
        :meth:`Carriers.dial`.
        """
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
        state.used_at = trio.current_time()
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
            state.cause, state.probes = "", 0
        state.failure, state.has_worked, state.was_overtaken = "", True, False
        self.reached_at = state.heard_at = trio.current_time()
        if is_news:
            self._on_change()

    def note_down(self, state: PathState, why: str, cause: str = "") -> None:
        state.retry_at = trio.current_time() + (RETRY_S if state.has_worked or state.path.local else _UNLIKELY_RETRY_S)
        if not state.failure:
            level = logging.WARNING if state.has_worked else logging.INFO
            log.log(level, "%s: the path to %s is down, using the others: %s", self.address, state.path, why)
            state.cause, state.probes = cause, 0
            self._close(state, why)
            self._on_change()

    def _close(self, state: PathState, why: str) -> None:
        state.failure = why
        self._abandoned += state.tokens
        state.tokens.clear()
        for connection in state.connections():
            connection.close(why)
        self.report()  # before the repeated calls, which need the memory that the server holds for the lost ones

    async def probe(self, state: PathState | None, probe: PacketProbe) -> None:
        """Probe a path over a new connection.

        After a change of addresses or routes a new connection may leave from another address, and then says nothing
        about those that the path has.
        """
        with (
            trio.move_on_after(RETRY_S) as scope,
            suppress(ShoalError, UserError),
            closing(await self.dial(state)) as link,
        ):
            if (sock := socket_of(link)) and (state is None or state.leaves_from(sock.getsockname()[0])):
                scope.deadline = trio.current_time() + PROBE_S
                await probe.run(sock, has_tls=self._carriers.has_tls)

    async def has_recovered(self, state: PathState) -> bool:
        """Probe a path that is down. One that has lost packets must lose none now."""
        await self.probe(state, probe := PacketProbe(1 if state.cause else 0))
        if state.failure and not (probe.passes_large and not probe.losses):
            if probe.cause:
                state.retry_at = trio.current_time() + _doubled_s(state.probes, _FAULTY_RETRY_S_MAX)
                state.probes += 1
            elif not (state.has_worked or state.path.local):
                state.retry_at = trio.current_time() + _UNLIKELY_RETRY_S
            state.cause = probe.cause
            return False
        return True

    async def check(self, suspect: PathState) -> None:
        """Probe all paths, and give up the one that is silent or stalled if it is far behind another."""
        reached: dict[PathState, int] = {}  # in which step
        step, read_bytes, own = 0, suspect.read_so_far().size_bytes, PacketProbe()

        async def probe(state: PathState) -> None:
            await self.probe(state, found := own if state is suspect else PacketProbe())
            if found.passes_large:
                reached[state] = step

        async with trio.open_nursery() as nursery:
            for state in self.states:
                nursery.start_soon(probe, state)
            for step in range(_STEPS_MAX):
                await trio.sleep(_STEP_S)
                if suspect in reached or suspect.read_so_far().size_bytes != read_bytes:
                    suspect.heard_at = trio.current_time()
                if suspect in reached or not (suspect.is_silent() or suspect.is_stalled()):
                    break
                if step == _STEPS_BEHIND // 2:
                    nursery.start_soon(probe, suspect)  # TCP repeats a lost packet only after a second
                if reached and step >= _STEPS_BEHIND + 2 * min(reached.values()):
                    self.reached_at = trio.current_time()
                    self.note_down(suspect, _WHY[own.cause], own.cause)
                    break
            nursery.cancel_scope.cancel()
        suspect.probed_at = trio.current_time()

    def is_count_due(self, state: PathState, now_s: float) -> bool:
        if state.failure or now_s < state.counted_at + _doubled_s(state.probes, _COUNT_PAUSE_S_MAX):
            return False
        if now_s > state.counted_at + 2 * _COUNT_PAUSE_S_MAX:
            state.probes = 0
        return state.was_stalled or state.may_lose_packets(self.states)

    async def count_losses(self, suspect: PathState) -> None:
        """Give it up if it loses packets, and another path loses none."""
        await self.probe(suspect, probe := PacketProbe(LOSSY_PACKETS))
        suspect.probes += 1
        for other in self.by_promise() if probe.cause == LOSES_PACKETS else ():
            if other is not suspect and not (other.failure or suspect.failure):
                await self.probe(other, control := PacketProbe(1))
                if control.passes_large and not (control.losses or other.failure):
                    self.reached_at = trio.current_time()
                    self.note_down(suspect, _WHY[LOSES_PACKETS], LOSES_PACKETS)
        suspect.counted_at = trio.current_time()

    def pad_if_waiting(self, state: PathState, now_s: float) -> None:
        """A client cannot see that large replies are dropped. So it sends a large packet, which stalls likewise."""
        if now_s < max(state.waits_since + _PAD_AFTER_S, state.padded_at + _PAD_PAUSE_S):
            return
        if (connection := state.connection) is not None and not connection.queued_bytes:
            state.padded_at = now_s
            report = ReportPaths(self._reported.get(connection, ()), (), bytes(state.packet_bytes))
            with suppress(PeerUnreachable):  # its calls get that error
                connection.notify_now(REPORT_PATHS, report)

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
            state.is_slow = bool(slower := state.slower_than(self.states))
            return PathReport(host, local, slower=slower, is_measured=is_measured)
        port = port_with(local, local_ports())
        lacks_link = bool(local) and not (port and port.has_link)
        is_unproven = not any(one.has_worked for one in self.states if one.path.local == local)
        cause = state.cause or (SHARES_SUBNET if is_unproven and device_to_bind(local, local_ports()) else "")
        return PathReport(host, local, is_down=True, lacks_link=lacks_link, cause=cause)


def _doubled_s(times: int, most_s: float) -> float:
    return min(RETRY_S * (1 << min(times, 16)), most_s)
