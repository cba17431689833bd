"""Finds the port and the partition for an address, with what Linux shows of RDMA devices and IP over InfiniBand."""

import socket
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import psutil

from shoalfs.transport.rdma.port_table import (
    DevicePort,
    Fabric,
    Ipoib,
    NoVerbs,
    Port,
    choose_port,
    gid_of,
    partition_index,
)

CLASSES: Final = Path("/sys/class")
_ARPHRD_INFINIBAND: Final = "32"


def kernel_devices(classes: Path = CLASSES) -> list[str]:
    """The RDMA devices that the kernel has, also those for which the library has no driver."""
    return sorted(path.name for path in classes.glob("infiniband/*"))


def find_port(table: Sequence[DevicePort], local_ip: str, fabric: Fabric, classes: Path = CLASSES) -> Port:
    """As :func:`choose_port`, with the partition. Raises NoVerbs."""
    if not table and (unknown := kernel_devices(classes)):
        raise NoVerbs(f"no RDMA device here that libibverbs can use; the kernel has {', '.join(unknown)}")
    if not any(port.infiniband for port in table):
        return choose_port(table, local_ip, fabric.device)
    ipoib = _ipoib(classes / "net" / name) if (name := interface_of(local_ip)) else None
    rated = [replace(port, gbit_per_s=_rate(_place(classes, port))) for port in table]
    port = choose_port(rated, local_ip, fabric.device, ipoib)
    key = fabric.partition or (ipoib.partition if ipoib is not None and ipoib.is_on(port.gid) else 0)
    if not (port.infiniband and key):
        return port
    keys = {int(path.name): int(_text(path) or "0", 16) for path in _place(classes, port).glob("pkeys/*")}
    return replace(port, partition=key, partition_index=partition_index(port, keys, key))


def interface_of(ip: str) -> str:
    """The network interface that has this address; empty if there is none."""
    for label, entries in psutil.net_if_addrs().items():
        ips = (one.address.partition("%")[0] for one in entries if one.family in (socket.AF_INET, socket.AF_INET6))
        if gid_of(ip) in map(gid_of, ips):
            return label.partition(":")[0]  # a further address may have a label
    return ""


def _ipoib(interface: Path) -> Ipoib | None:
    """Describe an interface, or return None if it is not IP over InfiniBand.

    Its hardware address ends with the port's GID, and its broadcast address has the partition key (RFC 4391). A bond
    has both of its active member.
    """
    if _text(interface / "type") != _ARPHRD_INFINIBAND:
        return None
    address, broadcast = (bytes.fromhex(_text(interface / name).replace(":", "")) for name in ("address", "broadcast"))
    return Ipoib(interface.name, address[-8:], int.from_bytes(broadcast[8:10]))


def _place(classes: Path, port: DevicePort | Port) -> Path:
    return classes / "infiniband" / port.device / "ports" / str(port.number)


def _rate(port: Path) -> float:
    """Return a port's rate, from a text such as "400 Gb/sec (4X NDR)"."""
    return float(_text(port / "rate").partition(" ")[0] or 0)


def _text(path: Path) -> str:
    """Return the text of a file; empty if it cannot be read, like the rate of a port that is down."""
    try:
        return path.read_text().strip()
    except OSError:
        return ""
