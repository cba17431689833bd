"""The addresses at which other machines reach this one, and whether its ports are free."""

import errno
import ipaddress
import socket
from collections.abc import Sequence

from shoalfs.base.errors import UserError
from shoalfs.base.host_names import check_address
from shoalfs.base.limits import ADDRESSES_MAX
from shoalfs.cli.reports.this_machine import ThisMachine
from shoalfs.transport.carriers.local_ports import local_ports


def checked(given: Sequence[str]) -> tuple[str, ...]:
    """Check a machine's addresses, and return each in its one spelling. Raises ValueError."""
    hosts = tuple(map(check_address, given))
    if len(hosts) > ADDRESSES_MAX:
        raise ValueError(f"address: a machine has at most {ADDRESSES_MAX}: leave some out")
    ips = [resolved(host) for host in hosts] if hosts[1:] else []
    if twice := [ip for ip in ips if ips.count(ip) > 1]:
        raise ValueError(f"address {twice[0]} is given twice: name each port once")
    return hosts


def resolved(host: str) -> str:
    """The IP address at which a server would listen. An unknown name stays as it is, for :func:`check_free`."""
    try:
        return str(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)[0][4][0])
    except OSError:
        return host


def choose(given: str | None, node: str | None) -> str:
    """Choose this machine's address: ``given``, else the one that reaches the metadata ``node``, else its only one.

    Raises UserError.
    """
    if given is not None:
        return given
    found = _of_devices() if node is None else ThisMachine().local_ips(node)
    if len(found) != 1:
        has = f"has several addresses ({', '.join(found)})" if found else "has no address in the cluster's network"
        raise UserError(f"this machine {has}: give those at which others reach it with --address")
    return found[0]


def check_free(host: str, port: int) -> None:
    """Raise UserError unless a server of this machine can listen there."""
    try:
        family, kind, _, _, place = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        if host not in (place[0], "localhost") and ipaddress.ip_address(place[0]).is_loopback:
            raise UserError(
                f"{host} is {place[0]} on this machine, which other machines cannot reach: correct /etc/hosts, or "
                "give an IP address with --address"
            )
        with socket.socket(family, kind) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(place)
    except OSError as error:
        if error.errno in (errno.EADDRINUSE, errno.EACCES):
            raise UserError(
                f"port {port} of {host}: {error.strerror}: stop the program that uses it, or choose another with --port"
            ) from error
        raise UserError(f"{host}: {error.strerror}: give an address of this machine with --address") from error


def _of_devices() -> list[str]:
    """The first IPv4 address of each network device that has one, without loopback."""
    first = {port.device: port.ip for port in reversed(local_ports()) if port.subnet.version == 4}
    return sorted(address for address in first.values() if not address.startswith("127."))
