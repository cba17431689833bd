"""PortReports: what the peers of a server report about their paths to it, and which ports that points to."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Final
from weakref import WeakKeyDictionary

from shoalfs.base.certificate import SERVER_ROLES
from shoalfs.base.method import Nothing
from shoalfs.base.metrics.families import Family, gauge
from shoalfs.transport.carriers.known_hosts import Hosts
from shoalfs.transport.carriers.local_ports import local_ports, port_with
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.wire.link_status import (
    FIND_HOSTS,
    PORTS,
    REPORT_PATHS,
    FindHosts,
    FoundHosts,
    PathReport,
    Ports,
    PortTrouble,
    ReportPaths,
)

_TROUBLES_MAX: Final = 64
_NAME_CHARS_MAX: Final = 100


class PortReports:
    """Adds its methods to ``service``. ``ips``: this server's IP addresses by host; empty if it has only one."""

    def __init__(self, service: Service, ips: dict[str, str]) -> None:
        self._service = service
        self._ips = ips
        self._reports = WeakKeyDictionary[Connection, tuple[PathReport, ...]]()
        self._seen = {port.ip for port in local_ports()} if ips else set()  # behind NAT an address is on no device
        service.add(REPORT_PATHS, self._take_report)
        service.add(FIND_HOSTS, self._find_hosts)
        service.add(PORTS, self._ports)

    async def _take_report(self, call: Call, request: ReportPaths, payload: memoryview) -> Nothing:
        """An abandoned connection would hold its memory and its recalls until TCP gives up."""
        self._reports[call.connection] = request.paths
        for connection in filter(None, map(self._service.by_token.get, request.abandoned)):
            connection.close("its path is down")
        return Nothing()

    async def _find_hosts(self, call: Call, request: FindHosts, payload: memoryview) -> FoundHosts:
        servers = (one.peer for one in self._service.accepted if one.peer.role in SERVER_ROLES)
        return FoundHosts(next((peer.hosts for peer in servers if peer.hosts[:1] == (request.first,)), ()))

    async def _ports(self, call: Call, request: Nothing, payload: memoryview) -> Ports:
        return Ports(tuple(self._ips), self._troubles(), self._service.limit.refused)

    def _troubles(self) -> tuple[PortTrouble, ...]:
        unlinked = [host for host, ip in self._ips.items() if self._lacks_link(ip)]
        reports = {
            (connection.peer.name[:_NAME_CHARS_MAX], path)
            for connection, paths in self._reports.items()
            if not connection.ended
            for path in paths
        }
        return tuple(troubles(tuple(self._ips), unlinked, reports)[:_TROUBLES_MAX])

    def _lacks_link(self, ip: str) -> bool:
        port = port_with(ip, local_ports())
        return ip in self._seen if port is None else not port.has_link

    def metrics(self, address: str) -> Iterator[Family]:
        """Yield the metric of ports that are down or slow. ``address`` names the port of a server that has only one."""
        values = {(host, state): 0 for host in self._ips or [address] for state in ("down", "slow")}
        values |= {(one.port or one.peer, one.state): 1 for one in self._troubles()}
        text = "1 if a network port of this server, or of one of its peers, is down or slow."
        yield gauge("port_trouble", text, values, "port", "state")


def troubles(hosts: Hosts, unlinked: Collection[str], reports: Iterable[tuple[str, PathReport]]) -> list[PortTrouble]:
    """A port without a link explains all paths through it. Otherwise the server's port is at fault if no path to it
    is well, and the peer's if one is. ``reports``: each with the name of its peer. The server's ports come first."""
    found = {host: PortTrouble(host, "down") for host in unlinked}
    by_host: defaultdict[str, list[tuple[str, PathReport]]] = defaultdict(list)
    for peer, path in sorted(reports, key=lambda one: (one[0], one[1].host, one[1].local)):
        if path.lacks_link:
            found[path.local] = PortTrouble(path.local, "down", peer)
        elif path.host not in unlinked:
            by_host[path.host].append((peer, path))
    for host, paths in by_host.items():
        is_reached = any(not path.is_down for _, path in paths)
        is_fast = any(path.is_measured and not path.slower for _, path in paths)
        for peer, path in paths:
            if not (path.is_down or path.slower):
                continue
            state = "down" if path.is_down else "slow"
            if host in hosts and not (is_reached if path.is_down else is_fast):
                found.setdefault(host, PortTrouble(host, state, "", path.local or peer, path.slower, path.cause))
            else:
                found.setdefault(
                    path.local or peer, PortTrouble(path.local, state, peer, host, path.slower, path.cause)
                )
    return sorted(found.values(), key=lambda one: (one.peer, one.port))
