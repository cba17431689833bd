"""The address at which other machines reach this one, and whether its ports are free."""

import errno
import fcntl
import ipaddress
import socket
import struct
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.cli.reports.this_machine import ThisMachine
from shoalfs.mds.messages.roster import check_address

_SIOCGIFADDR: Final = 0x8915  # netdevice(7)
_IFREQ: Final = struct.Struct("16s4x4s16x")  # the device's name, and the address in a sockaddr_in


def choose(given: str | None, node: str | None) -> str:
    """``given``, else the address from which this machine reaches the metadata ``node``, else its only one. Raises
    UserError."""
    if given is not None:
        try:
            return check_address(given)
        except ValueError as error:
            raise UserError(f"--{error}") from error
    found = _of_devices() if node is None else ThisMachine().local_ips(node)
    if len(found) != 1:
        has = f"has several addresses ({', '.join(found)})" if found else "has no address in the cluster's network"
        raise UserError(f"this machine {has}: give the one at which others reach it with --address")
    return found[0]


def check_free(host: str, port: int) -> None:
    """Raises UserError unless a server of this machine can listen there."""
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
    found = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for _, name in socket.if_nameindex():
            try:
                answer = fcntl.ioctl(sock, _SIOCGIFADDR, _IFREQ.pack(name.encode(), b""))
            except OSError:  # it has none
                continue
            found.append(socket.inet_ntoa(_IFREQ.unpack(answer)[1]))
    return [address for address in found if not address.startswith("127.")]
