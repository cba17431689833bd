"""Networks in CIDR notation, as the cluster's setting for cleartext names them. Pure."""

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final

NETWORKS_MAX: Final = 32

Networks = tuple[str, ...]


def checked(texts: Iterable[str]) -> Networks:
    """Return each network once, in its shortest spelling. Raises ValueError."""
    networks = tuple(dict.fromkeys(map(_checked, texts)))
    if len(networks) > NETWORKS_MAX:
        raise ValueError(f"{len(networks)} networks: expected at most {NETWORKS_MAX}")
    return networks


def _checked(text: str) -> str:
    try:
        network = ip_network(text, strict=False)
    except ValueError:
        network = None
    if network is None or "/" not in text or "%" in text:
        raise ValueError(f"{text[:60]!r}: expected a network such as 10.1.0.0/16 or fd00:1::/64")
    if ip_address(text.partition("/")[0]) != network.network_address:
        raise ValueError(f"{text} is the address of a host: its network is {network}")
    return str(network)


@lru_cache(maxsize=4_096)
def share_one(networks: Networks, one: str, other: str) -> bool:
    """Return whether both addresses are in the same one of the networks. The way between two may lead anywhere."""
    ends = _address(one), _address(other)
    for text in networks:
        try:
            network = ip_network(text)
        except ValueError:  # from a dump that was edited
            continue
        if all(end in network for end in ends):
            return True
    return False


def _address(text: str) -> IPv4Address | IPv6Address:
    """A socket for both families shows an IPv4 address as one of IPv6."""
    address = ip_address(text.partition("%")[0])
    return (isinstance(address, IPv6Address) and address.ipv4_mapped) or address
