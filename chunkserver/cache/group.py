"""The file of a group of caches: their addresses, and the key by which they know each other.

The certificates of client machines cannot accept connections, and must not. So a group has an authority of its own,
which signs one certificate for all members and is then discarded. It gives no right in the cluster. A member
accepts connections with it, and dials with the certificate of its machine, whose rights decide what it gets.
"""

import time
from collections.abc import Iterator, Sequence
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.base.user_files import read_text
from shoalfs.process.config import Address
from shoalfs.transport.carriers.pem_files import everybody_reads
from shoalfs.transport.carriers.tls import TlsContexts, TlsPaths
from shoalfs.transport.carriers.tls_session import Context

PEERS_MAX: Final = 1024
_NAME: Final = "cache-group"


def _address(place: str, where: str) -> str:
    try:
        return str(Address.parse(f"tcp:{place.removeprefix('tcp:')}"))
    except ValueError as error:
        raise UserError(f"{where}: {error}") from None


def _distinct(places: Sequence[str], where: str) -> tuple[str, ...]:
    if not 0 < len(places) <= PEERS_MAX:
        raise UserError(f"{where}: expected 1 to {PEERS_MAX} caches: see `shoal cache group --help`")
    return tuple(dict.fromkeys(places))


def _peers(path: str) -> Iterator[str]:
    """Yield the addresses in a group's file.

    Raises OSError, and UserError, which quotes no line that may be a part of the key.
    """
    try:
        lines = read_text(path).split("\n")
    except ValueError as error:
        raise UserError(f"{path}: {error}") from None
    is_in_block = False
    for number, line in enumerate(lines, 1):
        words = line.partition("#")[0].split()
        if not words:
            continue
        if words[0].startswith("-----"):
            is_in_block = words[0] == "-----BEGIN"
        elif len(words) == 2 and words[0].lower() == "peer":
            yield _address(words[1].strip("\"'"), f"{path}, line {number}")
        elif not is_in_block or len(words) > 1:
            raise UserError(f"{path}, line {number}: expected `peer HOST:PORT`, or a comment that begins with #")


def new_group(places: Sequence[str]) -> bytes:
    """The file for caches at these HOST:PORT. Raises UserError."""
    from shoalfs.transport.carriers import signing  # cryptography takes a tenth of a second to load

    addresses = _distinct([_address(place, "cache group") for place in places], "cache group")
    lines = "".join(f"peer {address}\n" for address in addresses)
    signer, key, now_s = signing.new_key(), signing.new_key(), int(time.time())
    authority = signing.new_authority(signer, _NAME, "0", now_s)
    holder = signing.Holder(name=_NAME, role="storage", address="cache.invalid", public_key=signing.public_of(key))
    return lines.encode() + key + signing.issue(authority, signer, holder, now_s, signing.AUTHORITY_LIFE_S) + authority


class Group:
    """The members of a group of caches, and the TLS settings between them.

    ``machine`` None: the cluster has no certificates. Raises UserError and OSError.
    """

    def __init__(self, path: str, machine: TlsPaths | None = None) -> None:
        self.addresses = _distinct(list(_peers(path)), path)
        if everybody_reads(path):
            raise UserError(f"{path}: every user can read the key of this group: chmod 600 {path}")
        machine = machine or TlsPaths(path, path, path)
        self._accepting = TlsContexts(TlsPaths(machine.ca, path, path, machine.cipher_bits))
        # All members accept with the same certificate.
        self._dialling = TlsContexts(TlsPaths(path, machine.cert, machine.key, machine.cipher_bits), checks_name=False)

    @property
    def acceptor(self) -> Context:
        return self._accepting.acceptor

    @property
    def dialler(self) -> Context:
        return self._dialling.dialler
