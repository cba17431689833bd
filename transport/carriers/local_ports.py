"""The network ports of this machine, and the paths from them to an address."""

import ipaddress
import socket
import time
from collections import Counter
from collections.abc import Sequence
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import NamedTuple


class Port(NamedTuple):
    """One address of a network device."""

    device: str
    ip: str
    subnet: ipaddress.IPv4Network | ipaddress.IPv6Network
    has_link: bool = True
    is_enabled: bool = True


class Path(NamedTuple):
    """A pair of ports. ``host``: one of a server's addresses, which resolves to ``ip``. ``local``: the address of this
    machine in the same subnet; empty if a router is between them, or no network at all."""

    host: str
    ip: str
    local: str = ""

    def __str__(self) -> str:
        return f"{self.host} from {self.local}" if self.local else self.host


def local_ports() -> Sequence[Port]:
    """Return this machine's ports, as they were at most a second ago.

    Empty if the kernel does not list them, as in a sandbox without netlink: its routes then choose the port.
    """
    return _ports_at(int(time.monotonic()))


@lru_cache(maxsize=1)
def _ports_at(second: int) -> Sequence[Port]:
    import psutil  # only processes that use TCP pay for loading it

    try:
        addresses, states = psutil.net_if_addrs(), psutil.net_if_stats()
    except OSError:
        return ()
    ports = []
    for label, entries in addresses.items():
        device = label.partition(":")[0]  # a further address may have a label
        flags = states[device].flags.split(",") if device in states else []
        for entry in entries:
            if entry.family not in (socket.AF_INET, socket.AF_INET6) or not entry.netmask:
                continue
            ip = ipaddress.ip_address(entry.address)
            if ip.version == 4 or not ip.is_link_local:
                subnet = ipaddress.ip_network((ip, int(ipaddress.ip_address(entry.netmask)).bit_count()), strict=False)
                ports.append(Port(device, str(ip), subnet, "running" in flags, "up" in flags))
    return tuple(ports)


def port_with(ip: str, ports: Sequence[Port]) -> Port | None:
    return next((port for port in ports if port.ip == ip), None)


def in_subnet_of(ip: str, ports: Sequence[Port]) -> list[Port]:
    """One port of each device in the narrowest subnet that has ``ip``."""
    address = ipaddress.ip_address(ip)
    near = [port for port in ports if address in port.subnet]
    bits = max((port.subnet.prefixlen for port in near), default=0)
    by_device: dict[str, Port] = {}
    for port in near:
        if port.subnet.prefixlen == bits:
            by_device.setdefault(port.device, port)
    return [*by_device.values()]


def device_to_bind(ip: str, ports: Sequence[Port]) -> str:
    """The device with this address, if another one is in its subnet: routes would send all packets through one."""
    port = port_with(ip, ports)
    return port.device if port is not None and len(in_subnet_of(ip, ports)) > 1 else ""


def is_chosen(port: Port, choices: Sequence[str]) -> bool:
    """Whether a port matches one of ``choices``: addresses, subnets, or names of devices with wildcards."""
    for choice in choices:
        try:
            if ipaddress.ip_address(port.ip) in ipaddress.ip_network(choice, strict=False):
                return True
        except ValueError:
            if fnmatchcase(port.device, choice):
                return True
    return False


def paths_to(ips: dict[str, str], ports: Sequence[Port]) -> list[Path]:
    """The paths to a server with these IP addresses, by host; first those that share no port. Each path costs
    connections and a neighbour entry at both ends, so a subnet gets only enough for two through each port."""
    near = {
        host: () if port_with(ip, ports) else tuple(port.ip for port in in_subnet_of(ip, ports) if port.is_enabled)
        for host, ip in ips.items()
    }
    in_subnet, numbers = Counter(near.values()), Counter[tuple[str, ...]]()
    ranked: list[tuple[int, Path]] = []
    for host, here in near.items():
        own = max(1, -(-len(here) // in_subnet[here]))  # local ports for each of the server's
        for at, local in enumerate(here or ("",)):
            if (rank := (at - own * numbers[here]) % max(1, len(here))) < 2 * own:
                ranked.append((rank, Path(host, ips[host], local)))
        numbers[here] += 1
    return [path for _, path in sorted(ranked, key=lambda pair: pair[0])]
