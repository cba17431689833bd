"""The part of `shoal doctor` that probes each path to each server. A server's only path is shown if it is faulty."""

import pathlib
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Final

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.limits import DIAL_TIMEOUT_MS
from shoalfs.cli.reports.host_checks import Line, Mark, metadata_nodes
from shoalfs.cli.reports.ports import CAUSES
from shoalfs.host.connection import LEADER_TIMEOUT_MS, carriers_of, own_name
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages import CLIENT, GET_MAP, GetMap, TargetState
from shoalfs.process.config import Config
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.local_ports import device_to_bind, is_chosen, local_ports
from shoalfs.transport.carriers.packet_probe import LOSSY_PACKETS, PacketProbe
from shoalfs.transport.rpc.client_pool import Network, open_network
from shoalfs.transport.rpc.path_state import PathState
from shoalfs.transport.rpc.server_paths import ServerPaths
from shoalfs.transport.wire.session import Hello

_AT_ONCE: Final = 32  # servers
_NEIGHBOUR_COUNTS: Final = {"ipv4": "/proc/net/stat/arp_cache", "ipv6": "/proc/net/stat/ndisc_cache"}


def examine(config: Config) -> Iterator[Line]:
    """Probe each path to each server, and yield the findings.

    Yields nothing if the certificates or the metadata nodes are at fault, which other checks report.
    """
    if not (nodes := [node for node in metadata_nodes(config) if node.startswith("tcp:")]):
        return
    try:
        carriers = carriers_of(config)
    except UserError:
        return
    for choice in config.net.ports:
        if not any(is_chosen(port, [choice]) for port in local_ports()):
            yield Line(Mark.NOTE, "path", f"net.ports: {choice!r} matches no port with an address", "ip address")
    yield from neighbour_tables()
    checks = _Checks()
    trio.run(checks.run, carriers, nodes, config.cluster.id_bytes)
    yield from sorted(checks.lines, key=lambda line: line.text)
    ips = [ip for ip in (*checks.local_ips, *config.net.more_addresses) if ":" not in ip]
    for device in sorted({device_to_bind(ip, local_ports()) for ip in ips} - {""}):
        if _setting(device, "rp_filter") == 1 or not (_setting(device, "arp_ignore") or _setting(device, "arp_filter")):
            text = f"{device} shares its subnet with another port, and Linux may receive everything on one of them"
            settings = (f"net.ipv4.conf.all.{one}" for one in ("arp_ignore=1", "arp_announce=2", "rp_filter=2"))
            yield Line(Mark.NOTE, "path", text, f"sysctl {' '.join(settings)}")


def neighbour_tables() -> Iterator[Line]:
    """Report a table of network neighbours that has been full.

    Linux drops the packets to a further neighbour while its table is full. A container does not see the counts.
    """
    for family, name in _NEIGHBOUR_COUNTS.items():
        with suppress(OSError, ValueError):
            titles, *rows = map(str.split, pathlib.Path(name).read_text().splitlines())
            if any(int(row[titles.index("table_fulls")], 16) for row in rows):
                text = f"the kernel's table of {family} neighbours has been full since the machine started"
                yield Line(Mark.NOTE, "path", text, f"sysctl net.{family}.neigh.default.gc_thresh3=32768")


def _setting(device: str, name: str) -> int:
    """The higher of the device's own value and that for all counts; 0 if a container hides them."""
    files = [pathlib.Path("/proc/sys/net/ipv4/conf", one, name) for one in ("all", device)]
    return max((int(file.read_text()) for file in files if file.exists()), default=0)


class _Checks:
    def __init__(self) -> None:
        self.lines: list[Line] = []
        self.local_ips: set[str] = set()
        self._reached: list[str] = []
        self._turns = trio.Semaphore(_AT_ONCE)

    async def run(self, carriers: Carriers, nodes: list[str], cluster_id: bytes) -> None:
        async with open_network(carriers, Hello(cluster_id=cluster_id, role=CLIENT, name=own_name())) as network:
            await self._servers(network, dict.fromkeys(nodes, "metadata node"))
            if not self._reached:
                return
            try:
                leader = LeaderFinder(network, self._reached, LEADER_TIMEOUT_MS)
                targets = (await leader.call(GET_MAP, GetMap(wants_groups=False))).body.targets
            except (ShoalError, UserError) as error:
                self.lines.append(Line(Mark.NOTE, "path", f"chunkservers are not checked: {error}", "shoal status"))
                return
            up = [one for one in targets if one.state is TargetState.UP and one.address.startswith("tcp:")]
            await self._servers(network, {one.address: f"chunkserver {one.node}" for one in up})

    async def _servers(self, network: Network, names: dict[str, str]) -> None:
        async with trio.open_nursery() as nursery:
            for address, name in names.items():
                nursery.start_soon(self._server, network, address, name)

    async def _server(self, network: Network, address: str, name: str) -> None:
        async with self._turns, trio.open_nursery() as nursery:
            with suppress(ShoalError, UserError):  # each of its paths reports that
                await network.hello(address)
                self._reached.append(address)
            server = network.router.server(address)
            for state in server.states:
                nursery.start_soon(self._path, server, state, name)
            if not server.states and not server.is_here:
                await self._is_faulty(server, None, f"{name} at {server.first}")

    async def _is_faulty(self, server: ServerPaths, state: PathState | None, what: str) -> bool:
        await server.probe(state, probe := PacketProbe(LOSSY_PACKETS))
        if probe.cause:
            fault, remedy = CAUSES[probe.cause]
            self.lines.append(Line(Mark.WRONG, "path", f"{what}: the path {fault}", remedy))
        return bool(probe.cause)

    async def _path(self, server: ServerPaths, state: PathState, name: str) -> None:
        what, why = f"{name} at {state.path}", f"no connection within {DIAL_TIMEOUT_MS} ms"
        self.local_ips.add(state.path.local)
        if await self._is_faulty(server, state, what):
            return
        try:
            with trio.move_on_after(DIAL_TIMEOUT_MS / 1000), closing(await server.dial(state)) as link:
                await link.handshake()
                info = link.info
                text = f"{what}: over {info.carrier} {info.device}".rstrip() + (info.reason and f": {info.reason}")
                self.lines.append(Line(Mark.NOTE if info.reason else Mark.OK, "path", text))
                return
        except (ShoalError, UserError) as error:
            why = str(error)
        if state.path.local:
            self.lines.append(Line(Mark.WRONG, "path", f"{what}: {why}", "check both ports, their cables and switches"))
        else:
            self.lines.append(Line(Mark.NOTE, "path", f"{what}: {why}", "to use that network, add a port or a route"))
