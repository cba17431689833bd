"""The file of a group of caches: their addresses, and the key by which they know each other.

The certificates of client machines cannot accept connections, and must not. So a group has an authority of its own,
which signs one certificate for all members and is then discarded. It gives no right in the cluster. A member
accepts connections with it, and dials with the certificate of its machine, whose rights decide what it gets.
"""

import re
import time
from collections.abc import Sequence
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.base.limits import MIB
from shoalfs.process.config import Address
from shoalfs.transport.carriers.tls import TlsContexts, TlsPaths, everybody_reads
from shoalfs.transport.carriers.tls_session import Context

PEERS_MAX: Final = 1024
_NAME: Final = "cache-group"


def _addresses(places: Sequence[str], where: str) -> tuple[str, ...]:
    if not 0 < len(places) <= PEERS_MAX:
        raise UserError(f"{where}: expected 1 to {PEERS_MAX} caches: see `shoal cache group --help`")
    try:
        return tuple(dict.fromkeys(str(Address.parse(f"tcp:{place.removeprefix('tcp:')}")) for place in places))
    except ValueError as error:
        raise UserError(f"{where}: {error}") from None


def new_group(places: Sequence[str]) -> bytes:
    """The file for caches at these HOST:PORT. Raises UserError."""
    from shoalfs.transport.carriers import signing  # cryptography takes a tenth of a second to load

    lines = "".join(f"peer {address}\n" for address in _addresses(places, "cache group"))
    signer, key, now_s = signing.new_key(), signing.new_key(), int(time.time())
    authority = signing.new_authority(signer, _NAME, "0", now_s)
    holder = signing.Holder(name=_NAME, role="storage", address="cache.invalid", public_key=signing.public_of(key))
    return lines.encode() + key + signing.issue(authority, signer, holder, now_s, signing.AUTHORITY_LIFE_S) + authority


class Group:
    """Also the TLS settings between its members. ``machine`` None: the cluster has no certificates. Raises UserError
    and OSError."""

    def __init__(self, path: str, machine: TlsPaths | None = None) -> None:
        with open(path, errors="replace") as file:
            self.addresses = _addresses(re.findall(r"^peer (\S+)$", file.read(MIB), re.MULTILINE), path)
        if everybody_reads(path):
            raise UserError(f"{path}: every user can read the key of this group: chmod 600 {path}")
        machine = machine or TlsPaths(path, path, path)
        self._accepting = TlsContexts(TlsPaths(machine.ca, path, path))
        # All members accept with the same certificate.
        self._dialling = TlsContexts(TlsPaths(path, machine.cert, machine.key), checks_name=False)

    @property
    def acceptor(self) -> Context:
        return self._accepting.acceptor

    @property
    def dialler(self) -> Context:
        return self._dialling.dialler
