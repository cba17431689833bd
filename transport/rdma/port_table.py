"""The RDMA ports of a machine as values, and the choice of the port for an address. Pure.

`transport/rdma/ports.py` reads the real table. Tests and `shoal doctor` also use others.
"""

import ipaddress
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

_MAPPED: Final = bytes(10) + b"\xff\xff"  # how an IPv4 address begins in IPv6 form
_FULL_MEMBER: Final = 0x8000  # in a partition key
# A lost packet is sent again after 4.096 us * 2^18 = 1.1 s. So a congested fabric has 7.5 s in all, and a dead path
# is still found well before a session expires.
TIMEOUT_DEFAULT: Final = 18


class NoVerbs(Exception):
    """Verbs cannot be used. The text is one line that says why."""


@dataclass(frozen=True, slots=True)
class Gid:
    """An address of a port. ``gid`` is 16 bytes. ``roce_v2``: its packets go over UDP, the only kind of RoCE used
    here."""

    index: int
    gid: bytes
    roce_v2: bool

    @property
    def ip(self) -> str:
        """The address as people write it: "10.1.2.3", "fe80::1"."""
        address = ipaddress.IPv6Address(self.gid)
        return str(address.ipv4_mapped or address)


@dataclass(frozen=True, slots=True)
class DevicePort:
    """One port of one device. ``mtu`` is the code of verbs, 1..5 for 256..4096 bytes. ``state`` is the library's name
    for it ("active", "down")."""

    device: str
    number: int
    state: str
    infiniband: bool
    mtu: int
    lid: int
    gids: tuple[Gid, ...]
    gbit_per_s: float = 0

    @property
    def active(self) -> bool:
        return self.state == "active"

    @property
    def name(self) -> str:
        return f"{self.device}/{self.number}"

    @property
    def mtu_bytes(self) -> int:
        return 128 << self.mtu


@dataclass(frozen=True, slots=True)
class Port:
    """An active port of a device, with one of its addresses. ``gid`` is 16 bytes. ``partition``: its key; 0: that
    which the port has first. ``is_guess``: neither the address nor the configuration has chosen it among several."""

    device: str
    number: int
    gid: bytes
    gid_index: int
    mtu: int
    lid: int
    infiniband: bool
    partition: int = 0
    partition_index: int = 0
    is_guess: bool = False


@dataclass(frozen=True, slots=True)
class Ipoib:
    """An interface for IP over InfiniBand. ``guid``: of its port, 8 bytes."""

    name: str
    guid: bytes
    partition: int

    def is_on(self, gid: bytes) -> bool:
        return gid.endswith(self.guid)


@dataclass(frozen=True, slots=True)
class Fabric:
    """What the configuration says of the network. ``device``: "mlx5_1" or, with a port, "mlx5_1/2"; empty: any.
    ``partition``: an InfiniBand partition key; 0: that of the address. ``timeout``: the exponent of verbs."""

    device: str = ""
    traffic_class: int = 0
    service_level: int = 0
    partition: int = 0
    timeout: int = TIMEOUT_DEFAULT


ANY_FABRIC: Final = Fabric()


def ports(table: Sequence[DevicePort]) -> Iterator[Port]:
    """The active ports, one entry for each usable address."""
    for port in table:
        if port.active:
            for gid in port.gids:
                if port.infiniband or gid.roce_v2:
                    yield Port(port.device, port.number, gid.gid, gid.index, port.mtu, port.lid, port.infiniband)


def choose_port(table: Sequence[DevicePort], local_ip: str, device: str = "", ipoib: Ipoib | None = None) -> Port:
    """The port with the address ``local_ip``, or that of ``ipoib``, the interface which has it. Else the fastest
    InfiniBand port, because slower ones may only manage a switch; for a loopback address also any port with an IPv4
    address. ``device``: as in :class:`Fabric`. Raises NoVerbs."""
    if not table:
        raise NoVerbs("no RDMA device here")
    if device:
        names = ", ".join(port.name for port in table)
        table = [port for port in table if device in (port.device, port.name)]
        if not table:
            raise NoVerbs(f"net.rdma_device is {device}, but the ports here are {names}")
    if not any(port.active for port in table):
        raise NoVerbs(f"no port of an RDMA device is active here: {', '.join(f'{p.name} {p.state}' for p in table)}")
    found = list(ports(sorted(table, key=lambda port: -port.gbit_per_s)))
    wanted = gid_of(local_ip)
    for port in found:
        if port.gid == wanted or (port.infiniband and ipoib is not None and ipoib.is_on(port.gid)):
            return port
    if ipoib is not None and not device:
        raise NoVerbs(f"no RDMA device here carries {local_ip}: the port of {ipoib.name} is not active, or not usable")
    loopback = ipaddress.ip_address(local_ip.partition("%")[0]).is_loopback
    for port in found:
        if port.infiniband or (loopback and port.gid.startswith(_MAPPED)):
            return replace(port, is_guess=sum(one.active and one.infiniband for one in table) > 1)
    raise NoVerbs(f"no RDMA device here carries {local_ip}")


def partition_index(port: Port, keys: Mapping[int, int], wanted: int) -> int:
    """Where the port's table ``keys`` has this partition, if possible as a full member: two limited ones cannot reach
    each other. Raises NoVerbs."""
    found = [
        index for index, key in keys.items() if key & ~_FULL_MEMBER and key | _FULL_MEMBER == wanted | _FULL_MEMBER
    ]
    if not found:
        has = ", ".join(f"{key:#06x}" for _, key in sorted(keys.items()) if key & ~_FULL_MEMBER) or "none"
        raise NoVerbs(f"{port.device}/{port.number} is not in the partition {wanted:#06x}; its keys are {has}")
    return min(found, key=lambda index: (-keys[index], index))


def gid_of(ip: str) -> bytes:
    """The GID that RoCE derives from an IP address."""
    address = ipaddress.ip_address(ip.partition("%")[0])
    return _MAPPED + address.packed if address.version == 4 else address.packed


def gid_text(gid: bytes) -> str:
    """Eight groups of four digits, the only form that pyverbs takes. That of the module ipaddress may end in dots."""
    return gid.hex(":", 2)
