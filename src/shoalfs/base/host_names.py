"""Checks the address of a machine. Pure."""

import ipaddress
import re
from typing import Final

_LABEL: Final = "[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?"  # RFC 1123
_HOST: Final = re.compile(rf"(?=.{{1,253}}$)(?:{_LABEL}\.)*(?![0-9]+$){_LABEL}")


def check_address(host: str) -> str:
    """A host's name or IP address in its one spelling. Raises ValueError."""
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        if _HOST.fullmatch(host):
            return host.lower()
    else:
        if not ip.is_unspecified and "%" not in host:
            return str(ip)
    raise ValueError(f"address {host[:70]!r}: expected the IP address or DNS name at which others reach this machine")
